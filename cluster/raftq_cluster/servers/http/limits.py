"""Timeouts and size limits of the HTTP server.

``service.limits`` has the limits on what a request can ask for, such as the size of a body.
"""

from dataclasses import dataclass
from typing import Final

MAX_REQUEST_LINE_BYTES: Final = 72 * 1024  # a query of 1,000 ids of 64 bytes fits
MAX_HEADER_BYTES: Final = 8_190  # the longest header field
MAX_HEADERS: Final = 64  # header fields in one request; browsers and proxies send about 20


@dataclass(frozen=True, kw_only=True, slots=True)
class Timeouts:
    """How long the server waits for a client, in seconds. Tests use shorter times."""

    # The timeout for the request line and headers, counted from their first byte. It keeps a slow client from occupying
    # a connection.
    head_s: float = 10.0
    body_s: float = 30.0  # for each MiB of a request's body
    idle_s: float = 75.0  # for the next request, or for the client to read more of a response
    # How long a refused client has to read the error. Its input is discarded meanwhile.
    linger_s: float = 2.0
    sweep_s: float = 1.0  # interval between deadline checks; a timeout can fire this much late
