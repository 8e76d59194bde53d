"""The layer that all servers call: limits, ids, permissions, waiting claims, and converting documents to operations.

Knows nothing of sockets or of the syntax of a protocol. ``DESIGN.md`` in this directory describes the parts.
"""
