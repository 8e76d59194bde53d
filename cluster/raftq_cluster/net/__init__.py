"""Accept TCP and TLS connections, within the limits on file descriptors and pending connections."""
