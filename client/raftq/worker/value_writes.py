"""Write the values that running handlers have set, for several tasks in one request.

A handler sets a value in one of two ways. After ``Context.change_value`` it goes on, and its latest value is written at
most once in ``WRITE_S``. ``Context.store_value`` makes a *store*: the value is written at once, and the handler waits
until its callback in ``context.stores`` is called with the outcome.

:mod:`raftq.worker.leases` sends and retries the request. A write changes the versions of its tasks as a renewal does, so
its outcome has the same form: ``Renewed``.
"""

import logging
import math
from itertools import accumulate
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import UNSET, UnsetType

from raftq.client import AsyncClient
from raftq.clock import Clock
from raftq.errors import DependencyError, RaftqError
from raftq.tasks import Change, Renewed
from raftq.transport.api import WAITS_FOR_ROOM
from raftq.wire.documents import Lost

if TYPE_CHECKING:
    from raftq.worker.leases import Lease

BATCH_BYTES_MAX: Final = 2**20  # the total size of the values that one request writes
WRITE_S: Final = 1.0  # the interval between writes of a task's value, unless a handler waits
WRITE_BYTES_PER_S: Final = 100_000  # a large value is written less often

_log = logging.getLogger("raftq.worker")


class _Write(NamedTuple):
    lease: "Lease"
    store_count: int  # how many callbacks of ``store_value`` wait for this value
    change: Change


def write_at(lease: "Lease") -> float:
    """Return when to write the value that the handler has set, or infinity if there is no new value."""
    if lease.context.stores:  # the handler waits
        return lease.next_store_at
    if lease.unwritten_value() is UNSET:
        return math.inf
    return lease.written_at + max(WRITE_S, _value_bytes(lease) / WRITE_BYTES_PER_S)


class ValueWrites:
    """One request, with the latest values of as many ``due`` leases as fit into it."""

    def __init__(
        self, client: AsyncClient, clock: Clock, lease_s: float, due: list["Lease"]
    ) -> None:
        self._client = client
        self._clock = clock
        self._lease_s = lease_s
        self.batch = _first_batch(_skip_written(due))
        self._writes = [self._take_value(lease) for lease in self.batch]
        self.needs_splitting = False
        """Whether several values were refused together. The caller writes them one by one, to find the bad one."""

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

    async def send(self, key: str) -> Renewed:
        """Send the request once. Return the written or lost tasks; none after a refusal. Raise to be retried."""
        changes = [write.change for write in self._writes]
        # Waiting for room would keep these leases from being renewed.
        token = WAITS_FOR_ROOM.set(False)
        try:
            modified = await self._client.modify(changes=changes, idempotency_key=key)
        except DependencyError as error:  # nothing is written; the other values are tried next
            return Renewed(renewed=[], lost=_lost_tasks(error))
        except RaftqError as error:
            if error.retryable and error.code != "store_full":
                raise
            self._record_refusal(error)
            return Renewed(renewed=[], lost=[])
        finally:
            WAITS_FOR_ROOM.reset(token)
        for lease, store_count, change in self._writes:
            lease.written, lease.written_at = change.value, self._clock.monotonic()
            lease.context.resolve_stores(store_count)
        return Renewed(renewed=modified.changed, lost=[])

    def _record_refusal(self, error: RaftqError) -> None:
        """Have several values split. Postpone a single one if the cluster is full; otherwise drop it."""
        if len(self._writes) > 1:  # the error does not say which value is bad
            self.needs_splitting = True
            return
        lease, store_count, change = self._writes[0]
        lease.written_at = self._clock.monotonic()
        if error.code == "store_full":
            lease.next_store_at = lease.written_at + WRITE_S
        else:
            _log.warning("the new value of task %s was refused: %s", lease.task.id, error)
            lease.written = change.value  # so that it is not sent again
            lease.context.resolve_stores(store_count, error)


def _skip_written(leases: list["Lease"]) -> list["Lease"]:
    """Return the leases that have a value to write. The stores of the others succeed at once."""
    unwritten = []
    for lease in leases:
        store_count = len(lease.context.stores)  # before the value is read; see ``_take_value``
        if lease.unwritten_value() is UNSET:  # already written, or replaced by another client
            lease.context.resolve_stores(store_count)
        else:
            unwritten.append(lease)
    return unwritten


def _first_batch(leases: list["Lease"]) -> list["Lease"]:
    """Return the first leases whose values fit into one request; at least one, if there is any."""
    totals = accumulate([_value_bytes(lease) for lease in leases])
    fitting = [
        lease for lease, total in zip(leases, totals, strict=True) if total <= BATCH_BYTES_MAX
    ]
    return fitting or leases[:1]


def _value_bytes(lease: "Lease") -> int:
    """Return the size of the task's current value, as an estimate for the size of the next one."""
    value = lease.task.value_json
    return 0 if isinstance(value, UnsetType) else len(value)


def _lost_tasks(error: DependencyError) -> list[Lost]:
    # The filter narrows the type to the reasons of ``Lost``. The other two concern inserts, and a write has none.
    return [
        Lost(id=part.id, reason=part.reason)
        for part in error.failed
        if part.reason not in ("exists", "shard")
    ]
