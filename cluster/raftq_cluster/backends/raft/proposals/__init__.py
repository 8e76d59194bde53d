"""The path of an operation: packed into a proposal, sent to the leader, logged, applied and acknowledged."""
