"""Refuse new work when the node is full, and keep the operations that must fail out of the log."""

import asyncio
import logging
from collections.abc import (
    Sequence,
)
from typing import Final

from raftq_cluster.backends.api import Backend, Sink
from raftq_cluster.backends.sinks import wrapping
from raftq_cluster.backends.status import Capacity, Load, NodeLimit
from raftq_cluster.backends.uploads import Uploader
from raftq_cluster.core.features import feature_refusal
from raftq_cluster.core.operations import Operation, can_grow, starts_work
from raftq_cluster.core.outcomes import STORE_FULL, Outcome, Refused, store_full
from raftq_cluster.core.queries import KeepingRow
from raftq_cluster.core.request_header import StoreLimit
from raftq_cluster.core.rules import NEWEST
from raftq_cluster.core.tables.store.overhead import CANCELLED_BYTES
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.quotas.failures import with_room_for_failures
from raftq_cluster.service.quotas.storage import HEADROOM_DIVISOR, StorageQuotas

# The warning "new tasks are refused" is logged at most once in this interval.
FULL_LOG_INTERVAL_S: Final = 60.0
# Cancelled tasks may use an eighth of the headroom, as new tasks may. The rest lets accepted work finish.
_KEEPING_DIVISOR: Final = 8 * HEADROOM_DIVISOR

_log: Final = logging.getLogger(__name__)


class CapacityGuard:
    """Compares the backend's load with the node's limits."""

    def __init__(self, backend: Backend, storage: StorageQuotas, uploader: Uploader) -> None:
        self._backend = backend
        self._storage = storage
        self._uploader = uploader
        self._next_log_s = 0.0  # when "new tasks are refused" may be logged again

    def lacks(self, load: Load, limits: Limits) -> str:
        """Return which resource has run out (see ``Capacity.lacks``), or "" if there is room for new tasks."""
        # Use the lowest memory limit of all replicas, because each holds all tasks, and cannot refuse a committed task.
        memory_bytes = load.memory_bytes
        if memory_bytes >= limits.max_stored_bytes or memory_bytes >= load.max_memory.size_bytes:
            return "memory"
        # Apply this node's own limit on the memory for idempotency keys. The state machine has a limit too, but that
        # limit is the same on all nodes, and so can be too high for a node with little memory.
        if load.key_bytes >= self._storage.max_key_bytes:
            return "keys"
        if limits.max_database_bytes and load.logical_bytes >= limits.max_database_bytes:
            return "database"
        return "disk" if load.disk_room.size_bytes < 0 else ""

    def refusal_if_full(self, load: Load, limits: Limits) -> Refused | None:
        """Return the refusal for new tasks if a storage limit of the replicas is reached; None if there is capacity."""
        lacks = self.lacks(load, limits)
        if not lacks:
            return None
        if lacks == "disk":
            full = store_full("min_disk_free_bytes", limits.min_disk_free_bytes)
            detail = f"the disk of {load.disk_room.node} is nearly full: {full.detail}"
            return full._replace(detail=detail)
        if lacks == "database":
            return store_full("max_database_bytes", limits.database_limit_bytes)
        max_bytes, node = load.max_memory.size_bytes, load.max_memory.node
        if lacks == "memory" and max_bytes < limits.max_stored_bytes:
            return store_full("max_stored_bytes", max_bytes, f" on {node}")
        advice = ", and idempotency keys have reached it" if lacks == "keys" else ""
        return store_full("max_stored_bytes", limits.max_stored_bytes, advice)

    def with_room(self, row: KeepingRow, load: Load, limits: Limits) -> KeepingRow:
        """Add how many tasks can be kept as cancelled. They grow only in memory, which no storage quota counts."""
        max_bytes = min(limits.max_stored_bytes, load.max_memory.size_bytes)
        free_bytes = max_bytes + max_bytes // _KEEPING_DIVISOR - load.memory_bytes
        return row._replace(
            is_full=bool(self.lacks(load, limits)),
            room=max(0, free_bytes // CANCELLED_BYTES),
        )

    def report(self, load: Load, limits: Limits, node: str) -> Capacity:
        """Return the use of each resource, and its limit, for the status of ``node``."""
        return Capacity(
            lacks=self.lacks(load, limits),
            memory_bytes=load.memory_bytes,
            max_memory=min(NodeLimit(limits.max_stored_bytes, node), load.max_memory),
            key_bytes=load.key_bytes,
            max_key_bytes=self._storage.max_key_bytes,
            database_bytes=load.logical_bytes,
            max_database_bytes=limits.database_limit_bytes,
            disk_node=load.disk_room.node,
        )

    def admit(
        self,
        operation: Operation,
        load: Load,
        limits: Limits,
        full: Refused | None,
        near: Sequence[StoreLimit],
    ) -> Operation | Refused:
        """Add the storage limits that are ``near`` to an operation's header, or refuse the operation.

        Normally the state machine enforces the limits. But if a refusal is certain, this method refuses the operation
        itself, so that the operation takes no space in the log.
        """
        if load.log_format < NEWEST and (too_new := feature_refusal(operation, load.log_format)):
            return too_new
        # A full node refuses new work here, before the state machine looks up the idempotency key. As a side effect,
        # even the retry of a successful insert is refused, instead of getting its stored result.
        if full is not None and starts_work(operation):
            return full
        operation = self._storage.with_ceilings(operation, near)
        if near:
            operation = with_room_for_failures(operation, load, self._backend.growth)
        # Normally the state machine checks the limits, but even a refused operation takes space in the log. So once
        # less than half of ``min_disk_free_bytes`` is free, check the limits here. The remaining space is needed to
        # finish the existing tasks. (``disk_room`` is the free space minus ``min_disk_free_bytes``, so it is negative
        # by then.)
        if load.disk_room.size_bytes < -limits.min_disk_free_bytes // 2 and can_grow(operation):
            return self._storage.refusal_now(operation) or operation
        return operation

    def submit_admitted(self, checked: Sequence[Operation | Refused], sink: Sink) -> None:
        """Submit operations that :meth:`admit` has checked.

        An item that is a refusal is not submitted. The callback ``sink`` receives the refusal as that item's outcome.
        """
        admitted = [item for item in checked if not isinstance(item, Refused)]

        def on_outcomes(index: int, outcomes: Sequence[Outcome]) -> None:
            if (over_quota := self._storage.first_over_quota(outcomes)) is not None:
                self._log_refusal(over_quota)
            if len(admitted) < len(checked):
                answers = iter(outcomes)
                outcomes = [
                    item if isinstance(item, Refused) else next(answers) for item in checked
                ]
            sink(index, outcomes)

        if len(admitted) < len(checked):
            self._log_refusal(next(item for item in checked if isinstance(item, Refused)))
        if admitted:
            self._uploader.submit(admitted, wrapping(sink, on_outcomes))
        else:
            on_outcomes(self._backend.status().index, ())

    def _log_refusal(self, refused: Refused) -> None:
        now_s = asyncio.get_running_loop().time()
        if refused.code == STORE_FULL and now_s >= self._next_log_s:
            self._next_log_s = now_s + FULL_LOG_INTERVAL_S
            _log.warning("new tasks are refused: %s", refused.detail)
