"""Raft nodes on virtual disks and clocks: one in ``raft_node``, several in ``raft_cluster``."""
