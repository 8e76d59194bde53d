"""Timeouts and size limits of the text server.

``service.limits`` has the limits on what a request can ask for, such as the size of a body.
"""

from dataclasses import dataclass
from typing import Final

# How many requests of one connection start in one event loop iteration. This is a few milliseconds of work.
MAX_BATCH_REQUESTS: Final = 1_024
# If starting a batch of requests takes more CPU time than this, the connection switches to smaller batches, and takes
# turns with other clients.
LONG_BATCH_S: Final = 0.002
# After a batch exceeds ``LONG_BATCH_S``, its connection gets this lower limit in place of ``MAX_IN_FLIGHT``. The lower
# limit applies until the connection's pending requests are answered. Two is enough to read one request while the
# previous request is written to the log.
MAX_IN_FLIGHT_AFTER_LONG: Final = 2
# If the requests of a batch have at least this average size, the batch may be slow, so its CPU time is measured.
LARGE_BYTES: Final = 1_024
# How many operations and queries of one connection can be unanswered before the node stops reading from it.
MAX_IN_FLIGHT: Final = 4_096
# The node also stops reading from a connection when its unanswered requests reach this total size.
MAX_IN_FLIGHT_BYTES: Final = 16 * 2**20
# How many queries of one connection run concurrently. The limit is low because each reply can be large.
MAX_CONCURRENT_QUERIES: Final = 16
# When a connection's write buffer exceeds this size, the node writes no more replies and starts no more requests.
WRITE_HIGH_BYTES: Final = 256 * 2**10
# The replies to a batch are encoded this many at a time, so that the connection can start writing before all are
# encoded.
REPLIES_PER_CHUNK: Final = 16
# The size from which buffered requests are subject to limits:
# - A connection's buffered bytes count against the node's memory limit, rounded down to a multiple of this size. So
#   small requests are not counted at all.
# - An incomplete request can time out (``Timeouts.unsent_s``) only once it has reached this size.
COUNTED_BYTES: Final = 16 * 2**10
# All connections with the same access token share a memory limit for unread replies (``service.quotas.tenants``). A
# connection that is blocked by that limit checks at this interval whether it can write again.
UNREAD_POLL_S: Final = 0.05


@dataclass(frozen=True, kw_only=True, slots=True)
class Timeouts:
    """How long the server waits for a client, in seconds. Tests use shorter times."""

    # How long the client has to read more of its replies.
    unread_s: float = 30.0
    # How long the client has to send more of an incomplete request.
    unsent_s: float = 30.0
    # How long the client has to read the last reply and close the connection.
    linger_s: float = 2.0
    # How long the client has to send a token, if the node has a tokens file.
    token_s: float = 10.0
    sweep_s: float = 1.0  # interval between deadline checks; a timeout can fire this much late
