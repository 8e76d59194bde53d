"""Wait for a task in several shards, and claim in only one of them at a time.

If the claim itself waited in each shard, tasks that arrive together would all be claimed. All but one would have to be
released, and each such claim counts against the task's ``max_expired_leases``. So the claim only watches its queues in
each shard (see ``service/waiters``), and is submitted to the woken shards sequentially until it gets a task.

A shard is watched before it is asked, because a task could otherwise arrive unnoticed in between.

A shard wakes only one waiter for each new task. So a claim that was woken must pass the wake-up on to the next waiter
when it ends, unless it has found the shard empty. Otherwise that waiter could sleep although a task is ready.

A shard that fails is retried, and the claim continues in the others, so that one shard cannot stop a worker. This holds
even if the outcome there is unknown. The price is that this shard may have leased a task to nobody, which is then free
only when its lease expires. If the wait ends without a task, the client gets that unknown outcome.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from raftq_cluster.backends.api import Sink
from raftq_cluster.core.operations import Claim, header_of
from raftq_cluster.core.outcomes import NotDone, Outcome
from raftq_cluster.service.service import STOPPING, noop_cancel
from raftq_cluster.service.waiters import NO_TASKS, WOKEN, found_nothing
from raftq_cluster.shards.fan_out import IndexedOutcome, claims_by_shard, ends_claim, is_unknown
from raftq_cluster.shards.router import Router

RETRY_S: Final = 0.25  # the backoff before a waiting claim retries an unavailable shard
_NO_LEADER: Final = NotDone("unavailable", "the shard has no leader")


class _TryClaim(NamedTuple):
    """Claim in this shard."""

    shard: str


class _WatchEnded(NamedTuple):
    """The watch in a shard has ended without a wake-up: with no task, or with a failure."""

    shard: str
    result: IndexedOutcome


class CrossShardWait:
    """One waiting claim. The arguments are those of ``Service.claim``."""

    def __init__(self, router: Router, claim: Claim, wait_ms: int, sink: Sink, tenant: str) -> None:
        self._router, self._wait_ms, self._tenant = router, wait_ms, tenant
        self._is_cancelled = False
        self._claims = claims_by_shard(claim, router.owners)
        self._watches: dict[str, Callable[..., None]] = {}  # their cancel functions, by shard
        self._woken: set[str] = set()  # shards whose wake-up this claim holds
        self._failing: set[str] = set()  # shards that were unavailable; a timer retries each
        self._unknown: dict[str, Outcome] = {}  # by shard, if a claim there may have got a task
        self._inbox = asyncio.Queue[_TryClaim | _WatchEnded | None]()  # None ends the wait
        for shard in self._claims:
            self._inbox.put_nowait(_TryClaim(shard))
        for shard in self._claims:
            self._watch(shard)
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(wait_ms / 1_000, self._inbox.put_nowait, None)
        router.spawn(self._run(sink))  # as an attribute, the sink could form a reference cycle

    def cancel(self, *, is_gone: bool = True) -> None:
        """End the wait without a response. With ``is_gone``, the shards count the worker as ended."""
        self._is_cancelled = True
        self._inbox.put_nowait(None)
        self._clean_up(is_gone=is_gone)

    def _clean_up(self, *, is_gone: bool) -> None:
        """Cancel the timer and the watches, and pass the wake-ups on."""
        self._timer.cancel()
        while self._watches:
            _, cancel_watch = self._watches.popitem()
            cancel_watch(is_gone=is_gone)
        while self._woken:
            shard = self._woken.pop()
            self._router.shard(shard).give_back(self._claims[shard], WOKEN)  # wakes the next waiter

    def _watch(self, shard: str) -> None:
        if shard not in self._watches:
            # ``claim`` may call ``_on_watch`` before it returns. The watch has then ended, and this entry is gone.
            self._watches[shard] = noop_cancel
            sink = partial(self._on_watch, shard)
            service, claim = self._router.shard(shard), self._claims[shard]
            cancel = service.claim(claim, self._wait_ms, sink, self._tenant, only_watches=True)
            if shard in self._watches:
                self._watches[shard] = cancel

    def _on_watch(self, shard: str, index: int, outcomes: Sequence[Outcome]) -> None:
        self._watches.pop(shard, None)
        if outcomes[0] == WOKEN:
            self._woken.add(shard)
            self._inbox.put_nowait(_TryClaim(shard))
        else:
            self._inbox.put_nowait(_WatchEnded(shard, (index, outcomes[0])))

    async def _run(self, sink: Sink) -> None:
        index, outcome = await self._wait()
        self._clean_up(is_gone=False)  # after ``cancel`` too: the last claim may hold a wake-up
        if self._unknown and not ends_claim(outcome):
            _, outcome = self._unknown.popitem()  # the client must not hear that it has no task
        if not self._is_cancelled:
            sink(index, [outcome])

    async def _wait(self) -> IndexedOutcome:
        """Handle messages until there is an outcome for the client."""
        while (message := await self._inbox.get()) is not None and not self._is_cancelled:
            if isinstance(message, _TryClaim):
                index, outcome = await self._claim_in(message.shard)
                if found_nothing(outcome):
                    continue  # the watch there reports the next task
            else:
                index, outcome = message.result
            if not _is_worth_retrying(outcome):
                # Tasks, a refusal, or a watch that its shard has ended. After that, the client claims again.
                return index, outcome
            self._retry_later(message.shard)
            if len(self._failing) == len(self._claims):
                return index, outcome  # no shard is left to wait in
        return 0, NO_TASKS

    def _retry_later(self, shard: str) -> None:
        if shard not in self._failing:
            self._failing.add(shard)
            self._loop.call_later(RETRY_S, self._inbox.put_nowait, _TryClaim(shard))

    async def _claim_in(self, shard: str) -> IndexedOutcome:
        """Watch a shard again, and claim there."""
        self._failing.discard(shard)
        if shard not in self._router.with_leader(self._claims):
            return 0, _NO_LEADER
        # Use the wake-up now and not after the claim, because the new watch can bring another one in between.
        was_woken = shard in self._woken
        self._woken.discard(shard)
        self._watch(shard)
        claim = self._claims[shard]
        if not claim.limit:  # a busy worker asks for no task, only to show that it is still there
            return 0, NO_TASKS
        index, outcome = await self._router.run_in(shard, claim)
        if self._is_cancelled:
            self._router.shard(shard).give_back(claim, outcome)  # releases the tasks
        if was_woken and not found_nothing(outcome):
            # The task that caused the wake-up may still be ready, even if the claim got others. So pass it on later.
            self._woken.add(shard)
        if is_unknown(outcome):
            self._unknown[shard] = outcome
        elif header_of(claim).key and found_nothing(outcome):
            # An earlier claim with an unknown outcome took nothing, or this one would have replayed its outcome.
            self._unknown.pop(shard, None)
        return index, outcome


def _is_worth_retrying(outcome: Outcome) -> bool:
    """Return whether a failure is transient: the shard is unavailable but not stopping, or the outcome unknown."""
    return isinstance(outcome, NotDone) and outcome != STOPPING
