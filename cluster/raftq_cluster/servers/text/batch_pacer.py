"""Slow down a connection whose requests take much CPU time, so that it does not delay other clients.

A connection *starts* a batch of requests by decoding them and passing them to the service. The batch is *long* if that
takes more than ``LONG_BATCH_S`` of CPU time. Reading the CPU clock is costly, so a batch is timed only if it has large
requests or follows a long batch. The pacer computes the limits, and the connection enforces them. A long batch has two
effects:

- The next batch is smaller, and is queued round-robin with the slow requests of all clients
  (``service.quotas.slow_requests``).
- The connection is throttled until all its requests are answered, so it keeps fewer requests in flight. Meanwhile, the
  round-robin queue counts the connection as one slow request of the client's tenant. (A tenant is identified by the
  name of the client's token.)
"""

from raftq_cluster.servers.text.limits import (
    LONG_BATCH_S,
    MAX_BATCH_REQUESTS,
    MAX_IN_FLIGHT,
    MAX_IN_FLIGHT_AFTER_LONG,
)
from raftq_cluster.service.quotas.slow_requests import FairScheduler


class BatchPacer:
    """Decides how many requests one connection may start.

    Args:
        scheduler: the round-robin queue for the slow requests of all clients.
    """

    def __init__(self, scheduler: FairScheduler) -> None:
        self._scheduler = scheduler

        # ``record_batch`` sets ``was_long`` and ``max_batch``.
        self.was_long = False  # whether starting the last batch took more than LONG_BATCH_S
        # How many requests the next batch may have. It is 0 if the requests of the last batch took more than
        # ``LONG_BATCH_S`` each, on average. Requests then start one at a time, taking turns with other clients' slow
        # requests.
        self.max_batch = MAX_BATCH_REQUESTS

        # ``throttle`` and ``end_throttle`` set the next three fields.
        self.is_throttled = False
        self.max_in_flight = MAX_IN_FLIGHT
        # The tenant that ``throttle`` reported to the scheduler. ``end_throttle`` must report the same tenant, even if
        # the client has switched tokens since.
        self._throttled_tenant = ""

    def record_batch(self, request_count: int, took_s: float) -> None:
        """Set the size of the next batch. ``took_s`` is the CPU time spent to decode and submit the last batch."""
        self.was_long = took_s > LONG_BATCH_S
        if self.was_long:
            # Scale the batch size down, so that the next batch takes about LONG_BATCH_S at the same cost per request.
            self.max_batch = int(request_count * LONG_BATCH_S / took_s)
        else:
            self.max_batch = MAX_BATCH_REQUESTS

    def throttle(self, tenant: str) -> None:
        """Lower the limit on requests in flight, because a CPU-heavy batch has started.

        A repeated call does nothing.
        """
        if not self.is_throttled:
            self.is_throttled = True
            self.max_in_flight = MAX_IN_FLIGHT_AFTER_LONG
            self._throttled_tenant = tenant
            self._scheduler.began(tenant)

    def end_throttle(self) -> None:
        """Undo :meth:`throttle`, because nothing is in flight any more. Do nothing if there is nothing to undo."""
        if self.is_throttled:
            self.is_throttled = False
            self.max_in_flight = MAX_IN_FLIGHT
            self._scheduler.ended(self._throttled_tenant)
