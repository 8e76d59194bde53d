"""Wait for a task in several shards, and claim in only one of them at a time.

If the claim itself waited in each shard, tasks that arrive together would all be claimed. All but one would have to be
released, and each such claim counts against the task's ``claims_max``. So the claim only watches its queues in each
shard (see ``service/waiters``), and is submitted to one woken shard after the other until it gets a task.

A shard is watched before it is asked, because a task could otherwise arrive unnoticed in between.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from raftq_cluster.backends.api import Sink
from raftq_cluster.core.operations import Claim
from raftq_cluster.core.outcomes import NotDone, Outcome
from raftq_cluster.service.facade import STOPPING, cancel_nothing
from raftq_cluster.service.waiters import NO_TASKS, WOKEN, found_nothing
from raftq_cluster.shards.router import IndexedOutcome, Router, ends_claim, is_unknown

RETRY_S: Final = 0.25  # the pause before a waiting claim retries an unavailable shard
_END: Final = ("", (0, NO_TASKS))  # the entry of the inbox that ends the wait; it names no shard
_NO_LEADER: Final = NotDone("unavailable", "the shard has no leader")


class WaitInShards:
    """One waiting claim. The arguments are those of ``Service.claim``."""

    def __init__(self, router: Router, claim: Claim, wait_ms: int, sink: Sink, owner: str) -> None:
        self._router, self._wait_ms, self._owner = router, wait_ms, owner
        self._sink, self._is_wanted = sink, True
        self._parts = router.parts_of_claim(claim)
        self._watches: dict[str, Callable[..., None]] = {}  # their cancel functions, by shard
        self._woken: set[str] = set()  # shards that count on this claim to take a task
        self._failing: set[str] = set()  # shards that were unavailable; a timer retries each
        self._unknown: dict[str, Outcome] = {}  # by shard: a claim there may have got a task
        # What to do next: ask a shard (None), or handle the outcome of its watch.
        self._inbox = asyncio.Queue[tuple[str, IndexedOutcome | None]]()
        for home in self._parts:
            self._inbox.put_nowait((home, None))
        for home in self._parts:
            self._watch(home)
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(wait_ms / 1_000, self._inbox.put_nowait, _END)
        router.start(self._run())

    def cancel(self, *, is_gone: bool = True) -> None:
        """End the wait without an answer. A claim in flight releases any task that it gets."""
        self._is_wanted = False
        self._timer.cancel()
        self._inbox.put_nowait(_END)
        while self._watches:
            self._watches.popitem()[1](is_gone=is_gone)
        while self._woken:
            home = self._woken.pop()
            self._router.at(home).give_back(self._parts[home], WOKEN)

    def _watch(self, home: str) -> None:
        if home not in self._watches:
            self._watches[home] = cancel_nothing  # a refusal removes it at once
            sink = partial(self._on_watch, home)
            shard, part = self._router.at(home), self._parts[home]
            cancel = shard.claim(part, self._wait_ms, sink, self._owner, only_watches=True)
            if home in self._watches:
                self._watches[home] = cancel

    def _on_watch(self, home: str, index: int, outcomes: Sequence[Outcome]) -> None:
        self._watches.pop(home, None)
        if outcomes[0] == WOKEN:
            self._woken.add(home)
        self._inbox.put_nowait((home, None if outcomes[0] == WOKEN else (index, outcomes[0])))

    async def _run(self) -> None:
        """Go on until a shard has tasks or refuses, a watch ends with nothing, or all shards are unavailable."""
        while True:
            home, result = await self._inbox.get()
            index, outcome = result or await self._claim_in(home)
            if not self._is_wanted:
                if home:
                    self._router.at(home).give_back(self._parts[home], outcome)
                self.cancel()  # passes on the wake-up that this claim held
                return
            if result is None and found_nothing(outcome):
                continue  # the shard was asked and has no task, so its watch goes on
            if isinstance(outcome, NotDone) and outcome != STOPPING:
                if home not in self._failing:
                    self._loop.call_later(RETRY_S, self._inbox.put_nowait, (home, None))
                self._failing.add(home)
                if len(self._failing) < len(self._parts):
                    continue
            if self._unknown and not ends_claim(outcome):
                _, outcome = self._unknown.popitem()
            self.cancel(is_gone=False)
            self._sink(index, [outcome])
            return

    async def _claim_in(self, home: str) -> IndexedOutcome:
        """Watch a shard again, and claim there."""
        if not self._is_wanted:
            return 0, NO_TASKS
        self._failing.discard(home)
        if home not in self._router.with_leader(self._parts):
            return 0, _NO_LEADER
        was_woken = home in self._woken
        self._woken.discard(home)
        self._watch(home)
        part = self._parts[home]
        index, outcome = await self._router.run(home, part) if part.limit else (0, NO_TASKS)
        if was_woken and not found_nothing(outcome):  # the task that woke it may still be there
            self._woken.add(home)
        if is_unknown(outcome):
            self._unknown[home] = outcome
        elif part.key and found_nothing(outcome):
            self._unknown.pop(home, None)
        return index, outcome
