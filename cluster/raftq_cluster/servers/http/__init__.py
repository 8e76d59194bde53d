"""HTTP: raftq's own API with its OpenAPI document, and operator endpoints and the dashboard.

``DESIGN.md`` in this directory describes the parts. Source: RFC 9110, RFC 9112, RFC 9457.
"""
