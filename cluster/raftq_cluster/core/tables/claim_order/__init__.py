"""Which task a claim gets, and when."""
