"""Claim tasks for one channel, up to its prefetch limit, and pass them on as kombu messages.

A feed runs in the client's event loop. It appends the messages to ``inbox`` and wakes the channel's thread, which reads
them from there. Each delivered message is identified by its delivery tag.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from itertools import groupby
from typing import Final, NamedTuple

from raftq.adapters.celery.deliveries import Deliveries
from raftq.adapters.celery.messages import Message, is_expired, message_of
from raftq.adapters.celery.ordering import Rank
from raftq.client.async_client import AsyncClient
from raftq.errors import InvalidRequest, RaftqError
from raftq.model.tasks import Task
from raftq.transport.backoff import Backoff
from raftq.wire.documents import MAX_CLAIM_QUEUES
from raftq.worker.leases.claims import Claims

WAIT_S: Final = 20  # how long one claim waits for tasks
MAX_CLAIM: Final = 100  # the most tasks that one claim asks for
DEFAULT_PREFETCH: Final = 1_000  # the prefetch limit if the application sets none
LINGER_S: Final = 0.005  # how long an acknowledgement may wait for others (scripts/bench celery)
RETRY_BACKOFF: Final = Backoff(0.1, 1.0)  # seconds between retries of a failed claim

_log = logging.getLogger("raftq.adapters")


class Source(NamedTuple):
    """A queue from which the channel consumes, with kombu's name for it."""

    name: str
    no_ack: bool
    """At most once, as in AMQP: a task is deleted when it is claimed, and does not count toward the prefetch limit."""
    is_transient: bool
    """The queue belongs to this consumer alone. Its tasks are outside the prefetch limit: they are claimed at once,
    because the cluster deletes them if they stay ready."""


class Feed:
    """Claims the messages of one channel."""

    def __init__(
        self,
        client: AsyncClient,
        lease_s: float,
        open_client: Callable[[], AsyncClient],
        on_arrival: Callable[[], None],
    ) -> None:
        self.inbox: deque[tuple[str, Message]] = deque()  # (kombu's queue name, message)
        self._client = client
        self._lease_s = lease_s
        self._on_arrival = on_arrival
        self._claims = Claims(client, lease_s, WAIT_S)
        self._deliveries = Deliveries(client, lease_s, open_client)
        self._unacked = set[str]()  # tags of deliveries that count toward the prefetch limit
        self._finished: list[str] = []  # tags whose acknowledgements linger
        self._linger: asyncio.TimerHandle | None = None
        self._limit = DEFAULT_PREFETCH
        self._sources: dict[str, Source] = {}  # by the queue's name in the cluster
        self._ranks: dict[str, Rank] = {}  # likewise
        # Set when the claim loop must choose its queues again: the sources have changed, or a full feed has capacity.
        self._changed = asyncio.Event()
        self._claiming = asyncio.create_task(self._claim_forever())
        self._loop = asyncio.get_running_loop()

    def call_threadsafe(self, action: Callable[["Feed"], object]) -> "Future[None]":
        """Call ``action(self)`` in the feed's event loop. Thread-safe; calls run in FIFO order."""
        done = Future[None]()

        def call() -> None:
            try:
                action(self)
                done.set_result(None)
            except Exception as error:  # noqa: BLE001 - the caller gets it
                done.set_exception(error)

        self._loop.call_soon_threadsafe(call)
        return done

    @property
    def is_idle(self) -> bool:
        """Whether the feed consumes from no queue and holds no task."""
        return not self._sources and not len(self._deliveries)

    # --- called by the channel ------------------------------------------------------------------

    def consume(self, queues: Mapping[str, Rank], source: Source) -> None:
        """Start consuming from a kombu queue. ``queues`` are its names in the cluster; the lowest rank is served first.

        Raises:
            InvalidRequest: the feed would have more than ``MAX_CLAIM_QUEUES`` queues.
        """
        if len(self._sources.keys() | set(queues)) > MAX_CLAIM_QUEUES:
            raise InvalidRequest(
                f"one worker can consume from {MAX_CLAIM_QUEUES:,} queues at most, and each of"
                " priority_steps counts as a queue"
            )
        self._ranks |= queues
        self._sources |= dict.fromkeys(queues, source)
        self._changed.set()

    def cancel(self, name: str) -> None:
        """Stop consuming from a queue, and release its tasks that are still in the inbox. ``no_ack`` loses them.

        The channel's thread must wait for this call, because it must not read the inbox meanwhile.
        """
        self._delete_finished()
        self._sources = {
            queue: source for queue, source in self._sources.items() if source.name != name
        }
        self._ranks = {queue: self._ranks[queue] for queue in self._sources}
        self._changed.set()
        for _ in range(len(self.inbox)):  # filter the inbox in place, keeping its order
            queue, message = self.inbox.popleft()
            if queue == name:
                self.release(message["properties"]["delivery_tag"], was_started=False)
            else:
                self.inbox.append((queue, message))

    def set_prefetch(self, count: int) -> None:
        """Set the prefetch limit; 0 means ``DEFAULT_PREFETCH``.

        A claim that is already waiting may bring more tasks. The channel leaves those in the inbox until it has
        capacity.
        """
        was_full = self._free_slots() <= 0
        self._limit = count or DEFAULT_PREFETCH
        self._resume_claiming(was_full=was_full)

    def finish(self, tag: str) -> None:
        """Delete a task that is done. While the consumer has enough others, several share one commit and one claim."""
        self._finished.append(tag)
        if 2 * len(self._finished) >= len(self._unacked):
            self._delete_finished()
        elif self._linger is None:
            self._linger = self._loop.call_later(LINGER_S, self._delete_finished)

    async def delete_now(self, tag: str, *, frees_slot: bool) -> None:
        """Delete a task, and wait until that is stored. Without ``frees_slot``, :meth:`finish` must follow."""
        if frees_slot:
            self._mark_settled(tag)
        await self._deliveries.finish_and_wait(tag)

    def _delete_finished(self) -> None:
        if self._linger is not None:
            self._linger.cancel()
        tags, self._finished, self._linger = self._finished, [], None
        for tag in tags:
            self._deliveries.finish(tag)
            self._mark_settled(tag)

    def release(self, tag: str, *, was_started: bool = True) -> None:
        """Release a task, so that others can claim it."""
        self._delete_finished()
        self._deliveries.release(tag, was_started=was_started)
        self._mark_settled(tag)

    def dead_letter(self, tag: str, err: str) -> None:
        """Move a task that was rejected to the dead-letter queue."""
        self._delete_finished()
        self._deliveries.dead_letter(tag, err)
        self._mark_settled(tag)

    async def get(self, queues: Sequence[str], source: Source) -> Message | None:
        """Claim one task from the first queue that has one. Return its message, or None if no task is ready."""
        await self._deliveries.wait_settled()  # so that tasks just released can be claimed again
        for queue in queues:
            while tasks := await self._client.claim(queue, lease=self._lease_s):
                if message := self._accept(self._deliveries.hold(tasks[0]), tasks[0], source):
                    return message
        return None

    async def close(self) -> None:
        """Stop claiming, and release all held tasks."""
        self._delete_finished()
        self._claiming.cancel()
        await asyncio.gather(self._claiming, return_exceptions=True)
        await self._deliveries.close()

    # --- claims ---------------------------------------------------------------------------------

    def _free_slots(self) -> int:
        return self._limit - len(self._unacked)

    def _mark_settled(self, tag: str) -> None:
        was_full = self._free_slots() <= 0
        self._unacked.discard(tag)
        self._resume_claiming(was_full=was_full)

    def _resume_claiming(self, *, was_full: bool) -> None:
        """Wake the claim loop if the feed has just dropped below its limit."""
        if was_full and self._free_slots() > 0:
            self._changed.set()

    async def _claim_forever(self) -> None:
        """Claim tasks whenever the prefetch limit allows it, and add their messages to the inbox."""
        tries = 0
        while True:
            self._changed.clear()
            queues, limit = self._next_claim()
            if not queues:
                await self._changed.wait()
                continue
            sent_s = self._client.clock.monotonic()
            try:
                tasks = await self._claim(queues, limit)
            except Exception as error:  # noqa: BLE001 - nobody would notice the end of this loop
                reason = str(error) if isinstance(error, RaftqError) else repr(error)
                _log.warning("cannot claim tasks from %s: %s", ", ".join(queues), reason)
                await self._client.clock.sleep(RETRY_BACKOFF.delay_s(tries))
                tries += 1
                continue
            tries = 0
            await self._add_to_inbox(await self._deliveries.hold_claimed(tasks, sent_s))

    def _next_claim(self) -> tuple[list[str], int]:
        """Return the queues to claim from, and how many tasks to ask for. A full feed claims only transient ones."""
        free_slots = self._free_slots()
        if free_slots > 0:
            return list(self._sources), min(free_slots, MAX_CLAIM)
        return [queue for queue, source in self._sources.items() if source.is_transient], MAX_CLAIM

    async def _claim(self, queues: list[str], limit: int) -> list[Task]:
        """Wait for tasks. Return an empty list if the wait times out or ``_changed`` is set first."""
        ranks = {queue: self._ranks[queue] for queue in queues}
        claiming = asyncio.ensure_future(self._claim_by_rank(ranks, limit))
        changed = asyncio.ensure_future(self._changed.wait())
        try:
            await asyncio.wait({claiming, changed}, return_when=asyncio.FIRST_COMPLETED)
            return claiming.result() if claiming.done() else []
        finally:
            changed.cancel()
            claiming.cancel()  # a cancelled claim releases any tasks that it still receives

    async def _claim_by_rank(self, ranks: dict[str, Rank], limit: int) -> list[Task]:
        """Claim from the queues of the lowest rank that give any task. If none does, wait for all."""
        queues = list(ranks)
        if len(set(ranks.values())) > 1:
            ready = [queue.name for queue in await self._client.queues(exact=queues) if queue.ready]
            for _, equal in groupby(sorted(ready, key=ranks.__getitem__), ranks.get):
                # A queue gives none if it is paused or limited, or if another worker was faster.
                if tasks := await self._claims.claim(queues, limit, ready=list(equal)):
                    return tasks
        tasks = await self._claims.claim(queues, limit)
        return sorted(tasks, key=lambda task: ranks.get(task.queue, ()))

    async def _add_to_inbox(self, tasks: dict[str, Task]) -> None:
        accepted = []
        for tag, task in tasks.items():
            source = self._sources.get(task.queue)
            if source is None:  # the consumer was cancelled during the claim
                self._deliveries.release(tag, was_started=False)
            elif message := self._accept(tag, task, source):
                accepted.append((tag, task.queue, source, message))
        # With ``no_ack``, the deletion comes first. Nobody else would get a message of a transient queue.
        await self._deliveries.wait_settled(
            [tag for tag, _, source, _ in accepted if not source.is_transient]
        )
        for tag, queue, source, message in accepted:
            if queue in self._sources:
                self.inbox.append((source.name, message))
            else:
                self.release(tag, was_started=False)
        if self.inbox:
            self._on_arrival()

    def _accept(self, tag: str, task: Task, source: Source) -> Message | None:
        """Return the message of a held task, or None if the value is not a message, or the message has expired."""
        try:
            message = message_of(task, tag)
            has_expired = is_expired(task, message)
        except Exception as error:  # noqa: BLE001 - any client can insert any value
            self._deliveries.dead_letter(tag, f"the value is not a kombu message: {error!r}")
            return None
        if has_expired:
            self._deliveries.finish(tag)
            return None
        if source.no_ack:
            self._deliveries.finish(tag)
        elif not source.is_transient:
            self._unacked.add(tag)
        return message
