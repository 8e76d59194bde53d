"""Sample applications, and the processes that run them."""
