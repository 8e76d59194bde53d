"""Timeouts and size limits of the text server.

``service.limits`` has the limits on what a request can ask for, such as the size of a body.
"""

from dataclasses import dataclass
from typing import Final

# How many requests of one connection start in one event loop iteration. This is a few milliseconds of work.
MAX_BATCH_REQUESTS: Final = 1_024
# A batch is *long* if starting it takes more CPU time than this. Its connection then starts smaller batches,
# round-robin with other clients.
LONG_BATCH_S: Final = 0.002
# After a long batch, a connection starts more requests only while fewer than this many are in flight. With two, one
# request is written to the log while the next one is read.
MAX_IN_FLIGHT_AFTER_LONG: Final = 2
# The CPU time of a batch is measured if its requests have at least this average size, and after a long batch.
LARGE_BYTES: Final = 1_024
# How many operations and queries of one connection can be unanswered before the node stops reading from it.
MAX_IN_FLIGHT: Final = 4_096
MAX_IN_FLIGHT_BYTES: Final = 16 * 2**20  # the same limit for the total size of those requests
# How many queries of one connection run concurrently. The limit is low because each reply can be large.
MAX_CONCURRENT_QUERIES: Final = 16
# When a connection's write buffer exceeds this size, the node writes no more replies and starts no more requests.
WRITE_HIGH_BYTES: Final = 256 * 2**10
# How many replies are rendered between two checks of the size of the next write.
REPLIES_PER_CHUNK: Final = 16
# A connection's request bytes are rounded down to a multiple of this before they count against the node's limit, so
# that small requests need no counting. An incomplete request of at least this size has a deadline,
# ``Timeouts.unsent_s``.
COUNTED_BYTES: Final = 16 * 2**10
# All connections of one token share a limit on the memory for unread replies (``service.quotas.tenants``). While it is
# reached, a connection checks this often whether it can write again.
UNREAD_POLL_S: Final = 0.05


@dataclass(frozen=True, kw_only=True, slots=True)
class Timeouts:
    """How long the server waits for a client, in seconds. Tests use shorter times."""

    unread_s: float = 30.0  # for the client to read more of its replies
    unsent_s: float = 30.0  # for the client to send more of an incomplete request
    linger_s: float = 2.0  # for the client to read the last reply and close the connection
    token_s: float = 10.0  # for the client to send a token, if the node has a tokens file
    sweep_s: float = 1.0  # interval between deadline checks; a timeout can fire this much late
