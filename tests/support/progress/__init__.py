"""Workloads that check the order of claims for fairness and starvation.

They observe only operations and their outcomes. The model in ``tests/swarm`` implements the same rule as the scheduler,
so it cannot show that the rule itself is unfair.
"""
