"""Timeouts and size limits of the HTTP server.

``service.limits`` has the limits on what a request can ask for, such as the size of a body.
"""

from dataclasses import dataclass
from typing import Final

# The longest request line. It has room for a query string with 1,000 task ids of 64 bytes each.
MAX_REQUEST_LINE_BYTES: Final = 72 * 1024
MAX_HEADER_BYTES: Final = 8_190  # the longest header field
# The most header fields in one request. This is ample, because browsers and proxies send about 20.
MAX_HEADERS: Final = 64


@dataclass(frozen=True, kw_only=True, slots=True)
class Timeouts:
    """How long the server waits for a client, in seconds. Tests use shorter times."""

    # The timeout for the request line and headers, counted from their first byte. It keeps a slow client from occupying
    # a connection.
    head_s: float = 10.0
    # How long each MiB of a request's body may take to arrive.
    body_s: float = 30.0
    # How long the client has to send its next request, or to read more of a response.
    idle_s: float = 75.0
    # How long a refused client has to read the error. Its input is discarded meanwhile.
    linger_s: float = 2.0
    sweep_s: float = 1.0  # interval between deadline checks; a timeout can fire this much late
