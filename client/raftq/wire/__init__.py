"""What clients and nodes share: documents, error codes, limits and formats.

This is the only package of the client that the node imports. ``docs/http.md`` and ``docs/text-protocol.md`` describe
the protocols. The package does no I/O, except for ``log_stream``, through which nodes and workers write their logs,
and ``name_lookup``, through which they resolve host names.
"""
