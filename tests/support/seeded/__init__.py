"""Virtual time and seeded randomness, so that a seed decides what a test does, and the machine does not."""
