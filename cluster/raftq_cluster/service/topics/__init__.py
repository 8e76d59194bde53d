"""Topics: how their subscriptions are stored, and the relay that copies their messages to the subscribers."""
