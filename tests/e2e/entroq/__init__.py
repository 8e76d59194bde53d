"""EntroQ's own clients against raftq."""
