"""The API requests that list, count, cancel and requeue jobs, so that clients need not implement that logic.

They are built from simpler requests and ordinary modifications. So they behave the same on every backend, with or
without shards, and need the same permissions as these modifications.
"""
