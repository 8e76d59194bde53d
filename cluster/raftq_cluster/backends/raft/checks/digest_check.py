"""Compare the whole state of all members at one log entry, when an operator asks for it (``raftq cluster verify``).

A ``Verify`` operation is logged. When a node applies it, the node starts to calculate a digest of its state as of
exactly this entry, a few hundred records at a time, and continues to serve requests. Then all members exchange digests:

    StateDigest(entry, digest)       the sender's digest; "" or DAMAGED if it has none for this entry and never will
    StateDigestRequest(entry)        asks for the receiver's digest; ignored while it is being calculated

A node whose digest is wrong stops itself. This finds differences that ``hash_check`` cannot see: tasks that are stored
wrongly but have not affected any outcome yet. ``core.snapshots.digest`` calculates the digest.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from raftq_cluster.backends.raft.checks.divergence import (
    AGREES,
    DIVERGED,
    UNDECIDED,
    Divergence,
    check_divergence,
)
from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.messages import StateDigest, StateDigestRequest
from raftq_cluster.backends.raft.proposals.applier import Applier
from raftq_cluster.backends.values.loading import ValueLoader
from raftq_cluster.backends.verification import (
    DAMAGED,
    DIFFERENT,
    NONE,
    PENDING,
    SAME,
    SILENT,
    MemberDigest,
    Verification,
)
from raftq_cluster.background import start_task
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.snapshots.digest import IncrementalDigest

_log: Final = logging.getLogger(__name__)

# The most digests that are calculated at once; further requests are skipped. Each calculation uses memory for copies of
# the rows that change meanwhile.
MAX_RUNNING: Final = 2
MAX_REMEMBERED: Final = 8  # the most log entries whose digests are kept
# No digest is calculated for a ``Verify`` entry older than this. Such an entry is only being replayed from the log, so
# nobody waits for the result.
STALE_MS: Final = 60_000
# If the digests received so far differ and none has a majority, this node waits this long for the missing digests.
DECIDE_S: Final = 30.0
# How long ``report`` waits for pending digests, so that a caller can long-poll it.
REPORT_S: Final = 1.0


class _Comparison:
    """The digests that are known for one log entry."""

    def __init__(self, now_s: float) -> None:
        # Member id -> state digest. A member that could not compute a digest reports "" or DAMAGED.
        self.reported: dict[str, str] = {}
        self.machine: Machine | None = None  # the state machine that this node digested
        self.since_s = now_s
        self.is_decided = False

    @property
    def digests(self) -> dict[str, str]:
        return {
            node: digest for node, digest in self.reported.items() if digest not in ("", DAMAGED)
        }


class DigestCheck:
    """Computes and compares digests for node ``me``. Calls ``on_diverged`` if this node has diverged and must stop."""

    def __init__(
        self,
        me: str,
        engine: Engine,
        applier: Applier,
        values: ValueLoader,
        monotonic: Callable[[], float],
        on_diverged: Callable[[Divergence], None],
    ) -> None:
        self._me = me
        self._engine = engine
        self._applier = applier
        self._values = values
        self._monotonic = monotonic
        self._on_diverged = on_diverged
        self._comparisons: dict[int, _Comparison] = {}  # by log index
        self._running: dict[int, asyncio.Task[None]] = {}
        self._digest_arrived = asyncio.Event()
        applier.on_digest(self.begin)
        engine.on(StateDigest, self._on_digest)
        engine.on(StateDigestRequest, self._on_request)

    def begin(self, index: int) -> None:
        """Start to calculate the digest of the current state. Called right after entry ``index`` was applied."""
        machine = self._applier.machine
        is_stale = self._engine.now_ms() - machine.now_ms > STALE_MS
        if is_stale or len(self._running) >= MAX_RUNNING:
            self._record_digest(self._me, index, "")
            return
        digest = machine.start_digest()
        task = start_task(self._calculate(index, machine, digest), name="raft state digest")
        self._running[index] = task

    def tick(self) -> None:
        """Decide the comparisons that have waited ``DECIDE_S`` for missing digests. Called once a second."""
        for index, comparison in list(self._comparisons.items()):
            if self._monotonic() - comparison.since_s > DECIDE_S:
                self._decide(index, comparison, is_final=True)

    async def close(self) -> None:
        """Cancel the running calculations. Idempotent."""
        for task in self._running.values():
            task.cancel()
        if self._running:
            await asyncio.wait(self._running.values())

    async def report(self, index: int) -> Verification:
        """Return the members' digests for entry ``index``, after waiting up to ``REPORT_S`` for pending ones."""
        reachable = {
            peer for peer in self._engine.consensus.peers() if self._request_digest(peer, index)
        }
        try:
            async with asyncio.timeout(REPORT_S):
                while PENDING in self._statuses(index, reachable).values():
                    self._digest_arrived.clear()
                    await self._digest_arrived.wait()
        except TimeoutError:
            pass
        digests = self._comparison_at(index).digests
        states = self._statuses(index, reachable)
        return Verification(
            index,
            tuple(MemberDigest(node, states[node], digests.get(node, "")) for node in states),
        )

    def _request_digest(self, peer: str, index: int) -> bool:
        """Request a member's digest if it is missing. Return whether it is already known or the request was sent."""
        is_known = peer in self._comparison_at(index).digests
        return is_known or self._engine.send(peer, StateDigestRequest(index))

    def _statuses(self, index: int, reachable: set[str]) -> dict[str, str]:
        """Return the status of each member's digest for entry ``index`` (see ``backends/verification``)."""
        comparison = self._comparison_at(index)
        digests = comparison.digests
        states = {}
        for member in self._engine.members:
            node = member.id
            if node in digests:
                states[node] = self._status_by_digests(node, digests)
            elif node in comparison.reported:
                states[node] = DAMAGED if comparison.reported[node] == DAMAGED else NONE
            elif node == self._me:
                is_expected = index in self._running or index > self._applier.index
                states[node] = PENDING if is_expected else NONE
            else:
                states[node] = PENDING if node in reachable else SILENT
        return states

    def _status_by_digests(self, node: str, digests: dict[str, str]) -> str:
        """Classify a node by the digests received so far. This is only for display, and stops no node."""
        consensus = self._engine.consensus
        verdict, _ = check_divergence(
            node, digests, consensus.voters, consensus.leader, is_final=True
        )
        if verdict == UNDECIDED:
            return SAME if len(set(digests.values())) == 1 else DIFFERENT
        return SAME if verdict == AGREES else DIFFERENT

    # --- calculating ----------------------------------------------------------------------------

    async def _calculate(self, index: int, machine: Machine, digest: IncrementalDigest) -> None:
        try:
            # If a snapshot replaces the state meanwhile, the calculation stops and ``digest.result`` is "".
            is_damaged = await self._values.complete(
                digest, lambda: self._applier.machine is machine
            )
        finally:
            digest.close()
            del self._running[index]
        self._comparison_at(index).machine = machine
        result = DAMAGED if is_damaged else digest.result
        # Send the digest first, because the comparison below may stop this node.
        self._engine.consensus.broadcast(StateDigest(index, result))
        self._record_digest(self._me, index, result)

    def _comparison_at(self, index: int) -> _Comparison:
        comparison = self._comparisons.get(index)
        if comparison is None:
            comparison = self._comparisons[index] = _Comparison(self._monotonic())
            if len(self._comparisons) > MAX_REMEMBERED:
                del self._comparisons[next(iter(self._comparisons))]
        return comparison

    # --- comparing ------------------------------------------------------------------------------

    def _record_digest(self, node: str, index: int, digest: str) -> None:
        comparison = self._comparison_at(index)
        comparison.reported[node] = digest
        self._digest_arrived.set()
        self._decide(index, comparison, is_final=False)

    def _on_digest(self, peer: str, message: StateDigest) -> None:
        self._record_digest(peer, message.entry, message.digest)

    def _on_request(self, peer: str, request: StateDigestRequest) -> None:
        index = request.entry
        known = self._comparisons.get(index)
        if known is not None and self._me in known.reported:
            self._engine.send(peer, StateDigest(index, known.reported[self._me]))
        elif index not in self._running and index <= self._applier.index:
            self._engine.send(peer, StateDigest(index, ""))

    def _decide(self, index: int, comparison: _Comparison, *, is_final: bool) -> None:
        """Compare differing digests, and stop this node if it has diverged.

        With ``is_final``, decide without waiting for missing digests.
        """
        digests = comparison.digests
        if comparison.is_decided or self._me not in digests or len(set(digests.values())) == 1:
            return
        if comparison.machine is not self._applier.machine:
            # A snapshot from the leader has replaced this node's state, so its digest no longer matters.
            return
        consensus = self._engine.consensus
        voters = consensus.voters
        leader = consensus.leader
        is_final = is_final or all(voter in comparison.reported for voter in voters)
        verdict, is_by_majority = check_divergence(
            self._me, digests, voters, leader, is_final=is_final
        )
        if verdict == UNDECIDED:
            return
        comparison.is_decided = True
        if verdict == DIVERGED:
            what = "digest of the whole state"
            self._on_diverged(
                Divergence(what, index, digests, tuple(voters), leader, is_by_majority)
            )
            return
        diverged = sorted(node for node, digest in digests.items() if digest != digests[self._me])
        _log.error(
            "node %s has a different state from this one, and should stop", " and ".join(diverged)
        )
