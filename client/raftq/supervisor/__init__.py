"""Start, monitor, stop and replace the worker processes of ``raftq work --processes N``."""
