"""Slow down a connection whose requests take much CPU time, so that it does not delay other clients.

A batch is *long* if starting it takes more than ``LONG_BATCH_S`` of CPU time. That has two effects, which end at
different times:

- Until a batch is not long, the connection makes smaller batches, and starts pending ones in turns with other clients.
- Until all its requests are answered, the connection is *throttled*: it keeps fewer requests in flight, and counts as
  one of its owner's slow requests in progress (``service.turns``).

For small requests, the connection only reads the pacer's attributes, because calls would slow down every request.
"""

from raftq_cluster.servers.text.limits import (
    BATCH_REQUESTS_MAX,
    IN_FLIGHT_AFTER_LONG_MAX,
    IN_FLIGHT_MAX,
    LONG_BATCH_S,
)
from raftq_cluster.service.turns import Turns


class BatchPacer:
    """How many requests one connection may start.

    Args:
        turns: the turns that the slow requests of all clients take.
    """

    def __init__(self, turns: Turns) -> None:
        self._turns = turns

        # ``record_batch`` sets these.
        self.was_long = False  # whether the last batch was long
        self.batch_max = BATCH_REQUESTS_MAX  # 0 if even a single request would be long

        # ``throttle`` and ``end_throttle`` set these.
        self.is_throttled = False
        self.in_flight_max = IN_FLIGHT_MAX
        self._throttled_owner = ""  # stored because the connection's owner can change meanwhile

    def record_batch(self, request_count: int, took_s: float) -> None:
        """Set the size of the next batch from the CPU time that starting this batch took."""
        self.was_long = took_s > LONG_BATCH_S
        if self.was_long:
            # Allow as many requests as would have taken LONG_BATCH_S.
            self.batch_max = int(request_count * LONG_BATCH_S / took_s)
        else:
            self.batch_max = BATCH_REQUESTS_MAX

    def throttle(self, owner: str) -> None:
        """Throttle the connection, because a long batch is in flight. Do nothing if it is throttled already."""
        if not self.is_throttled:
            self.is_throttled = True
            self.in_flight_max = IN_FLIGHT_AFTER_LONG_MAX
            self._throttled_owner = owner
            self._turns.began(owner)

    def end_throttle(self) -> None:
        """Undo :meth:`throttle`, because nothing is in flight any more. Do nothing if there is nothing to undo."""
        if self.is_throttled:
            self.is_throttled = False
            self.in_flight_max = IN_FLIGHT_MAX
            self._turns.ended(self._throttled_owner)
