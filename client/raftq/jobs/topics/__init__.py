"""Topics: facts of which the nodes give each subscribed function a copy."""
