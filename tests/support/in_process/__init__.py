"""Nodes in the test's own event loop, over any backend. ``node`` builds them."""
