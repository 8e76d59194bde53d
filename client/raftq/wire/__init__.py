"""What clients and nodes share: documents, error codes, limits and formats.

``docs/http.md`` and ``docs/text-protocol.md`` describe the protocols. The package does no I/O. Of the client, the node
imports only this package, ``safe_text`` and ``system``.
"""
