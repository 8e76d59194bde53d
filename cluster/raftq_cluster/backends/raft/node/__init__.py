"""Assemble a running Raft node from its parts, and take it apart in order. Start with ``node``."""
