"""Real ``raftqd`` processes: one in ``node``, several in ``cluster``."""
