"""Refuse what a caller may not do, or what does not fit into the store."""
