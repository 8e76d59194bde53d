"""Keep the tasks in this process only: for tests, trials and ``--backend memory``.

Operations are applied immediately. Everything is lost when the process ends, and ``status`` says so.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from itertools import chain

from raftq.wire.documents import TransactionState
from raftq_cluster.backends.api import BackendError, DigestOf, Sink, WarningsOf, WorkersOf
from raftq_cluster.backends.freezes import FreezeDetector
from raftq_cluster.backends.log_backend import LogBackend
from raftq_cluster.backends.member_changes import MemberChange, RaiseFormat
from raftq_cluster.backends.segments import pack_segments
from raftq_cluster.backends.status import MemberStatus, Status
from raftq_cluster.backends.verification import SAME, MemberDigest, Verification
from raftq_cluster.core.operations import Operation
from raftq_cluster.core.outcomes import ValueRow
from raftq_cluster.version import VERSION


def wall_clock_ms() -> int:
    """Return the milliseconds since the epoch."""
    return time.time_ns() // 1_000_000


class MemoryBackend(LogBackend):
    """A ``Backend`` that writes nothing to disk.

    ``freezes`` detects pauses of this process, after which leases are extended. For the other arguments, see
    ``LogBackend``.
    """

    def __init__(
        self,
        clock: Callable[[], int] = wall_clock_ms,
        node_id: str = "n1",
        seed: int | None = None,
        freezes: FreezeDetector | None = None,
    ) -> None:
        super().__init__(clock, node_id, seed)
        self._freezes = freezes or FreezeDetector()

    async def start(self) -> None:
        """Do nothing: there is no storage to open."""

    async def stop(self) -> None:
        """Do nothing: there is no storage to close."""

    def submit(self, operations: Sequence[Operation], sink: Sink) -> None:
        """Apply operations at once."""
        if self._freezes.pop_freeze():
            self._machine.grace.interrupt()
        index = self._machine.index
        now_ms = self._clock()
        outcomes = self._machine.outcomes_without_entry(operations, now_ms)
        if outcomes is not None:
            sink(index, outcomes)
        elif packed := pack_segments(operations, index, sink):
            segments: list[Sequence[Operation]] = [decoded for (decoded, _data), _ in packed]
            sinks = [its_sink for _, its_sink in packed]
            # Apply the waiting claims in the same entry as the inserts, so that they get the new tasks at once.
            claims, claims_sink = self._take_waiting_claims(chain.from_iterable(segments))
            seed = self._random.getrandbits(64)
            self._apply(index + 1, now_ms, seed, [*segments, claims], [*sinks, claims_sink])

    def is_busy(self, name: str) -> bool:
        """Return whether a queue has a claimed task, or a claim would get a task now, given limits and batching."""
        queue = self._machine.queues.get(name)
        return queue is not None and bool(queue.held or queue.has_batch(self.now_ms()))

    def advertise(
        self,
        http: str,
        text: str,
        workers: WorkersOf = list,
        warnings: WarningsOf = list,
        tokens_digest: DigestOf = str,
    ) -> None:
        """Do nothing: there are no other members."""

    async def purge(self) -> None:
        """Do nothing, because there are no files."""

    async def load_values(self, rows: Sequence[ValueRow]) -> list[ValueRow | None]:
        return list(rows)

    async def transaction_state(self, xid: int) -> TransactionState:
        """Return ``unknown``, because this backend has no database."""
        del xid
        return "unknown"

    async def verify(self, entry: int) -> Verification:
        """Compute the digest of the current state. No other node takes part, so the result is always ``SAME``."""
        del entry
        index = self._machine.index
        digest = self._machine.start_digest()
        for _ in digest:
            await asyncio.sleep(0)
        return Verification(index, (MemberDigest(self._node_id, SAME, digest.result),))

    def status(self) -> Status:
        """Return the status of a cluster with this node as its only member and leader."""
        index = self._machine.index
        member = MemberStatus(
            id=self._node_id,
            role="leader",
            peer="",
            http="",
            text="",
            applied=index,
            lag=0,
            last_contact_ms=0,
            version=VERSION,
            clock="ok",
            clock_offset_ms=0,
        )
        return Status(
            cluster_id="memory",
            node=self._node_id,
            backend="memory",
            durability="memory",
            term=1,
            leader=self._node_id,
            index=index,
            members=(member,),
            log_format=self._machine.rules,
        )

    async def change_members(self, change: MemberChange) -> None:
        """Refuse all membership changes. ``RaiseFormat`` is a no-op, because this backend uses the newest format."""
        if isinstance(change, RaiseFormat):
            return
        raise BackendError("change_refused", "a node in memory has no other members")
