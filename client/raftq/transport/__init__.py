"""Send requests to a node over the text protocol or HTTP, and fail over to other nodes."""
