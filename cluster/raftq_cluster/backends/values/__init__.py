"""Load the large values that a backend keeps outside memory: in files (``raft/values``) or in PostgreSQL."""
