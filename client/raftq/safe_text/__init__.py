"""Make text safe to display, paste, store or log. Clients and nodes share this package. Pure."""
