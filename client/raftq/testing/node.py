"""An in-memory node: the service and the state machine of real nodes, without disk and servers.

``raftq.testing`` is the only part of the client that imports the node's code. It works without the packages that only
servers need.

The node has no thread of its own. Its :class:`NodeLoop` runs only while a caller holds the lock. A call that has to
wait, such as a claim, sleeps in the caller's event loop until the node's next timer is due, and then runs the node's
loop again. Another call wakes it earlier, if that call has finished the waiting one or has set an earlier timer.
"""

import asyncio
import threading
from collections.abc import Coroutine
from contextlib import suppress
from itertools import count
from typing import Any, NamedTuple, TypeVar

from raftq.errors import error_of
from raftq.testing.node_loop import NodeLoop, NodeTask
from raftq.transport.clock import Clock
from raftq.wire.documents import Document
from raftq.wire.formats import MalformedError, decode, encode
from raftq.wire.raw_values import with_raw_values
from raftq_cluster.apis.kinds import Result
from raftq_cluster.apis.verbs import VERBS
from raftq_cluster.apis.verbs import call as call_verb
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.core.operations import Tick
from raftq_cluster.service import queue_gc
from raftq_cluster.service.refusals import Refusal, refusal_of_document
from raftq_cluster.service.service import Service
from raftq_cluster.service.topics.relay import Relay
from raftq_cluster.service.topics.topic_store import TopicStore

T = TypeVar("T")


class _SleepingCall(NamedTuple):
    task: NodeTask[Any]
    until_s: float


class Node:
    """An in-memory node. Any number of threads and event loops can call it."""

    def __init__(self, clock: Clock, seed: int) -> None:
        self._clock = clock
        # Guards all other fields. Reentrant, because the garbage collector can finalize a waiting call while this
        # thread holds the lock, and the call's cleanup takes the lock again.
        self._lock = threading.RLock()
        self._loop = NodeLoop()
        self._backend = MemoryBackend(clock.time_ms, "memory", seed)
        ids = count(1)
        self._service = Service(self._backend, ids=lambda: f"memory.{next(ids)}")
        self._service.register_callbacks()
        self._scheduler = self._service.scheduler
        relay = Relay(TopicStore(self._backend, self._service), self._service.shared.waiters)
        # These have no timer while no topic has a message.
        self._relay = [NodeTask(self._loop, loop.run()) for loop in (relay, relay.lanes)]
        self._loop.run(clock.monotonic())
        self._swept_s = clock.monotonic()
        self._waiting: dict[asyncio.Future[None], _SleepingCall] = {}  # by the future that wakes it

    async def call(self, verb: str, document: Document) -> Result:
        """Run a request, waiting if it asks for that. Return the log index and the reply.

        Raises:
            RaftqError: the node refused the request.
        """
        try:
            # Validate and copy the document, as a server does when it parses a request.
            checked = decode(encode(document), with_raw_values(type(document)))
            return await self._run(call_verb(self._service, VERBS[verb], checked))
        except MalformedError as error:
            raise error_of(refusal_of_document(error).problem()) from error
        except Refusal as refusal:
            raise error_of(refusal.problem()) from None

    def next_arrival_ms(self) -> int | None:
        """Return when the next task becomes ready or a lease expires, in ms since the epoch, or None if never."""
        with self._lock:
            due_ms = self._backend.next_due_ms()
            if due_ms is not None and due_ms <= self._clock.time_ms():  # no claim waits for it
                self._loop.call_soon(self._service.run, [Tick()])
                self._run_until_idle()
            return self._backend.next_due_ms()

    def is_busy(self, queue: str) -> bool:
        """Return whether a queue has a task that is claimed, or that its limits let a claim take now."""
        with self._lock:
            return self._backend.is_busy(queue)

    async def _run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the node's event loop."""
        with self._lock:
            self._sweep_if_due()
            self._run_schedules()
            task = NodeTask(self._loop, coroutine)
            self._run_until_idle()
        try:
            while not task.done():
                await self._wait(task)
        except BaseException:
            with self._lock:
                task.cancel()
                self._run_until_idle()
            raise
        return task.result()

    def _run_until_idle(self) -> None:
        """Run the node's loop until it is idle. Wake the callers that are done, or would sleep past the next timer."""
        self._loop.run(self._clock.monotonic())
        next_s = self._loop.next_timer_s()
        for wakeup, (task, until_s) in list(self._waiting.items()):
            if task.done() or next_s < until_s:
                with suppress(RuntimeError):  # that caller's event loop is closed
                    wakeup.get_loop().call_soon_threadsafe(_wake, wakeup)

    def _run_schedules(self) -> None:
        """Enqueue the due runs. A polling timer, as in real nodes, would stop the test's clock ten times a second."""
        sweep = NodeTask(self._loop, self._scheduler.sweep())
        self._run_until_idle()
        if sweep.done():  # otherwise this is a nested call
            sweep.result()

    def _sweep_if_due(self) -> None:
        """Sweep the queues with ``gc=`` in their names if that is due. Real nodes do this in the background."""
        now_s = self._clock.monotonic()
        if now_s - self._swept_s >= queue_gc.INTERVAL_S:
            self._swept_s = now_s
            NodeTask(self._loop, self._service.collector.sweep())  # creating it starts it
            self._run_until_idle()

    async def _wait(self, task: NodeTask[Any]) -> None:
        """Wait until the call is done or the node's next timer is due."""
        with self._lock:
            if task.done():
                return
            until_s = self._loop.next_timer_s()
            wakeup = asyncio.get_running_loop().create_future()
            self._waiting[wakeup] = _SleepingCall(task, until_s)
        sleeping = asyncio.ensure_future(self._clock.sleep_until(until_s))
        try:
            await asyncio.wait({wakeup, sleeping}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            sleeping.cancel()
            with self._lock:
                del self._waiting[wakeup]
                self._run_schedules()


def _wake(wakeup: asyncio.Future[None]) -> None:
    if not wakeup.done():
        wakeup.set_result(None)
