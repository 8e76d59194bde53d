"""Start, signal, cancel, fork and read workflows for clients that know nothing of how they are stored.

``raftq.wire.workflows`` defines the stored form. Each verb checks the client's permission on the workflow function, and
then works on its queues and docs with the node's own. So a client that may send a signal needs no access to a mailbox.
The work consists of other verbs, which makes it the same on each backend and through shards.
"""

from collections.abc import Awaitable, Callable, Sequence
from hashlib import blake2b
from typing import Any, Final, TypeAlias

from msgspec import UNSET, MsgspecError, Raw, json
from msgspec.structs import replace

from raftq.wire import documents as wire
from raftq.wire import forks, workflows
from raftq.wire import workflow_api as api
from raftq.wire.command_line import command_line
from raftq.wire.diagnosis import WorkersRequest
from raftq.wire.docs import DocsRequest, NamespacesRequest
from raftq.wire.formats import Format, MalformedError, check_nesting
from raftq_cluster.core import permissions
from raftq_cluster.core.handlers.authorization import forbidden
from raftq_cluster.core.operations import UNLIMITED, Operation
from raftq_cluster.core.outcomes import Outcome
from raftq_cluster.core.patterns import DEAD_LETTER_SUFFIX, FINISHED_SUFFIX, companion_queue
from raftq_cluster.core.tables.idempotency import WINDOW_MS
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.names import check_queue
from raftq_cluster.service.protocol import requests, responses
from raftq_cluster.service.protocol.workflows import (
    add_timeline,
    for_msgpack,
    fork_of,
    fork_start,
    fork_step,
    function_of,
    has_ended,
    header_of,
    mail_request,
    new_mailbox,
    refuse_fork_of_child,
    succession,
    successor_of,
    sweeper,
    waits_of,
    workflow_document,
)
from raftq_cluster.service.refusals import Refusal, over_limit, refusal_of

Call: TypeAlias = Callable[[ServiceApi, str, wire.Document], Awaitable[tuple[int, Any]]]
"""Executes the verb with this name, with values in JSON."""
_Mail: TypeAlias = workflows.Signal | workflows.Cancel

MAX_TRIES: Final = 20  # of a delivery to a workflow that keeps changing
MAX_PAGES: Final = 20  # of tasks that one list request examines
MAX_NAMESPACES: Final = 100_000  # in which a list looks for workflow functions
_MAX_PREFIXES: Final = 100  # in one listing of namespaces
_FORK_ENTRIES: Final = 8  # in one modification; each has at most 1 MiB
_ID_BYTES: Final = 10
# The cluster deletes these tasks when they are due, and listings omit their queue.
_RECEIPTS_SUFFIX: Final = "/gc=0" + workflows.CHORES_SUFFIX
_SCAN_TASKS: Final = 500  # in one page, when a filter drops most of them
_SUFFIXES: Final = ("", DEAD_LETTER_SUFFIX, FINISHED_SUFFIX)  # the queues of a function
_QUEUE_OF_STATE: Final = {"failed": (1, 2), "finished": (2,), "cancelled": (2,), "": (0, 1, 2)}


class _Store:
    """The tasks and docs of workflows, with the node's permissions and the client's quotas."""

    def __init__(self, call: Call, client: ServiceApi) -> None:
        self._call = call
        self.client = client
        self._service = client.with_permissions(
            permissions.ALL & ~permissions.ADMIN, permissions.EVERYWHERE
        )
        self.index = client.status().index

    async def ask(self, verb: str, document: wire.Document) -> Any:
        self.index, reply = await self._call(self._service, verb, document)
        return reply

    async def require(self, permission: int, function: str, signal: str = "") -> None:
        if not await self.allows(permission, function, signal):
            name = f"{function}:{signal}" if signal else function
            raise refusal_of(forbidden(permission, name))

    async def allows(self, permission: int, function: str, signal: str = "") -> bool:
        if not signal:
            return await self.client.allows(permission, function)
        if await self.client.allows(permissions.SIGNAL | permissions.CHANGE, function):
            return True
        return await self.client.allows(permissions.SIGNAL, f"{function}:{signal}")

    async def find(
        self, selection: api.WorkflowSelection, permission: int, signal: str = ""
    ) -> wire.Task | None:
        """Return the task of a workflow. Without the permission, an id alone finds nothing."""
        function = selection.workflow
        if bool(selection.id) == bool(selection.key) or (selection.key and not function):
            raise Refusal("invalid", "give either id, or workflow and key", field="id")
        if function:
            _check_function(function)
            await self.require(permission, function, signal)
        if selection.key:
            tasks = (
                await self.ask("tasks", wire.TasksRequest(queue=function, key=selection.key))
            ).tasks
        else:
            tasks = await self.by_id(selection.id)
        for task in tasks:
            own = function_of(task.queue)
            is_selected = (
                own == function if function else await self.allows(permission, own, signal)
            )
            if is_selected and await self._is_workflow(task):
                found: wire.Task = task
                return found
        return None

    async def by_id(self, id_: str) -> list[wire.Task]:
        try:  # unlike a listing by ids, this verb needs only the task's shard
            return [await self.ask("task", wire.TaskRequest(id=id_))]
        except Refusal as refusal:
            if refusal.code != "task_not_found":
                raise
            return []

    async def receipts(self, receipt: wire.Insert) -> list[wire.Task]:
        """Return the task that this insert has made in an earlier request, if there is one."""
        request = wire.TasksRequest(queue=receipt.queue, key=receipt.key)
        return list((await self.ask("tasks", request)).tasks)

    async def _is_workflow(self, task: wire.Task) -> bool:
        """Tell a workflow from a job, which mail would wake too early. Plain inserts have no mark in their header."""
        function = function_of(task.queue)
        if len(function.encode()) > api.MAX_WORKFLOW_BYTES:
            return False
        return (
            workflows.IS_WORKFLOW in header_of(task)
            or await self.has_run(function)
            or bool(await self.waits(function, [task]))
        )

    async def has_run(self, function: str) -> bool:
        """Return whether a function has journals, or a worker that runs it as a workflow."""
        journals = NamespacesRequest(exact=[workflows.journal_namespace(function)])
        if (await self.ask("namespaces", journals)).namespaces:
            return True
        workers = (await self.ask("workers", WorkersRequest())).workers
        return any(function in worker.workflows and not worker.ended_at for worker in workers)

    async def waits(self, function: str, tasks: Sequence[wire.Task]) -> dict[str, wire.Doc]:
        """Return the first doc of each task's mailbox, if it has one, by the id of the task."""
        ids = {workflows.uid_of(task.id, task.created): task.id for task in tasks}
        request = DocsRequest(
            namespace=workflows.mail_namespace(function), id=list(ids), limit=len(ids)
        )
        docs = (await self.ask("docs", request)).docs if ids else []
        return {ids[doc.id]: doc for doc in docs}

    async def journal(self, task: wire.Task) -> tuple[list[workflows.Entry], bool]:
        """Return the entries of a workflow's journal, and whether these are all."""
        namespace = workflows.journal_namespace(function_of(task.queue))
        run = workflows.run_of(workflows.uid_of(task.id, task.created), header_of(task))
        entries: list[workflows.Entry] = []
        size_bytes = 0
        while size_bytes <= self.client.limits.max_listing_bytes:
            key, limit = workflows.journal_key(run, len(entries)), workflows.ENTRIES_PER_SET
            page = await self.ask("docs", DocsRequest(namespace=namespace, key=key, limit=limit))
            try:
                entries += [workflows.decode_entry(doc.value or b"") for doc in page.docs]
            except (MsgspecError, RecursionError):  # no worker has written this
                break
            if len(page.docs) < limit:
                return entries, True
            size_bytes += sum(len(doc.value) for doc in page.docs)
            await self.client.wait_for_slot()
        return entries, False


def _not_found(selection: api.WorkflowSelection) -> Refusal:
    which = selection.id or f"{selection.workflow} with the key {selection.key!r}"
    return Refusal("task_not_found", f"there is no workflow {which}")


def _check_function(name: str) -> None:
    check_queue(name, "workflow")
    if len(name.encode()) > api.MAX_WORKFLOW_BYTES or function_of(name) != name:
        raise Refusal("invalid", f"{name} cannot be a workflow function", field="workflow")


def _payload(value: object, field: str) -> Raw:
    try:
        text = json.encode(value)
        check_nesting(text, workflows.MAX_PAYLOAD_NESTING)
    except MalformedError as error:
        raise Refusal("invalid", str(error), field=field) from None
    except (TypeError, RecursionError):  # MessagePack has more types
        raise Refusal("invalid", f"{field} cannot be stored as JSON", field=field) from None
    if len(text) > workflows.MAX_PAYLOAD_BYTES:
        what = f"{field} has {len(text)} bytes as JSON"
        raise over_limit("too_large", what, "max_payload_bytes", workflows.MAX_PAYLOAD_BYTES, field)
    return Raw(text)


# --- start ----------------------------------------------------------------------------------------


def start_of(service: ServiceApi, document: api.StartWorkflowRequest, _: Format) -> Operation:
    """Build the insert that starts a workflow. Raises ``Refusal`` with ``invalid`` or ``too_large``."""
    _check_function(document.workflow)
    if "#" in document.arguments:
        raise Refusal("invalid", "# is not the name of an argument", field="arguments")
    insert = wire.Insert(
        queue=document.workflow,
        value=_payload({**document.arguments, "#": {workflows.IS_WORKFLOW: True}}, "arguments"),
        key=document.key,
        if_key_exists="keep",
        delay_ms=document.delay_ms,
        priority=document.priority,
        group=document.group,
    )
    modify = wire.ModifyRequest(inserts=[insert], idempotency_key=document.idempotency_key)
    try:
        return requests.modify_of(service, modify, "json")
    except Refusal as refusal:
        refusal.field = refusal.field.removeprefix("inserts[0].")
        raise


def render_start(index: int, outcome: Outcome, fmt: Format) -> api.StartWorkflowReply:
    """Return the reply to a start. Raises ``Refusal`` if the outcome is not a success."""
    (task,) = responses.render_modify(index, outcome, fmt).inserted
    return api.StartWorkflowReply(id=task.id, duplicate=task.duplicate is True)


# --- signal and cancel ----------------------------------------------------------------------------


async def signal(
    call: Call, client: ServiceApi, document: api.SignalWorkflowRequest, _: Format
) -> tuple[int, api.DeliveryReply]:
    """Deliver a signal. A retry is a second signal with the same id, which the workflow ignores."""
    event = workflows.Signal(
        document.name,
        _payload(document.value, "value"),
        document.signal_id or document.idempotency_key,
        _sender_of(client, document.claimant),
    )
    store = _Store(call, client)
    reply = await _deliver(store, document, permissions.SIGNAL, event)
    return store.index, reply


async def cancel(
    call: Call, client: ServiceApi, document: api.CancelWorkflowRequest, _: Format
) -> tuple[int, api.DeliveryReply]:
    """Deliver a request to cancel a workflow."""
    event = workflows.Cancel(_sender_of(client, document.claimant), document.idempotency_key)
    store = _Store(call, client)
    reply = await _deliver(store, document, permissions.CHANGE, event)
    return store.index, reply


def _sender_of(client: ServiceApi, claimant: str) -> str:
    return client.tenant.removeprefix(UNLIMITED) or claimant


async def _deliver(
    store: _Store, selection: api.WorkflowSelection, permission: int, event: _Mail
) -> api.DeliveryReply:
    """Put an event into a workflow's mailbox, unless an earlier copy has gone to another use of its key."""
    name = event.name if isinstance(event, workflows.Signal) else ""
    receipt = _receipt_of(store.client, selection, event) if selection.key and event.id else None
    for _ in range(MAX_TRIES):
        task = await store.find(selection, permission, name)
        if receipt is not None and (earlier := await store.receipts(receipt)):
            return api.DeliveryReply(id=earlier[0].group or "", accepted=True)
        if task is None:
            raise _not_found(selection)
        if has_ended(task):
            return api.DeliveryReply(id=task.id, accepted=await _has_received(store, task, event))
        mailbox = (await store.waits(function_of(task.queue), [task])).get(task.id)
        modification = mail_request(task, mailbox, event)
        if receipt is not None:
            modification.inserts = [*modification.inserts, replace(receipt, group=task.id)]
        try:
            await store.ask("modify", modification)
        except Refusal as refusal:
            if refusal.code != "dependency":
                raise
        else:
            return api.DeliveryReply(id=task.id, accepted=True)
    raise Refusal("unavailable", f"the workflow has changed during each of {MAX_TRIES} tries")


def _receipt_of(client: ServiceApi, selection: api.WorkflowSelection, event: _Mail) -> wire.Insert:
    """Return the task that records, for as long as an idempotency key lasts, that mail for a key has been delivered.

    Its group is to be the id of the recipient. The idempotency table cannot do this, because it would refuse a retry
    that names another task.
    """
    identity = event.identity() if isinstance(event, workflows.Signal) else f"cancel {event.id}"
    names = [selection.workflow, selection.key, client.tenant.removeprefix(UNLIMITED), identity]
    return _receipt(
        selection.workflow, blake2b(json.encode(names), digest_size=_ID_BYTES).hexdigest()
    )


def _receipt(function: str, key: str) -> wire.Insert:
    queue = companion_queue(function, _RECEIPTS_SUFFIX)
    return wire.Insert(queue=queue, key=key, if_key_exists="fail", delay_ms=WINDOW_MS)


async def _has_received(store: _Store, task: wire.Task, event: _Mail) -> bool:
    """Return whether an ended workflow has received an earlier copy of an event, which may have ended it."""
    entries = (await store.journal(task))[0] if event.id else []
    events = [other for entry in entries for other in entry.events]
    if isinstance(event, workflows.Cancel):
        cancels = {(it.sender, it.id) for it in events if isinstance(it, workflows.Cancel)}
        return (event.sender, event.id) in cancels
    return event.identity() in {it.identity() for it in events if isinstance(it, workflows.Signal)}


# --- fork -----------------------------------------------------------------------------------------


async def fork(
    call: Call, client: ServiceApi, document: api.ForkWorkflowRequest, _: Format
) -> tuple[int, api.ForkWorkflowReply]:
    """Start a workflow with the beginning of another's journal.

    The first modification makes the new task the original's only successor. The journal's name depends on that task, so
    it is copied afterwards. If that is interrupted, a retry or the next fork of the original completes it.
    """
    store = _Store(call, client)
    names = [document.id, document.key, document.step, client.tenant]
    names += ["fork", document.idempotency_key or client.new_id()]
    receipt_key = blake2b(json.encode(names), digest_size=_ID_BYTES).hexdigest()
    id_ = ""
    for _try in range(MAX_TRIES):
        try:
            id_ = id_ or await _successor(store, document, receipt_key)
            if document.dry_run:
                return store.index, api.ForkWorkflowReply(id="")
            for task in await store.by_id(id_):  # it may have ended and be deleted before a retry
                await _copy_and_start(store, task)
        except Refusal as refusal:
            if refusal.code == "dependency":
                continue
            if id_:  # the request has had an effect
                refusal.detail += f"; the fork {id_} may be incomplete: repeat the request"
            raise
        return store.index, api.ForkWorkflowReply(id=id_)
    code = "outcome_unknown" if id_ else "unavailable"
    raise Refusal(code, f"the workflow has changed during each of {MAX_TRIES} tries")


async def _successor(store: _Store, request: api.ForkWorkflowRequest, receipt_key: str) -> str:
    """Return the id of the fork for a request. Insert its task, unless an earlier request has."""
    old = await store.find(request, permissions.CHANGE)
    function = request.workflow if old is None else function_of(old.queue)
    if function:
        await store.require(permissions.INSERT, function)
        # A retry by key finds the fork, and must not fork that.
        if earlier := await store.receipts(_receipt(function, receipt_key)):
            return earlier[0].group or ""
    if old is None:
        raise _not_found(request)
    if successor_of(old):
        return await _interrupted_fork(store, old, request.step)
    if (incomplete := fork_of(old)) is not None:
        complete = command_line("raftq fork", incomplete.id)
        raise Refusal("invalid", f"{old.id} is an incomplete fork. To complete it: {complete}")
    if old.queue == function:
        raise Refusal("invalid", f"the workflow {old.id} has not ended: cancel it first")
    step = fork_step(old, await _whole_journal(store, old), request.step)
    parent_id = header_of(old).get("parent")
    for parent in await store.by_id(parent_id) if parent_id and isinstance(parent_id, str) else ():
        refuse_fork_of_child(old, parent)
    latest = wire.TasksRequest(queue=function, key=old.key or "", omit_values=True)
    for newer in (await store.ask("tasks", latest)).tasks if old.key else ():
        if newer.id != old.id and not successor_of((await store.by_id(old.id) or [old])[0]):
            raise Refusal("invalid", f"the newer workflow {newer.id} has the key {old.key!r}")
    id_ = blake2b(f"{old.id} {receipt_key}".encode(), digest_size=_ID_BYTES).hexdigest()
    modification = succession(old, id_, step)
    receipt = replace(_receipt(function, receipt_key), group=id_)
    modification.inserts, modification.dry_run = [*modification.inserts, receipt], request.dry_run
    await store.ask("modify", modification)
    return id_


async def _interrupted_fork(store: _Store, old: wire.Task, step: int) -> str:
    """Return the id of a workflow's successor if that still lacks its journal. Otherwise, refuse a second fork."""
    id_ = successor_of(old)
    for task in await store.by_id(id_):
        if (origin := fork_of(task)) is not None and origin.id == old.id:
            if step in (0, origin.step):
                return id_
            complete = command_line("raftq fork", old.id)
            detail = f"a fork at step {origin.step} has begun. To complete it: {complete}"
            raise Refusal("invalid", detail, field="step")
    again = command_line("raftq fork", id_)
    raise Refusal("invalid", f"{old.id} was forked as {id_}. To try again, fork that: {again}")


async def _whole_journal(store: _Store, task: wire.Task) -> list[workflows.Entry]:
    entries, is_whole = await store.journal(task)
    try:
        workflows.timeline(entries)
    except (MsgspecError, IndexError, TypeError, RecursionError):  # no worker has written this
        is_whole = False
    if not is_whole:  # its end may have compensations
        raise Refusal("invalid", f"the journal of {task.id} cannot be read completely")
    return entries


async def _copy_and_start(store: _Store, task: wire.Task) -> None:
    """Complete the journal of a fork, unless it is complete."""
    if (origin := fork_of(task)) is None:
        return
    function = function_of(task.queue)
    old = next(iter(await store.by_id(origin.id)), None)
    if old is None or function_of(old.queue) != function or successor_of(old) != task.id:
        raise Refusal("invalid", f"the original of the incomplete fork {task.id} is gone")
    entries = await _whole_journal(store, old)
    step = fork_step(old, entries, origin.step)
    run = workflows.run_of(workflows.uid_of(task.id, task.created), {})
    docs = [
        wire.DocInsert(
            namespace=workflows.journal_namespace(function),
            key=workflows.journal_key(run, index),
            id=workflows.entry_id(run, index),
            value=Raw(json.encode(entry)),
        )
        for index, entry in enumerate(forks.forked_journal(entries, old.id, step, run))
    ]
    if not await store.waits(function, [task]):  # by it, a worker knows that there is a journal
        mailbox = wire.ModifyRequest(doc_inserts=[new_mailbox(task)], inserts=[sweeper(task)])
        await store.ask("modify", mailbox)
    for begin in range(len((await store.journal(task))[0]), len(docs), _FORK_ENTRIES):
        await store.ask(
            "modify", wire.ModifyRequest(doc_inserts=docs[begin : begin + _FORK_ENTRIES])
        )
    await store.ask("modify", wire.ModifyRequest(changes=[fork_start(task)]))


# --- read and list --------------------------------------------------------------------------------


async def read(
    call: Call, client: ServiceApi, document: api.WorkflowsRequest, fmt: Format
) -> tuple[int, api.WorkflowsReply]:
    """Return one workflow with its timeline, or a page of a list."""
    store = _Store(call, client)
    reply = await (_one if document.id or document.key else _list)(store, document)
    return store.index, for_msgpack(reply) if fmt == "msgpack" else reply


async def _one(store: _Store, request: api.WorkflowsRequest) -> api.WorkflowsReply:
    if request.state or request.signal or request.cursor:
        raise Refusal("invalid", "id and key cannot be combined with state, signal or cursor")
    task = await store.find(request, permissions.READ)
    found = [] if task is None else await _documents(store, [task])
    if task is not None:
        now_ms = (await store.ask("time", wire.TimeRequest())).now
        add_timeline(found[0], *await store.journal(task), now_ms)
    return api.WorkflowsReply(workflows=found)


async def _documents(store: _Store, tasks: Sequence[wire.Task]) -> list[api.WorkflowReport]:
    """Return the documents of some tasks of one function, without timelines."""
    if not tasks:
        return []
    now_ms = (await store.ask("time", wire.TimeRequest())).now
    docs = await store.waits(function_of(tasks[0].queue), tasks)
    return [workflow_document(task, waits_of(docs.get(task.id)), now_ms) for task in tasks]


async def _functions(store: _Store, name: str) -> list[str]:
    if name:
        _check_function(name)
        await store.require(permissions.READ, name)
        return [name]
    suffix = workflows.journal_namespace("")
    request = NamespacesRequest(prefix=_readable_prefixes(store.client), limit=MAX_NAMESPACES)
    listed = (await store.ask("namespaces", request)).namespaces
    if len(listed) == MAX_NAMESPACES:
        detail = f"there are {MAX_NAMESPACES:,} namespaces or more: name a workflow function"
        raise Refusal("too_large", detail, field="workflow")
    names = [item.name.removesuffix(suffix) for item in listed if item.name.endswith(suffix)]
    return [
        name
        for name in names
        if 0 < len(name.encode()) <= api.MAX_WORKFLOW_BYTES
        and await store.allows(permissions.READ, name)
    ]


def _readable_prefixes(client: ServiceApi) -> list[str]:
    """Return prefixes of all functions that a client may read, so that other teams' namespaces do not count; [] for all."""
    prefixes = [pattern.removesuffix("*") for pattern in client.readable_patterns()]
    return prefixes if all(prefixes) and len(prefixes) <= _MAX_PREFIXES else []


async def _list(store: _Store, request: api.WorkflowsRequest) -> api.WorkflowsReply:
    """List queue by queue, in the order of their names. A cursor is ``POSITION:QUEUE``."""
    places = (0,) if request.signal else _QUEUE_OF_STATE.get(request.state, (0,))
    position, _, first = (request.cursor or "0:").partition(":")
    functions = await _functions(store, request.workflow)
    names = sorted(function + _SUFFIXES[place] for function in functions for place in places)
    queues = [name for name in names if name >= first]
    position = position if queues[:1] == [first] else "0"
    found: list[api.WorkflowReport] = []
    for _page in range(MAX_PAGES):
        if not queues or len(found) >= request.limit:
            break
        limit = request.limit - len(found)
        tasks, position = await _page_of(store, queues[0], position, request.signal, limit)
        is_unmarked = not any(workflows.IS_WORKFLOW in header_of(task) for task in tasks)
        if tasks and is_unmarked and not await store.has_run(function_of(queues[0])):
            tasks, position = [], ""  # a queue of plain jobs, which may be long
        found += [it for it in await _documents(store, tasks) if request.state in ("", it.state)]
        if not position:
            queues, position = queues[1:], "0"
    return api.WorkflowsReply(workflows=found, next=f"{position}:{queues[0]}" if queues else UNSET)


async def _page_of(
    store: _Store, queue: str, cursor: str, signal_name: str, limit: int
) -> tuple[list[wire.Task], str]:
    """Return up to ``limit`` tasks of a queue, and the next cursor or ""."""
    request = wire.TasksRequest(queue=queue, cursor=cursor, limit=limit)
    if not signal_name:
        page = await store.ask("tasks", request)
        return page.tasks, page.next or ""
    # Few workflows may wait for the signal, so examine many without their values.
    request.state, request.omit_values, request.limit = "delayed", True, _SCAN_TASKS
    while True:
        page = await store.ask("tasks", request)
        docs = await store.waits(queue, page.tasks)
        matches = {
            task.id: count
            for count, task in enumerate(page.tasks, 1)
            if (waits := waits_of(docs.get(task.id))) is not None
            and any(signal_name in (api.ANY_SIGNAL, name) for name in waits.signals)
        }
        if len(matches) <= limit:
            break
        request.limit = list(matches.values())[limit - 1]  # for a cursor after the last that fits
    if not matches:
        return [], page.next or ""
    values = wire.TasksRequest(queue=queue, id=list(matches), limit=limit)
    return (await store.ask("tasks", values)).tasks, page.next or ""
