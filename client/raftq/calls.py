"""The layer between the methods of a client and its transport.

It adds idempotency keys to requests, splits long waits into several requests, cleans up after cancelled claims, and
checks that the client is used in one process and one event loop. Retries are left to the transport.

The verb ``forget`` has two uses here. It deletes keys that are no longer needed (see ``idempotency_keys``), and it ends
a waiting claim that has the key.

A call of a synchronous client begins in the caller's thread, without an event loop. ``await enter_loop()`` moves the
call into the client's loop, which it needs to create an asyncio task (see ``event_loop``).
"""

import asyncio
import os
import threading
import weakref
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeVar

from msgspec.structs import astuple

from raftq.clock import Clock
from raftq.errors import MisuseError, OutcomeUnknown, RaftqError
from raftq.event_loop import enter_loop, running_loop
from raftq.idempotency_keys import AnsweredKeys
from raftq.identity import key_source
from raftq.tasks import ClaimedTasks, IndexedReply, Task
from raftq.transport.api import CallResult, Transport
from raftq.wire import documents
from raftq.wire.docs import ClaimDocsRequest
from raftq.wire.events import EventsRequest
from raftq.wire.queue_settings import ConfigureRequest

R = TypeVar("R")

# The longest wait in one request. Longer waits are split, so that the client notices a lost node within this time.
REQUEST_WAIT_MS_MAX: Final = 20_000
# How long close() waits for the tasks of cancelled claims to be released. After that, their leases simply expire.
CLOSE_S: Final = 2.0

_instances: "weakref.WeakSet[Calls]" = weakref.WeakSet()  # a forked child disowns them all


class Calls:
    """Sends the documents of one client, in one event loop of one process.

    Args:
        transport: carries the calls.
        timeout_s: how long one call may take with all its retries, not counting the time that it waits for a task.
        release_tasks: releases tasks that were claimed for a caller that no longer waits.
        clock: measures waits for tasks.
    """

    def __init__(
        self,
        transport: Transport,
        timeout_s: float,
        release_tasks: Callable[[list[Task]], Awaitable[object]],
        clock: Clock,
    ) -> None:
        self._transport = transport
        self._timeout_s = timeout_s
        self._release_tasks = release_tasks
        self._clock = clock
        self.last_index = 0  # the highest log index in any answer
        self._index_lock = threading.RLock()  # reentrant: a signal handler can make a call, too
        self.new_key = key_source()
        self._answered_keys = AnsweredKeys(self._forget)
        self._withdrawing: set[asyncio.Task[None]] = set()  # one for each cancelled claim
        self._loop: asyncio.AbstractEventLoop | None = None  # set by the first call in a loop
        self._misuse_reason = ""  # why the client can no longer be used; "" while it can
        _instances.add(self)

    async def ask(
        self,
        verb: str,
        document: documents.Document,
        reply_type: type[R],
        wait_s: float = 0.0,
    ) -> CallResult[R]:
        """Send a request that needs no idempotency key, or already has one.

        Raises:
            MisuseError: the client is closed, or belongs to another process or event loop.
            RaftqError: the call failed.
        """
        self.check_use()
        if wait_s:  # wait in the event loop, so that close() in another thread can end the call
            await enter_loop()
        if self._answered_keys.needs_flush():
            await enter_loop()
            self._answered_keys.flush()
        answer = await self._transport.call(
            verb, document, reply_type, timeout_s=self._timeout_s, wait_s=wait_s
        )
        with self._index_lock:
            self.last_index = max(self.last_index, answer.log_index)
        if isinstance(answer.reply, IndexedReply):
            answer.reply.index = answer.log_index
        return answer

    async def reply(
        self, verb: str, document: documents.Document, reply_type: type[R], wait_s: float = 0.0
    ) -> R:
        """Like :meth:`ask`, but return only the reply document."""
        return (await self.ask(verb, document, reply_type, wait_s)).reply

    async def wait(
        self,
        verb: str,
        document: documents.TaskRequest | EventsRequest,
        reply_type: type[R],
        wait_ms: int,
        is_wanted: Callable[[R], bool],
    ) -> R:
        """Long-poll until ``is_wanted`` accepts a reply or ``wait_ms`` has passed. Return the last reply."""
        deadline = self._clock.monotonic() + wait_ms / 1_000
        while True:
            document.wait_ms = min(wait_ms, REQUEST_WAIT_MS_MAX)
            reply = await self.reply(verb, document, reply_type, document.wait_ms / 1_000)
            wait_ms = max(0, round((deadline - self._clock.monotonic()) * 1_000))
            if is_wanted(reply) or not wait_ms:
                return reply

    async def change(
        self,
        verb: str,
        document: documents.ModifyRequest
        | documents.RenewRequest
        | ConfigureRequest
        | ClaimDocsRequest,
        reply_type: type[R],
        idempotency_key: str,
        matches_request: Callable[[R], bool] = lambda _reply: True,
    ) -> R:
        """Send a request that changes state, with ``idempotency_key`` or, if that is empty, a new key.

        Raises:
            OutcomeUnknown: the transport raised it, or ``matches_request`` rejects the reply.
        """
        document.idempotency_key = key = idempotency_key or self.new_key()
        answer = await self.ask(verb, document, reply_type)
        if not matches_request(answer.reply):
            reason = "it is not known whether the call was done: the answer does not match it"
            raise OutcomeUnknown(reason, idempotency_key=key)
        # Let the cluster forget the key only if no copy can arrive: the caller cannot repeat it, and it was sent once.
        if not idempotency_key and answer.is_first_try:
            self._answered_keys.add(key, _count_rows(answer.reply))
        return answer.reply

    async def claim(self, request: documents.ClaimRequest, idempotency_key: str) -> list[Task]:
        """Claim tasks, with ``idempotency_key`` or a new key. A long wait is split into several requests.

        The requests share one key, until a reply says ``gone``. That happens if an attempt has claimed tasks, its reply
        was lost, and the client no longer holds these tasks when it retries. Such a key can claim nothing more. So the
        wait continues with a new key or, if the caller chose the key, ends with an empty list.
        """
        request.idempotency_key = idempotency_key or self.new_key()
        can_forget_key = not idempotency_key  # by the same rule as in ``change``
        deadline = self._clock.monotonic() + request.wait_ms / 1_000
        remaining_ms = request.wait_ms
        while True:
            request.wait_ms = min(remaining_ms, REQUEST_WAIT_MS_MAX)
            send = self._wait_and_claim if remaining_ms else self._claim
            answer = await send(request)
            can_forget_key = can_forget_key and answer.is_first_try
            remaining_ms = max(0, round((deadline - self._clock.monotonic()) * 1_000))
            tasks = answer.reply.tasks
            if tasks and can_forget_key:  # the cluster stores no key for an empty claim
                self._answered_keys.add(request.idempotency_key, len(tasks))
            if tasks or not remaining_ms:
                return tasks
            if answer.reply.gone:
                if idempotency_key:
                    return []
                request.idempotency_key = self.new_key()
                can_forget_key = True

    async def close(self) -> None:
        """Release the tasks of cancelled claims, then close the transport. Calls in flight fail. Idempotent."""
        withdrawing = list(self._withdrawing)
        if withdrawing:
            await asyncio.wait(withdrawing, timeout=CLOSE_S)
        self._misuse_reason = self._misuse_reason or "the client is closed"
        await self._answered_keys.close()
        for task in withdrawing:
            task.cancel()
        await asyncio.gather(*withdrawing, return_exceptions=True)
        await self._transport.close()

    def check_use(self) -> None:
        """Check that the client can be used here. The first call binds the client to its event loop.

        Raises:
            MisuseError: the client is closed, or belongs to another process or event loop.
        """
        if self._misuse_reason:
            raise MisuseError(self._misuse_reason)
        loop = running_loop()
        if loop is not None and loop is not self._loop:
            if self._loop is not None:
                raise MisuseError("the client belongs to another event loop")
            self._loop = loop

    def disown(self, reason: str) -> None:
        """Make all further calls raise MisuseError with the message ``reason``. Used in the child after a fork."""
        self._misuse_reason = reason

    async def _claim(self, request: documents.ClaimRequest) -> CallResult[ClaimedTasks]:
        return await self.ask("claim", request, ClaimedTasks, request.wait_ms / 1_000)

    async def _wait_and_claim(self, request: documents.ClaimRequest) -> CallResult[ClaimedTasks]:
        """Send a claim that waits for tasks. If the caller is cancelled, withdraw the claim in the background."""
        await enter_loop()
        claiming = asyncio.create_task(self._claim(request))
        try:
            return await asyncio.shield(claiming)
        except asyncio.CancelledError:
            if claiming.cancelling():
                # The event loop shuts down and has cancelled all its tasks. Closing the connection ends the claim.
                raise
            withdrawing = asyncio.create_task(self._withdraw(claiming, request.idempotency_key))
            self._withdrawing.add(withdrawing)
            withdrawing.add_done_callback(self._withdrawing.discard)
            raise

    async def _withdraw(
        self, claiming: asyncio.Task[CallResult[ClaimedTasks]], idempotency_key: str
    ) -> None:
        """End a waiting claim whose caller was cancelled, and release any tasks that it has claimed anyway."""
        try:
            await self._forget([idempotency_key])
            if tasks := (await claiming).reply.tasks:
                await self._release_tasks(tasks)
        except (RaftqError, RuntimeError):  # RuntimeError: the program is exiting
            return  # the leases will expire
        finally:
            claiming.cancel()

    async def _forget(self, keys: list[str]) -> None:
        await self.ask("forget", documents.ForgetRequest(keys=keys), documents.ForgetReply)


def _count_rows(reply: Any) -> int:
    """Count the items in the lists of an answer, as a measure of the memory that the cluster needs to keep it."""
    return sum([len(rows) for rows in astuple(reply) if isinstance(rows, list)])


def _after_fork_in_child() -> None:
    for calls in list(_instances):
        calls.disown("the client belongs to the process that this one was forked from")


os.register_at_fork(after_in_child=_after_fork_in_child)
