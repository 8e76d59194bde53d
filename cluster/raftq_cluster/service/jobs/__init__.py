"""The verbs that list, count, cancel and requeue jobs, so that no client needs to know the rules.

They are built on other verbs and on ordinary modifications. That makes them the same on each backend and through
shards, and they need the permissions of those modifications.
"""
