"""Deterministic simulation: whole clusters in one process, with virtual time, network and disks, and random faults.

Start with ``simulation``, which describes the phases of a run. ``faults`` injects faults, ``raft_invariants`` checks
Raft's safety properties, and ``mutants`` shows that the checkers catch bugs.
"""
