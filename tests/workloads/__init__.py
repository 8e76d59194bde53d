"""Workload clients for every protocol. They control their own retries, and record their calls in a history."""
