"""The HTTP server. It serves raftq's own API, the OpenAPI document, the operator endpoints and the dashboard.

``DESIGN.md`` in this directory describes the parts. Source: RFC 9110, RFC 9112, RFC 9457.
"""
