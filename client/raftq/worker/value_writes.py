"""Write the values that running handlers have set, for several tasks in one request.

:mod:`raftq.worker.leases` decides when to write, and retries the request. A write changes the versions of its tasks as
a renewal does, so its outcome has the same form: ``Renewed``. A *store* is a write for which the handler waits, with
a callback in ``context.stores``.
"""

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from raftq.client import AsyncClient
from raftq.clock import Clock
from raftq.errors import DependencyError, RaftqError
from raftq.tasks import Change, Renewed
from raftq.transport.api import WAITS_FOR_ROOM
from raftq.wire.documents import Lost

if TYPE_CHECKING:
    from raftq.worker.leases import Lease

_log = logging.getLogger("raftq.worker")


class _Write(NamedTuple):
    lease: "Lease"
    store_count: int  # how many callbacks of ``store_value`` wait for this value
    change: Change


class ValueWrites:
    """One request that writes values."""

    def __init__(self, client: AsyncClient, clock: Clock, lease_s: float, retry_s: float) -> None:
        self.refused_together: list[Lease] = []
        """The leases of a refused request with several values. The caller writes them again, one by one."""
        self._client = client
        self._clock = clock
        self._lease_s = lease_s
        self._retry_s = retry_s  # the pause after a full cluster has refused a store

    def prepare(self, batch: list["Lease"]) -> Callable[[str], Awaitable[Renewed]]:
        """Take the latest values, and return a function that sends them with a given idempotency key."""
        return partial(self._send, [self._take_value(lease) for lease in batch])

    def _take_value(self, lease: "Lease") -> _Write:
        # Count the callbacks before reading the value. Otherwise a handler in a thread could store a newer value in
        # between, and be told that it is written.
        store_count = len(lease.context.stores)
        value = lease.context.value_to_write()
        if store_count:
            # A store counts as progress, so it resets the failures and extends the lease.
            change = lease.task.change(value=value, attempt=0, err="", lease=self._lease_s)
        else:
            change = lease.task.change(value=value)
        return _Write(lease, store_count, change)

    async def _send(self, writes: list[_Write], key: str) -> Renewed:
        """Send the request once. Return the written or lost tasks; none after a refusal. Raise to be retried."""
        changes = [write.change for write in writes]
        token = WAITS_FOR_ROOM.set(False)  # waiting for room would delay the renewals
        try:
            modified = await self._client.modify(changes=changes, idempotency_key=key)
        except DependencyError as error:  # nothing is written; the other values are tried next
            return Renewed(renewed=[], lost=_lost_tasks(error))
        except RaftqError as error:
            if error.retryable and error.code != "store_full":
                raise
            self._record_refusal(writes, error)
            return Renewed(renewed=[], lost=[])
        finally:
            WAITS_FOR_ROOM.reset(token)
        for lease, store_count, change in writes:
            lease.written, lease.written_at = change.value, self._clock.monotonic()
            lease.context.resolve_stores(store_count)
        return Renewed(renewed=modified.changed, lost=[])

    def _record_refusal(self, writes: list[_Write], error: RaftqError) -> None:
        """Postpone a single write if the cluster is full. Otherwise drop its value, and fail its stores."""
        if len(writes) > 1:  # the error does not say which value is bad
            self.refused_together += [write.lease for write in writes]
            return
        lease, store_count, change = writes[0]
        lease.written_at = self._clock.monotonic()
        if error.code == "store_full":
            lease.next_store_at = lease.written_at + self._retry_s
        else:
            _log.warning("the new value of task %s was refused: %s", lease.task.id, error)
            lease.written = change.value
            lease.context.resolve_stores(store_count, error)


def _lost_tasks(error: DependencyError) -> list[Lost]:
    # The filter narrows the type to the reasons of ``Lost``. The other two concern inserts, and a write has none.
    return [
        Lost(id=part.id, reason=part.reason)
        for part in error.failed
        if part.reason not in ("exists", "shard")
    ]
