"""Check the parts of a request, before anything is submitted."""
