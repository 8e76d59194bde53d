"""Sharding: several clusters appear as one. The first segment of a queue's name, its prefix, selects the shard."""
