"""Send a signal to a workflow, and wait until the workflow has consumed, dropped or answered it.

The signal is sent as usual, always with an id. The node then watches the workflow's journal for that id
(``raftq.wire.journal.signals`` interprets the journal). It reads with its own permissions, so the client needs only the
permission to send the signal. The client learns only what happened to its own signal.

All requests of a tenant that wait on the same workflow share one journal reader. Otherwise every request would read
every new entry, and a thousand requests would overload the node (``scripts/e2e workflow-kills``). A reader's position
is cached for the next reader, so the cost does not grow with the journal (``scripts/bench updates``).
"""

import asyncio
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec import UNSET, MsgspecError, Raw, UnsetType, json
from msgspec.structs import replace

from raftq.wire import workflows as api
from raftq.wire.documents import Document, Task, TaskRequest
from raftq.wire.journal.entries import MAX_CARRIED_IDS, Signal, decode_raw_entry
from raftq.wire.journal.forks import MAX_PREDECESSORS
from raftq.wire.journal.signals import SignalLog, received, settle
from raftq.wire.names import work_queue_of
from raftq.wire.task_logs import LogPage, LogRecord, LogsReply, LogsRequest
from raftq_cluster.apis.kinds import Call
from raftq_cluster.apis.workflows.actions import (
    MAX_READ_BYTES,
    Store,
    delivery_reply,
    refuse_if_fork_is_needed,
    signal_of,
    size_of,
)
from raftq_cluster.apis.workflows.rules import fork_of, requeue_refusal, successor_of
from raftq_cluster.core.outcomes import Modified
from raftq_cluster.core.request_header import UNLIMITED
from raftq_cluster.process_memory import wait_any
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.protocol.long_replies import compute
from raftq_cluster.service.protocol.responses import checked
from raftq_cluster.service.quotas.tenants import Quotas
from raftq_cluster.service.refusals import Refusal, refusal_of

# If less than this remains of a request's ``wait_ms``, the request reads the journal once, and does not wait.
_MIN_WAIT_S: Final = 0.01
_POLL_MS: Final = 20_000
# The progress of reading a journal (``_Reading``) is kept in a cache of limited size. The size of a cache entry is
# estimated as ``_READING_BYTES``, plus ``_SIGNAL_BYTES`` for each signal in the journal.
_READING_BYTES: Final = 4_000
_SIGNAL_BYTES: Final = 100
_DELETED: Final = "the workflow was deleted"
_PRUNED: Final = "the workflow has finished in a full store, which has dropped its journal"
_UNREADABLE: Final = "the workflow's journal cannot be read"
_FORGOTTEN: Final = "the workflow has restarted, and no longer remembers the signal"
_OTHER_VALUE: Final = "an earlier signal with this name and id had another value"
_INCOMPLETE: Final = "the workflow was forked, and the journal of its fork is incomplete"
_MAY_BE_IN_INBOX: Final = (
    "the workflow has failed, and an earlier copy of the signal may be in its inbox"
)


class _Delivery(NamedTuple):
    state: api.DeliveryState
    reason: str
    reply: Raw | None = None
    # If the workflow has dropped the signal and was forked, the id of the fork. The signal may have been passed on to
    # the fork, so the caller looks there next.
    successor: str = ""
    reply_meta: object = None


_NO_OUTCOME: Final = _Delivery("unknown", "")


async def send_and_wait(
    call: Call, client: ServiceApi, document: api.SignalWorkflowRequest
) -> tuple[int, api.DeliveryReply]:
    """Send a signal, and wait up to ``wait_ms`` for the workflow to handle it.

    Any error after the signal was stored is raised as ``outcome_unknown``.
    """
    deadline_s = asyncio.get_running_loop().time() + document.wait_ms / 1_000
    signal_id = document.signal_id or document.idempotency_key or client.new_id()
    request = replace(document, signal_id=signal_id, wait_ms=0)
    index, (outcome,) = await client.run([signal_of(client, request)])
    modified = checked(outcome, index, Modified)
    posted, queue = delivery_reply(index, modified), modified.posted[0].queue
    token = client.tenant.removeprefix(UNLIMITED)
    value = Raw(json.encode(request.value))
    event = Signal(request.name, value, signal_id, token, has_token=bool(token), meta=request.meta)
    try:
        async with client.while_authorized():
            index, delivery = await _wait(call, client, _Sender(event, posted), queue, deadline_s)
            for _ in range(MAX_PREDECESSORS):
                if not delivery.successor:
                    break
                elsewhere = replace(
                    posted, id=delivery.successor, accepted=False, reason=delivery.reason
                )
                index, delivery = await _wait(
                    call, client, _Sender(event, elsewhere), queue, deadline_s
                )
            state, reason, reply, _, reply_meta = delivery
            if reply is not None:
                posted.reply = reply
    except Refusal as refusal:
        detail = f"it is not known what became of the signal {signal_id!r}: {refusal.detail}"
        raise Refusal("outcome_unknown", detail) from refusal
    if state == "dropped":  # otherwise this is a retry, and the workflow has read the first copy
        refuse_if_fork_is_needed(index, modified.posted[0])
    return index, replace(
        posted,
        accepted=state not in ("dropped", "conflict"),
        reason=reason or UNSET,
        state=state,
        signal_id=signal_id,
        reply_meta=UNSET if reply_meta in (None, Raw(b"null")) else reply_meta,
    )


class _Sender:
    """One request that waits to learn what became of its signal.

    It checks the journal even if its signal was not accepted, because the workflow may have consumed an earlier signal
    with the same id.
    """

    def __init__(self, event: Signal, posted: api.DeliveryReply) -> None:
        self.posted = posted
        self.event = event
        self.outcome: _Delivery | Exception = _NO_OUTCOME
        self.has_outcome = asyncio.Event()
        self.settled = asyncio.get_running_loop().create_future()
        self._identity = self.event.identity()
        self._digest = self.event.digest()
        # The value of ``inbox.end`` when the workflow's inbox was first read after the signal was sent. If the signal
        # entered the inbox, it was stored before this position. So when ``inbox.start`` reaches this position, the
        # signal is no longer in the inbox.
        self._inbox_end: int | None = None

    def tell(self, outcome: _Delivery | Exception) -> None:
        if not self.settled.done():
            self.outcome = outcome
            self.has_outcome.set()
            if isinstance(outcome, Exception) or outcome.state not in ("unread", "pending"):
                self.settled.set_result(None)

    def leave(self) -> None:
        """Forget the outcome, and accept no other. An error would be in a reference cycle, through its traceback."""
        self.settled.cancel()
        self.outcome = _NO_OUTCOME

    def delivery_in(
        self, task: Task, log: SignalLog, inbox: LogPage, *, can_requeue: bool
    ) -> _Delivery:
        """Return the signal's delivery state, given the workflow's whole journal and its inbox."""
        if fork_of(task) is not None and not self.posted.accepted:
            return _Delivery("unknown", _INCOMPLETE)
        if task.pruned:
            return _Delivery("unknown", _PRUNED)
        first = self._first_copy_in(task, log, inbox, can_requeue=can_requeue)
        is_other = log.digests.get(self._identity, "") not in ("", self._digest)
        if first.state == "dropped":
            reason = f"{_OTHER_VALUE}, and was dropped too" if is_other else first.reason
            return _Delivery("dropped", reason, successor=successor_of(task))
        if is_other:
            is_unread = first.state in ("unread", "stalled")
            how = "is still unread" if is_unread else "the workflow has received"
            return _Delivery("conflict", f"{_OTHER_VALUE}, which {how} (state: {first.state})")
        return first

    def _first_copy_in(
        self, task: Task, log: SignalLog, inbox: LogPage, *, can_requeue: bool
    ) -> _Delivery:
        self._inbox_end = inbox.end if self._inbox_end is None else self._inbox_end
        found = log.by_identity.get(self._identity)
        has_left_inbox = inbox.start >= self._inbox_end
        if found is None and not self.posted.accepted:
            if can_requeue and not has_left_inbox:
                return _Delivery("unknown", _MAY_BE_IN_INBOX)
            return _Delivery("dropped", self.posted.reason or "")
        signal = replace(found or received(self.event, at=0))
        settle([signal], task.state or "", can_requeue=can_requeue)
        is_gone = found is None and (has_left_inbox or signal.state == "dropped")
        if is_gone and log.carried_ids >= MAX_CARRIED_IDS:
            return _Delivery("unknown", _FORGOTTEN)
        if signal.state == "unread" and can_requeue:
            return _Delivery("stalled", signal.reason)
        meta = log.reply_metas.get((signal.name, signal.id, signal.sender))
        return _Delivery(signal.state, signal.reason, signal.reply, reply_meta=meta)


async def _wait(
    call: Call, client: ServiceApi, sender: _Sender, queue: str, deadline_s: float
) -> tuple[int, _Delivery]:
    """Wait until a signal's delivery state is final, or until the event loop's time reaches ``deadline_s``.

    Return a log index and that state.
    """
    store = Store(call, client)
    quotas = client.quotas
    id_ = sender.posted.id
    key = client.tenant, work_queue_of(queue), id_
    if (refused := quotas.watches.acquire(client.tenant)) is not None:
        raise refusal_of(refused)
    watch: _Watch = quotas.journal_watches.get(key) or _Watch(
        store, queue, id_, quotas.read_journals.pop(key)
    )
    quotas.journal_watches[key] = watch
    watch.senders[sender] = None
    watch.has_new_senders.set()
    try:
        await sender.has_outcome.wait()
        if (left_s := deadline_s - asyncio.get_running_loop().time()) >= _MIN_WAIT_S:
            await wait_any([sender.settled], left_s)
        if isinstance(sender.outcome, Exception):
            raise sender.outcome
        return watch.store.index, sender.outcome
    finally:
        sender.leave()
        quotas.watches.release(client.tenant)
        del watch.senders[sender]
        if not watch.senders:
            quotas.journal_watches.pop(key).reader.cancel()
            # Break the reference cycle between the watch and its cancelled asyncio task, so that both are freed without
            # the garbage collector (see ``process_memory``).
            del watch.reader
            _remember(quotas, key, watch.reading)


class _Reading(NamedTuple):
    """The progress of reading a workflow's journal: the position reached, and the signals found so far."""

    log: SignalLog
    start: int  # the journal's first position, which changes when the workflow restarts
    position: int = 0
    size_bytes: int = 0
    last_hash: int = 0  # the hash of the entry before ``position``


def _remember(quotas: Quotas, key: tuple[str, str, str], reading: _Reading | None) -> None:
    """Cache the progress of reading a journal, so that the next request for this workflow can resume there.

    The details that were collected for the waiting requests, such as the workflow's replies, are not cached.
    """
    if reading is not None and reading.last_hash:
        reading.log.follow([])
        size_bytes = _READING_BYTES + _SIGNAL_BYTES * reading.log.count
        quotas.read_journals.put(key, reading, size_bytes)


def _tell_failure(senders: list[_Sender], error: Exception) -> None:
    """Tell the senders that their workflow could not be read."""
    is_deleted = isinstance(error, Refusal) and error.code == "task_not_found"
    is_forged = isinstance(error, MsgspecError | RecursionError | OverflowError)
    reason = _DELETED if is_deleted else _UNREADABLE
    for sender in senders:
        sender.tell(_Delivery("unknown", reason) if is_deleted or is_forged else error)


class _Watch:
    """Follows one workflow's journal, for all requests that wait for their signals to be handled.

    Normally only new entries are read. But a new request's signal may be in the part that was already read, for example
    when a client retries. In that case the journal is reread from the start.
    """

    def __init__(self, store: Store, queue: str, id_: str, reading: _Reading | None) -> None:
        self.store = store
        self._queue = queue
        self._id = id_
        self.senders: dict[_Sender, None] = {}
        self.has_new_senders = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self.reader = self._loop.create_task(self._run())
        self.reading = reading
        """What has been read so far.

        None while entries are being added, so that a failure or cancellation leaves no half-updated state.
        """
        self._is_inherited = reading is not None

    async def _ask(self, verb: str, document: Document) -> Any:
        """Send a read request about the workflow, and return the reply.

        Look first in the queues of the workflow's function, because a task in another shard can have the same id.
        """
        try:
            return await self.store.ask(verb, document, self._queue)
        except Refusal as refusal:
            if refusal.code != "task_not_found":
                raise
        # Look in all queues, because the workflow may be in a dead-letter queue with a custom name.
        return await self.store.ask(verb, document)

    async def _run(self) -> None:
        while await self.has_new_senders.wait():
            self.has_new_senders.clear()
            senders = list(self.senders)
            if self.reading and not self.reading.log.follow([sender.event for sender in senders]):
                self.reading = None
            try:
                await self._follow(senders)
            except Exception as error:  # noqa: BLE001 - the senders raise it
                _tell_failure(senders, error)

    async def _follow(self, senders: list[_Sender]) -> None:
        """Update the senders' delivery states after each change of the workflow.

        Return when all these states are final, or when new senders have arrived.
        """
        # This node has applied the signals, so it can read its own state, and save round trips to the leader. With
        # shards, a read may reach another node than the signal did, and that node may lag behind.
        is_local = self.store.client.shards is None
        request = TaskRequest(id=self._id, consistency="stale" if is_local else "linearizable")
        while True:
            # Read the task before the journal. If the task has ended, the journal is then certain to be complete.
            task = await self._ask("task", request)
            reading, inbox = await self._read_to_end(senders, task.version if is_local else UNSET)
            can_requeue = task.state == "failed" and not requeue_refusal(task)
            for sender in senders:
                sender.tell(sender.delivery_in(task, reading.log, inbox, can_requeue=can_requeue))
            senders = [
                sender for sender in senders if sender in self.senders and not sender.settled.done()
            ]
            if senders:
                await self._until_change(reading.position, senders)
            if not senders or self.has_new_senders.is_set():
                return

    async def _until_change(self, position: int, senders: list[_Sender]) -> None:
        # The poll must stay linearizable, because it is the only read that notices if this node is cut off.
        request = LogsRequest(id=self._id, journal=position, wait_ms=_POLL_MS)
        poll = self._loop.create_task(self._ask("logs", request))
        waits = [poll, self._loop.create_task(self.has_new_senders.wait())]
        try:
            await wait_any(waits)
        finally:
            for wait in waits:
                wait.cancel()
            # Retrieve the poll's exception even if this coroutine is cancelled, so that asyncio does not log it.
            error = poll.exception() if poll.done() else None
        if isinstance(error, Refusal) and error.code == "too_busy":
            # The poll was refused because the waiting senders have used up the tenant's quota of waiting requests. Fail
            # the newest sender, so that the next poll fits into the quota.
            senders[-1].tell(error)
        elif isinstance(error, Exception):
            _tell_failure(senders, error)  # raising it here would put it in a cycle with ``poll``

    async def _read_to_end(
        self, senders: list[_Sender], version: int | UnsetType
    ) -> tuple[_Reading, LogPage]:
        """Read the new entries of the workflow's journal, without the leader if this node has the task's ``version``.

        Return the new ``self.reading``, and a page that has the start and end positions of the workflow's inbox.
        """
        while True:
            reading = self.reading
            # When resuming from a cached position, reread the last known entry and compare its hash. If the hash
            # differs, start over: an import, or a new workflow with the same id, has replaced the journal.
            overlap = int(self._is_inherited and reading is not None)
            position = reading.position - overlap if reading else 0
            request = LogsRequest(id=self._id, journal=position, version=version)
            logs: LogsReply = await self._ask("logs", request)
            page = logs.journal
            self.reading = None
            self._is_inherited = False
            if reading and overlap and _hash_of(page.records[:1]) != reading.last_hash:
                continue
            # Start from the beginning of the journal if nothing was read yet, or if the workflow has restarted. A
            # restart shows as a changed ``page.start``.
            if reading is None or page.start != reading.start:
                if page.position != page.start:
                    continue
                reading = _Reading(SignalLog(only=[sender.event for sender in senders]), page.start)
                overlap = 0
            new = replace(page, records=page.records[overlap:])
            size_bytes = size_of(new)
            await compute(self.store.client, size_bytes, partial(_add, reading.log, new))
            reading = self.reading = reading._replace(
                position=page.position + len(page.records),
                size_bytes=reading.size_bytes + size_bytes,
                last_hash=_hash_of(page.records[-1:]) or reading.last_hash,
            )
            if reading.position >= page.end:
                return reading, logs.inbox
            if reading.size_bytes > MAX_READ_BYTES:
                raise OverflowError


def _add(log: SignalLog, page: LogPage) -> None:
    for record in page.records:
        log.add_entry(decode_raw_entry(record.value or b""))


def _hash_of(records: list[LogRecord]) -> int:
    return sum(hash(bytes(record.value or b"")) for record in records)
