"""Write the values that running handlers have set, for several tasks in one request.

A handler sets a value in one of two ways. After ``Context.change_value`` it goes on, and its latest value is written at
most once in ``WRITE_S``. ``Context.store_value`` makes a *store*: the value is written at once, and the handler waits
until the store is *resolved*, which calls its callback in ``context.stores`` with the outcome.

The write loop in :mod:`raftq.worker.leases` takes these steps:

    1. ``write_at`` says which leases are due.
    2. ``resolve_needless_stores`` answers those that have nothing to write.
    3. ``first_batch`` chooses as many of the others as fit into one request.
    4. ``ValueWrites`` sends that request. The loop retries it, and records the new versions as after a renewal.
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


def resolve_needless_stores(leases: list["Lease"]) -> list["Lease"]:
    """Let the stores succeed that need no write. Return the other leases, which have a value to write.

    No write is needed if the value is written already, or if another client has cancelled the job or given it new
    arguments (``Lease.is_replaced``). A write would then overwrite that client's request. The store succeeds all the
    same, so that the handler can finish: no later run continues from its value.
    """
    unwritten = []
    for lease in leases:
        store_count = len(lease.context.stores)  # before the value is read; see ``_take_value``
        if lease.unwritten_value() is UNSET:
            lease.context.resolve_stores(store_count)
        else:
            unwritten.append(lease)
    return unwritten


def first_batch(leases: list["Lease"]) -> list["Lease"]:
    """Return the first leases whose values fit into one request; at least one, if there is any."""
    totals = accumulate([_value_bytes(lease) for lease in leases])
    fitting = [
        lease for lease, total in zip(leases, totals, strict=True) if total <= BATCH_BYTES_MAX
    ]
    return fitting or leases[:1]


class ValueWrites:
    """One request. It takes the latest value of each lease in ``batch``, which must not be empty."""

    def __init__(
        self, client: AsyncClient, clock: Clock, lease_s: float, batch: list["Lease"]
    ) -> None:
        self._client = client
        self._clock = clock
        self._lease_s = lease_s
        self._writes = [self._take_value(lease) for lease in batch]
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
        """Send the request once, with the idempotency key ``key``. It has four outcomes.

        - All values are written: ``renewed`` has the new versions of the tasks.
        - Some tasks have changed or are gone: ``lost`` names them. Nothing is written, so the others stay due.
        - The node refuses a value, or is full: both lists are empty. See ``_record_refusal``.
        - A retryable error is raised, and the caller sends the request again.
        """
        changes = [write.change for write in self._writes]
        # If the cluster is full (``store_full``), neither the client nor the caller may retry until there is room,
        # because these leases are not renewed meanwhile.
        token = WAITS_FOR_ROOM.set(False)
        try:
            modified = await self._client.modify(changes=changes, idempotency_key=key)
        except DependencyError as error:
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
        """Ask for a batch to be split. Postpone a single value if the cluster is full, and otherwise drop it."""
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
