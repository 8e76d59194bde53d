"""PostgreSQL servers for tests, and nodes that use them."""
