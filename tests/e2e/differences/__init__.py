"""``scripts/e2e differences``: compare the responses and the logged bytes of two builds."""
