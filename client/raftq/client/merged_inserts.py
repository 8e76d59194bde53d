"""Send the jobs that one event loop enqueues into one queue in order, and in shared requests.

A request costs the client and the node several times as much as one more insert in it. So while a request for a queue
is in flight, further calls wait in that queue's *line*, and then share the next request. A lone call is sent at once.

A shared request is retried only if it may have been applied. After any other failure, its calls go separately or in
smaller requests. So a call is refused only when it is alone, and a cancelled one is not sent again.

A call that waits for storage gives up its turn, because smaller jobs may fit.

A call that has waited for half of its timeout leaves the line, and is sent alone. So it does not fail because an
earlier one is stuck, and in an outage it gets an error of its own. ``client/raftq/DESIGN.md`` has the reasons.
"""

import asyncio
from collections import deque
from collections.abc import Coroutine
from contextvars import Context
from copy import copy
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeAlias

from raftq.client.async_client import MAX_PARTS, calls_of
from raftq.client.sync_client import Bridge
from raftq.errors import InternalError, OutcomeUnknown, RaftqError, TooLarge
from raftq.model.tasks import Receipt, Receipts
from raftq.system.real_clock import monotonic
from raftq.transport.api import ON_NO_SPACE, RETRIES_UNAPPLIED
from raftq.wire.documents import Insert
from raftq.wire.formats import encode
from raftq.wire.sizes import LARGE_BYTES

MAX_SHARED_BYTES: Final = LARGE_BYTES // 2  # so that a shared request is never an upload

_LineName: TypeAlias = tuple[Bridge, asyncio.AbstractEventLoop, str]
# The queues with a request in flight. A line is made when the first call has to wait. Only its loop uses an entry.
_lines: Final[dict[_LineName, "_Line | None"]] = {}


async def send_insert(bridge: Bridge, insert: Insert) -> Receipt:
    """Insert a task behind those that this loop is inserting into the same queue. Raises as ``Calls.change``."""
    name = bridge, asyncio.get_running_loop(), insert.queue
    if name in _lines:
        line = _lines[name] = _lines[name] or _Line(name)
        return await line.send(insert)
    _lines[name], has_turn = None, True

    def end_turn() -> None:
        nonlocal has_turn
        if has_turn:
            has_turn = False
            if followers := _lines[name]:
                followers.end_turn(None)
            else:
                del _lines[name]

    ON_NO_SPACE.set(partial(name[1].call_soon_threadsafe, end_turn))
    try:
        return (await bridge.acall(lambda client: calls_of(client).insert([insert]))).inserted[0]
    finally:
        ON_NO_SPACE.set(None)
        end_turn()


@dataclass(slots=True, eq=False)
class _Call:
    insert: Insert
    size_bytes: int
    began_s: float
    receipt: asyncio.Future[Receipt | None]  # None tells the caller to send its insert alone


class _Line:
    """The calls for one queue, from when the first has to wait until none is left."""

    def __init__(self, name: _LineName) -> None:
        self._name = name
        self._bridge, self._loop, _ = name
        self._patience_s = calls_of(self._bridge.client).timeout_s / 2
        self._waiting = deque[_Call]()
        # The calls whose turn it is. None stands for the lone call that was in flight first.
        self._sending: set[_Call | None] = {None}
        self._shared: asyncio.Task[Receipts] | None = None
        # For one request. It is 1 after a failure, and doubles with each success, which soon isolates a bad job.
        self._max_calls = MAX_PARTS
        self._timer: asyncio.TimerHandle | None = None

    async def send(self, insert: Insert) -> Receipt:
        """Wait for a turn, and return the receipt from a shared request or from the call's own."""
        call = _Call(insert, len(encode(insert)), monotonic(), self._loop.create_future())
        self._waiting.append(call)
        if self._timer is None:
            self._release_overdue()
        ON_NO_SPACE.set(partial(self._loop.call_soon_threadsafe, self.end_turn, call))
        try:
            receipt = await call.receipt or (await self._request([call])).inserted[0]
            self._max_calls += 1
            return receipt
        finally:
            ON_NO_SPACE.set(None)
            self.end_turn(call)

    def end_turn(self, call: _Call | None) -> None:
        """Note that a call is no longer in flight. After the last one, begin the next turn."""
        if call not in self._sending:
            return
        self._sending.remove(call)
        if not self._sending and not self._loop.is_closed():
            if self._shared is not None:
                self._shared.cancel()  # it has ended, unless all its callers were cancelled
            # Not at once, so that this caller's next call can take part.
            self._loop.call_soon(self._begin_turn, context=Context())

    def _begin_turn(self) -> None:
        calls, can_share = self._take_calls()
        self._sending, self._shared = set(calls), None
        if not calls:
            del _lines[self._name]
            self._release_overdue()  # stops the timer
        elif can_share and len(calls) > 1:
            RETRIES_UNAPPLIED.set(False)
            self._shared = self._loop.create_task(self._request(calls))
            self._shared.add_done_callback(partial(self._conclude, calls))
        else:
            for call in calls:
                call.receipt.set_result(None)

    def _take_calls(self) -> tuple[list[_Call], bool]:
        """Remove the calls of the next turn from the line. Return them, and whether one request can have them all.

        A node refuses a request that has a key twice. Such calls each get a request: all in one turn if the connection
        keeps their order, because a busy key would otherwise limit its queue to one job for each round trip.
        """
        calls: list[_Call] = []
        keys, size_bytes, can_share = set[str](), 0, True
        max_calls = min(self._max_calls, MAX_PARTS)
        while self._waiting and len(calls) < max_calls:
            call = self._waiting[0]
            if not call.receipt.cancelled():
                size_bytes += call.size_bytes
                if calls and size_bytes > MAX_SHARED_BYTES:
                    break
                if key := call.insert.key:
                    if key in keys and not self._bridge.keeps_order():
                        break
                    can_share = can_share and key not in keys
                    keys.add(key)
                calls.append(call)
            self._waiting.popleft()
        return calls, can_share

    def _request(self, calls: list[_Call]) -> Coroutine[Any, Any, Receipts]:
        inserts, spent_s = [call.insert for call in calls], monotonic() - calls[0].began_s
        return self._bridge.acall(lambda client: calls_of(client).insert(inserts, spent_s=spent_s))

    def _conclude(self, calls: list[_Call], shared: asyncio.Task[Receipts]) -> None:
        """Give the callers of a shared request its outcome. If it was not applied, have them sent again."""
        error = OutcomeUnknown() if shared.cancelled() else shared.exception()
        if error is None:
            for call, receipt in zip(calls, shared.result().inserted, strict=True):
                if not call.receipt.cancelled():
                    call.receipt.set_result(receipt)
            return
        calls = [call for call in calls if not call.receipt.cancelled()]
        if _may_be_applied(error):
            for call in calls:
                # A copy has its own traceback. An exception of another library may not allow one.
                own_error = copy(error) if isinstance(error, RaftqError) else error
                own_error.__cause__ = error.__cause__
                call.receipt.set_exception(own_error)
            return
        if _blames_a_job(error) and self._bridge.keeps_order():
            # All in this turn, or a steady share of bad jobs would limit the queue to one job for each round trip.
            for call in calls:
                call.receipt.set_result(None)
            return
        self._max_calls = 1
        self._waiting.extendleft(reversed(calls))
        for call in calls:
            self.end_turn(call)
        self._release_overdue()

    def _release_overdue(self) -> None:
        """Let the calls go alone that have waited too long, and set the timer for the next one."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        while self._waiting:
            if (left_s := self._waiting[0].began_s + self._patience_s - monotonic()) > 0:
                self._timer = self._loop.call_later(
                    left_s, self._release_overdue, context=Context()
                )
                return
            if not (receipt := self._waiting.popleft().receipt).cancelled():
                receipt.set_result(None)


def _blames_a_job(error: BaseException) -> bool:
    return isinstance(error, RaftqError) and not (error.retryable or isinstance(error, TooLarge))


def _may_be_applied(error: BaseException) -> bool:
    is_refusal = isinstance(error, RaftqError) and not getattr(error, "maybe_applied", False)
    return not is_refusal or isinstance(error, OutcomeUnknown | InternalError)
