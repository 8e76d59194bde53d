"""Free leaked reference cycles with a collection of the whole heap, once it is far larger than the state explains.

Such a collection stops the node for about half a second for each million tasks (see ``process_memory``). These rules
keep it rare, and keep the cluster available meanwhile:

- **When.** The *excess* is the part of the heap beyond ``STATE_FACTOR`` times the size of the state. It must exceed its
  limit at ``CHECKS`` checks in a row. After a collection, the limit is twice the remaining excess, so memory that is in
  use causes another collection only when it has doubled.
- **Who.** The log time is divided into turns, which go to the members in the order of their ids. A node begins only
  early in its own turn. That needs no messages, so it works with every backend, and beside nodes of any version.
- **How.** A leader first transfers its leadership. While that fails, or another voter is impaired, the pause could stop
  the cluster, so the node waits. It stops waiting at twice the limit, because running out of memory is worse. A sole
  voter and a node on PostgreSQL have no leadership to transfer.

Two nodes can share a turn while their member lists differ. Writes then wait for the shorter of their pauses.
"""

import asyncio
import gc
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol

from raftq_cluster.backends.member_changes import MemberChange, TransferLeadership
from raftq_cluster.backends.status import Load, MemberStatus, Status
from raftq_cluster.process_memory import collect_whole_heap, heap_bytes
from raftq_cluster.service.refusals import Refusal

STATE_FACTOR: Final = 2  # the sizes of both the state and the heap are estimates
MIN_LIMIT_BYTES: Final = 192 << 20  # for the program, its connections, buffers and caches
CHECKS: Final = 2  # one in each turn; a burst of large requests has ended by the next
TURN_MS: Final = 20_000
# The times within a turn at which a node checks, and by which it must have begun to collect.
CHECK_AT_MS: Final = 1_000
BEGIN_BY_MS: Final = 5_000

_log: Final = logging.getLogger(__name__)


class Cluster(Protocol):
    """The methods of ``Service`` that the collector uses."""

    def now_ms(self) -> int: ...
    def load(self) -> Load: ...
    def status(self) -> Status: ...
    async def change_members(self, change: MemberChange) -> None: ...


class LeakCollector:
    """Decides when this node collects its whole heap.

    Args:
        cluster: the node's service.
        on_collection: called after each collection.
        measure: returns the size of the heap in bytes.
        collect: collects the whole heap.
    """

    def __init__(
        self,
        cluster: Cluster,
        on_collection: Callable[[], None],
        measure: Callable[[], int] = heap_bytes,
        collect: Callable[[], None] = collect_whole_heap,
    ) -> None:
        self._cluster = cluster
        self._on_collection = on_collection
        self._measure = measure
        self._collect = collect
        self._limit_bytes = self._new_limit_bytes()
        self._checks_over = 0  # how many checks in a row have found the excess above the limit

    async def run(self) -> None:
        """Check once in each turn, until cancelled."""
        while True:
            next_turn_ms = TURN_MS - self._cluster.now_ms() % TURN_MS
            await asyncio.sleep((next_turn_ms + CHECK_AT_MS) / 1_000)
            await self.check()

    async def check(self) -> None:
        """Collect the whole heap if that is due, and allowed now."""
        excess_bytes = self._excess_bytes()
        # The garbage collector is off while a snapshot is loaded, which does not count as the state yet.
        is_over = excess_bytes > self._limit_bytes and gc.isenabled()
        self._checks_over = self._checks_over + 1 if is_over else 0
        if self._checks_over < CHECKS or not self._has_turn():
            return
        is_urgent = excess_bytes > 2 * self._limit_bytes
        if _is_needed_for_quorum(self._cluster.status()) and not is_urgent:
            return
        if _has_followers(self._cluster.status()):
            with suppress(Refusal):
                await self._cluster.change_members(TransferLeadership(""))
        if self._has_turn() and (is_urgent or not _has_followers(self._cluster.status())):
            self._collect_and_report()

    def _excess_bytes(self) -> int:
        load = self._cluster.load()
        return self._measure() - STATE_FACTOR * (load.memory_bytes + load.key_bytes)

    def _new_limit_bytes(self) -> int:
        return max(MIN_LIMIT_BYTES, 2 * self._excess_bytes())

    def _has_turn(self) -> bool:
        status = self._cluster.status()
        ids = sorted({status.node, *(member.id for member in status.members)})
        turn, elapsed_ms = divmod(self._cluster.now_ms(), TURN_MS)
        return ids[turn % len(ids)] == status.node and elapsed_ms < BEGIN_BY_MS

    def _collect_and_report(self) -> None:
        before_bytes, began_s = self._measure(), time.monotonic()
        self._collect()
        pause_ms = round(1_000 * (time.monotonic() - began_s))
        freed_bytes = before_bytes - self._measure()
        _log.warning(
            "collected the whole heap, because it was far larger than the state",
            extra={"heap_bytes": before_bytes, "freed_bytes": freed_bytes, "pause_ms": pause_ms},
        )
        self._limit_bytes = self._new_limit_bytes()
        self._checks_over = 0
        self._on_collection()


def _has_followers(status: Status) -> bool:
    is_leader = status.leader == status.node
    return is_leader and any(member.role == "follower" for member in status.members)


def _is_needed_for_quorum(status: Status) -> bool:
    """Return whether this node is a voter, and another voter is impaired."""
    voters = {member.id: member for member in status.members if member.is_voter}
    is_voter = voters.pop(status.node, None) is not None
    return is_voter and any(map(_is_impaired, voters.values()))


def _is_impaired(member: MemberStatus) -> bool:
    return member.role == "lost" or member.disk_stalled or bool(member.outage)
