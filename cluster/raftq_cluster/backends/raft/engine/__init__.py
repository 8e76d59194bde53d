"""The main loop of a Raft node: when it appends, syncs, sends, applies and responds. Start with ``engine``."""
