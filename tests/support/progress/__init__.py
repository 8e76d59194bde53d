"""Workloads that ask whether every job gets its turn.

They see only operations and their outcomes. The swarm's model repeats the scheduler's rule, so it cannot find a bad one.
"""
