"""Shards: several clusters that look like one to their clients. The first word of a queue's name decides its shard."""
