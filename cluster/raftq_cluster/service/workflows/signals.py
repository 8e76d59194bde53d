"""Send a signal, and wait until the workflow has consumed or dropped it.

The signal is posted as usual, always with an id. The node then follows the workflow's journal with its own permissions,
so a token that may only send this signal can wait too. ``raftq.wire.journal.signals`` decides what the journal says.
"""

import asyncio
from functools import partial
from typing import Final

from msgspec import UNSET, MsgspecError, Raw, json
from msgspec.structs import replace

from raftq.wire import workflows as api
from raftq.wire.documents import Task, TaskRequest
from raftq.wire.formats import Format
from raftq.wire.journal.entries import MAX_CARRIED_IDS, Signal, decode_entry
from raftq.wire.journal.signals import SignalLog, received, settle
from raftq.wire.task_logs import LogPage, LogsRequest
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.protocol.long_replies import compute
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.workflows.actions import MAX_READ_BYTES, Call, Store, size_of
from raftq_cluster.service.workflows.rules import requeue_refusal

_MIN_POLL_MS: Final = 10  # a shorter wait only looks at the journal once
_DELETED: Final = "the workflow was deleted"
_UNREADABLE: Final = "the workflow's journal cannot be read"
_FORGOTTEN: Final = "the workflow has restarted, and no longer remembers the signal"
_OTHER_VALUE: Final = "an earlier signal with this name and id had another value"


async def send_and_wait(
    call: Call, client: ServiceApi, document: api.SignalWorkflowRequest, _: Format
) -> tuple[int, api.DeliveryReply]:
    """Run the verb ``signal_workflow`` with a ``wait_ms``. Once the signal is stored, any error is ``outcome_unknown``."""
    deadline_s = asyncio.get_running_loop().time() + document.wait_ms / 1_000
    signal_id = document.signal_id or document.idempotency_key or client.new_id()
    request = replace(document, signal_id=signal_id, wait_ms=0)
    _index, posted = await call(client, "signal_workflow", request)
    try:
        async with client.while_authorized():
            store = Store(call, client)
            state, reason = await _Watch(store, request, posted).outcome(deadline_s)
    except Refusal as refusal:
        detail = f"it is not known what became of the signal {signal_id!r}: {refusal.detail}"
        raise Refusal("outcome_unknown", detail) from refusal
    return store.index, api.DeliveryReply(
        id=posted.id,
        accepted=state != "dropped",
        reason=reason or UNSET,
        state=state,
        signal_id=signal_id,
    )


class _Watch:
    """Follows one signal. Even if it was not accepted, an earlier one with its id may have been consumed."""

    def __init__(
        self, store: Store, request: api.SignalWorkflowRequest, posted: api.DeliveryReply
    ) -> None:
        self._store, self._posted = store, posted
        self._event = Signal(request.name, Raw(json.encode(request.value)), request.signal_id)
        self._log = SignalLog(only=self._event)
        self._start = self._position = self._size_bytes = 0  # of the journal in ``_log``

    async def outcome(self, deadline_s: float) -> tuple[api.DeliveryState, str]:
        """Return the signal's state and its reason as soon as they are final, or at a time of the event loop."""
        loop = asyncio.get_running_loop()
        try:
            while True:
                # The task comes first: if it has ended, the journal that is read afterwards is complete.
                task = await self._store.ask("task", TaskRequest(id=self._posted.id))
                while not await self._read_page():
                    if self._size_bytes > MAX_READ_BYTES:
                        return self._unknown(_UNREADABLE)
                state, reason = self._state_in(task)
                wait_ms = round((deadline_s - loop.time()) * 1_000)
                if state != "unread" or wait_ms < _MIN_POLL_MS:
                    return state, reason
                if task.state == "failed":  # only an operator can change that
                    request = TaskRequest(id=task.id, newer_than=task.version, wait_ms=wait_ms)
                    await self._store.ask("task", request)
                else:
                    await self._read_page(wait_ms)
        except (MsgspecError, RecursionError):  # no worker has written this
            return self._unknown(_UNREADABLE)
        except Refusal as refusal:
            if refusal.code != "task_not_found":
                raise
            return self._unknown(_DELETED)

    def _unknown(self, reason: str) -> tuple[api.DeliveryState, str]:
        posted = self._posted
        return ("unknown", reason) if posted.accepted else ("dropped", posted.reason or "")

    def _state_in(self, task: Task) -> tuple[api.DeliveryState, str]:
        identity, log = self._event.identity(), self._log
        if log.digest and log.digest != self._event.digest():
            return "dropped", _OTHER_VALUE
        if identity in log.earlier:
            return log.earlier[identity]
        sent = received(self._event, at=0)
        if identity not in log.by_identity and not self._posted.accepted:
            return "dropped", self._posted.reason or ""
        signal = replace(log.by_identity.get(identity, sent))
        settle([signal], task.state or "", can_requeue=not requeue_refusal(task))
        may_be_forgotten = identity not in log.by_identity and log.carried_ids >= MAX_CARRIED_IDS
        if signal.state == "dropped" and may_be_forgotten:
            return "unknown", _FORGOTTEN
        return signal.state, signal.reason

    async def _read_page(self, wait_ms: int = 0) -> bool:
        """Read further entries, and return whether the journal has no more."""
        request = LogsRequest(id=self._posted.id, journal=self._position, wait_ms=wait_ms)
        page = (await self._store.ask("logs", request)).journal
        if page.start != self._start:  # it has restarted
            self._log, self._start, self._size_bytes = SignalLog(only=self._event), page.start, 0
        self._size_bytes += (size_bytes := size_of(page))
        await compute(self._store.client, size_bytes, partial(self._add, page))
        self._position = page.position + len(page.records)
        return bool(self._position >= page.end)

    def _add(self, page: LogPage) -> None:
        for record in page.records:
            self._log.add_entry(decode_entry(record.value or b""))
