"""What only the protocols of other queues need."""
