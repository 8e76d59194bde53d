"""Start, signal, fork and read workflows for clients that know nothing of how they are stored.

``raftq.wire.journal.entries`` defines the stored form. A start and a signal are each one modification. A fork or a read
first checks the client's permission on the workflow function, and then uses the node's own permissions. Forks and reads
are built from simpler requests, so they behave the same on every backend, with or without shards.

Journals are written by clients, and so are not trusted. Always read them through :meth:`Store.interpret` or
``compute``, which bound the input, and move slow decoding to a thread.
"""

import re
from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from itertools import islice
from typing import Any, Final, TypeVar

from msgspec import UNSET, Raw, Struct, json

from raftq.safe_text.command_line import command_line
from raftq.wire import documents as wire
from raftq.wire import workflows as api
from raftq.wire.journal.entries import MAX_ENTRIES, MAX_JOURNAL_BYTES, Waits, valid_entries
from raftq.wire.journal.forks import ForkOf
from raftq.wire.journal.signals import message_value
from raftq.wire.names import queues_of, role_of, work_queue_of
from raftq.wire.task_logs import LogPage, LogsRequest
from raftq_cluster.apis.kinds import Call
from raftq_cluster.apis.workflows import listing
from raftq_cluster.apis.workflows.rules import (
    Logs,
    fork_of,
    fork_parts,
    fork_refusal,
    plan_fork,
    standing_of,
    succession,
    successor_of,
    waits_of,
    workflow_document,
)
from raftq_cluster.apis.workflows.timelines import add_timeline
from raftq_cluster.core import operations as op
from raftq_cluster.core import permissions
from raftq_cluster.core.handlers.guards.authorization import forbidden
from raftq_cluster.core.operations import Operation
from raftq_cluster.core.outcomes import Modified, Outcome, Posted
from raftq_cluster.core.queries import Statuses
from raftq_cluster.core.tables.idempotency import WINDOW_MS
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks.names import check_queue
from raftq_cluster.service.protocol import requests, responses
from raftq_cluster.service.protocol.jobs import data_bytes
from raftq_cluster.service.protocol.long_replies import QUICK_BYTES, compute, holding
from raftq_cluster.service.protocol.requests import as_run, modify_of
from raftq_cluster.service.protocol.responses import checked
from raftq_cluster.service.protocol.task_logs import check_payload_nesting
from raftq_cluster.service.refusals import Refusal, refusal_of

MAX_TRIES: Final = 20  # how often a fork is tried if the original workflow keeps changing
_ID_BYTES: Final = 10

# A workflow's timeline shows the current state of at most this many unfinished children.
_MAX_OPEN_CHILDREN: Final = 1_000
_CHILD_ID: Final = re.compile(r"[0-9a-f.]{1,64}")
# The most bytes and entries that are read from one journal. They are 1.5 times the limits that workers enforce, because
# a workflow may exceed those limits somewhat while it undoes its steps.
MAX_READ_BYTES: Final = 3 * MAX_JOURNAL_BYTES // 2
MAX_READ_ENTRIES: Final = 3 * MAX_ENTRIES // 2
# The most entries, events and commands that are decoded from one journal.
_MAX_READ_ITEMS: Final = 500_000
_RECORD_BYTES: Final = 32  # the overhead that is counted for each record, in addition to its value

T = TypeVar("T")


def size_of(page: LogPage) -> int:
    """Estimate the bytes in a page of log records. The size decides whether the page is decoded in a thread."""
    return sum(_RECORD_BYTES + len(record.value or b"") for record in page.records)


class _Texts(Struct):
    """The undecoded logs of a workflow. ``inbox`` is None if the journal was not read to its end."""

    entries: list[Raw] = []
    inbox: LogPage | None = None
    size_bytes: int = 0

    def decoded(self) -> Logs:
        entries = valid_entries(self.entries, _MAX_READ_ITEMS)
        return Logs(entries, self.inbox if len(entries) == len(self.entries) else None)


class Store:
    """Reads and writes workflows for a client. It uses the node's permissions, but charges the client's quotas."""

    def __init__(self, call: Call, client: ServiceApi) -> None:
        self._call = call
        self.client = client
        self._service = client.with_permissions(
            permissions.ALL & ~permissions.ADMIN, permissions.EVERYWHERE
        )
        self.index = client.status().index

    async def ask(self, verb: str, document: wire.Document, queue: str = "") -> Any:
        """Execute an API request, and return its reply.

        If ``queue`` is given, the request sees only the work, dead-letter and done queues of that queue's function.
        Pass ``queue`` when you read a known task again by its id, because a task in another shard can have the same id.
        """
        service = self._within(queue) if queue else self._service
        self.index, reply = await self._call(service, verb, document)
        return reply

    def _within(self, queue: str) -> ServiceApi:
        queues = queue, *queues_of(work_queue_of(queue))
        return self.client.with_permissions(permissions.ALL & ~permissions.ADMIN, *queues)

    async def require(self, permission: int, function: str) -> None:
        if not await self.client.allows(permission, function):
            raise refusal_of(forbidden(permission, function))

    async def find(self, selection: api.WorkflowSelection, permission: int) -> wire.Task | None:
        """Return the task of a workflow, or None.

        If the client lacks ``permission``, the result depends on the selection. If the selection names the workflow
        function, raise ``forbidden``. If it gives only an id, return None, to hide that the workflow exists.
        """
        _check_selection(selection)
        if function := selection.workflow:
            await self.require(permission, function)
        task: wire.Task | None
        if selection.key:
            request = wire.TasksRequest(queue=function, key=selection.key)
            task = next(iter((await self.ask("tasks", request)).tasks), None)
        else:
            task = await self.by_id(selection.id or "")
        if task is None or task.kind != "workflow":
            return None
        own = work_queue_of(task.queue)
        is_selected = own == function if function else await self.client.allows(permission, own)
        return task if is_selected else None

    async def by_id(self, id_: str) -> wire.Task | None:
        # Use the verb "task" because, unlike the verb "tasks", it works even if other shards are down.
        task: wire.Task | None = await self._unless_missing("task", wire.TaskRequest(id=id_))
        return task

    async def _unless_missing(self, verb: str, document: wire.Document, queue: str = "") -> Any:
        try:
            return await self.ask(verb, document, queue)
        except Refusal as refusal:
            if refusal.code != "task_not_found":
                raise
            return None

    async def waits(self, task: wire.Task) -> Waits | None:
        """Return what a workflow waits for, or None if it has no status."""
        rows = (await self._service.read(Statuses(task.queue, (task.id,)))).value
        return waits_of(rows[0]) if rows else None

    async def write(self, task: wire.Task, document: wire.ModifyRequest) -> None:
        """Apply a modification, with access only to the queues of ``task``'s workflow function.

        This restriction makes the write fail if the task has left those queues since it was read, or if its id now
        belongs to a task of another function.
        """
        await self.ask("modify", document, task.queue)

    async def write_run(self, run: wire.Task, document: wire.ModifyRequest) -> None:
        """Like :meth:`write`, but also give the inserted task the schedule and the scheduled time of ``run``."""
        modify = as_run(modify_of(self.client, document), run.schedule or "", run.scheduled_at or 0)
        self.index, (outcome,) = await self._within(run.queue).run([modify])
        checked(outcome, self.index, Modified)

    async def interpret(
        self, task: wire.Task, function: Callable[[Logs], T], other_bytes: int = 0
    ) -> T:
        """Read a workflow's logs, and return ``function(logs)``.

        ``function`` must have no side effects, because it may run in a thread. If it decodes other data besides the
        logs, pass that data's size as ``other_bytes``.

        To bound memory, a tenant's requests for long journals run one at a time.
        """
        texts = await self._texts(task, QUICK_BYTES)
        if texts.size_bytes <= QUICK_BYTES:
            return await compute(self.client, other_bytes, partial(function, texts.decoded()))
        # Free the partial journal before waiting for the lock, because many requests may be waiting.
        del texts
        quotas = self.client.quotas
        tenant = self.client.tenant
        with holding(self.client, data_bytes(task)):
            async with quotas.long_journals[tenant]:
                whole = await self._texts(task, MAX_READ_BYTES)
                return await quotas.thread_scheduler.run(tenant, lambda: function(whole.decoded()))

    async def _texts(self, task: wire.Task, max_bytes: int) -> _Texts:
        """Read a workflow's journal and inbox. Stop early once more than ``max_bytes`` have been read.

        The inbox is read after the journal, so that a signal that moves into the journal meanwhile does not appear
        twice.
        """
        texts = _Texts()
        position = 0
        read = partial(self._unless_missing, "logs", queue=task.queue)
        while texts.size_bytes <= max_bytes and len(texts.entries) <= MAX_READ_ENTRIES:
            logs = await read(LogsRequest(id=task.id, journal=position))
            if logs is None or (texts.entries and logs.journal.position != position):
                # The workflow was deleted or has restarted, so the rest of this journal is gone.
                break
            texts.entries += [record.value for record in logs.journal.records]
            texts.size_bytes += size_of(logs.journal)
            position = logs.journal.position + len(logs.journal.records)
            if position == logs.journal.end:
                if logs.inbox.start < logs.inbox.end:
                    logs = await read(LogsRequest(id=task.id, inbox=0)) or logs
                texts.inbox = logs.inbox
                texts.size_bytes += size_of(logs.inbox)
                break
        return texts


def _not_found(selection: api.WorkflowSelection) -> Refusal:
    which = selection.id or f"{selection.workflow} with the key {selection.key!r}"
    return Refusal("task_not_found", f"there is no workflow {which}")


def _check_function(name: str) -> None:
    check_queue(name, "workflow")
    if len(name.encode()) > api.MAX_WORKFLOW_BYTES or work_queue_of(name) != name:
        raise Refusal("invalid", f"{name} cannot be a workflow function", field="workflow")


def _check_selection(selection: api.WorkflowSelection) -> None:
    if bool(selection.id) == bool(selection.key) or (selection.key and not selection.workflow):
        raise Refusal("invalid", "give either id, or workflow and key", field="id")
    if selection.workflow:
        _check_function(selection.workflow)


def _object(value: object, field: str) -> bytes:
    """Return a request field as JSON, and refuse it unless it is an object.

    The check is needed because the field may have been decoded as raw JSON, without a check of its type.
    """
    text = json.encode(value)
    if not text.startswith(b"{"):
        raise Refusal("invalid", f"{field} must be an object", field=field)
    return text


def _operation_of(service: ServiceApi, modify: wire.ModifyRequest) -> op.Modify:
    """Build the operation for a modification.

    Remove a prefix such as ``inserts[0].`` from the field of an error, because the client's request has no such list.
    """
    try:
        return requests.modify_of(service, modify)
    except Refusal as refusal:
        refusal.field = refusal.field.rpartition("].")[2]
        raise


# --- start and signal -----------------------------------------------------------------------------


def start_of(service: ServiceApi, document: api.StartWorkflowRequest) -> Operation:
    """Build the insert that starts a workflow. Raises ``Refusal`` with ``invalid`` or ``too_large``."""
    _check_function(document.workflow)
    insert = _insert_of(document, document.workflow, document.key)
    insert.at = document.at
    insert.max_delay_ms = document.max_delay_ms
    insert.after = document.after
    insert.after_needs = document.after_needs
    modify = wire.ModifyRequest(inserts=[insert], idempotency_key=document.idempotency_key)
    return _operation_of(service, modify)


def _insert_of(start: api.WorkflowStart, workflow: str, key: str) -> wire.Insert:
    value = _object(start.arguments, "arguments")
    check_payload_nesting(value, "arguments")
    return wire.Insert(
        queue=workflow,
        value=Raw(value),
        job_header=Raw(json.encode(start.job_header)) if start.job_header else UNSET,
        kind="workflow",
        key=key,
        if_key_exists=start.if_key_exists,
        delay_ms=start.delay_ms or UNSET,
        priority=start.priority,
        group=start.group,
        headers=start.headers,
        keep_ms=start.keep_ms,
        expires_ms=start.expires_ms,
    )


def render_start(index: int, outcome: Outcome) -> api.StartWorkflowReply:
    """Return the reply to a start. Raises ``Refusal`` if the outcome is not a success."""
    (task,) = responses.render_modify(index, outcome).inserted
    return api.StartWorkflowReply(id=task.id, duplicate=task.duplicate is True)


def signal_of(service: ServiceApi, document: api.SignalWorkflowRequest) -> Operation:
    """Build the modification that sends a signal. Raises the same errors as :func:`start_of`.

    If the request has ``start``, the modification also starts the workflow unless it exists.
    """
    _check_selection(document)
    meta = _object(document.meta, "meta")
    post = wire.Post(
        id=document.id,
        queue=document.workflow,
        key=document.key,
        name=document.name,
        value=message_value(Raw(json.encode(document.value)), None if meta == b"{}" else Raw(meta)),
        signal_id=document.signal_id or document.idempotency_key,
        by=document.by,
    )
    modify = wire.ModifyRequest(
        posts=[post], claimant=document.claimant, idempotency_key=document.idempotency_key
    )
    if document.version is not UNSET:
        if not document.id:
            raise Refusal("invalid", "version needs id instead of a key", field="version")
        modify.depends = [wire.Target(id=document.id, version=document.version)]
    if document.start is not UNSET:
        if not (document.workflow and document.key):
            raise Refusal("invalid", "start needs workflow and key instead of id", field="start")
        modify.inserts = [_insert_of(document.start, document.workflow, document.key)]
    return _replacing_only_ended(_operation_of(service, modify))


def _replacing_only_ended(modify: op.Modify) -> op.Modify:
    """Let a signal's start replace only a workflow that has ended, so that concurrent senders reach the same run."""
    if not modify.inserts or modify.inserts[0].options_or_default.key_rule != op.REPLACE:
        return modify
    (insert,) = modify.inserts
    options = insert.options_or_default._replace(key_rule=op.REPLACE_ENDED)
    return modify._replace(inserts=[insert._replace(options=options)])


def render_signal(index: int, outcome: Outcome) -> api.DeliveryReply:
    """Return the reply to a signal. Raises ``Refusal`` if the outcome is not a success."""
    modified = checked(outcome, index, Modified)
    refuse_if_fork_is_needed(index, modified.posted[0])
    return delivery_reply(index, modified)


def refuse_if_fork_is_needed(index: int, posted: Posted) -> None:
    """Raise ``dependency`` if the workflow could not keep a signal, so that the sender retries until it has a fork.

    The state machine does not refuse such a signal, because the rest of its modification may be a worker's commit.
    """
    if posted.needs_fork:
        fork = command_line("raftq fork", posted.id)
        detail = f"the workflow has failed, and needs a fork. Send the signal again after: {fork}"
        raise Refusal("dependency", detail, index=index)


def delivery_reply(index: int, modified: Modified) -> api.DeliveryReply:
    """Return the reply that says whether a signal was stored."""
    (posted,) = modified.posted
    reply = api.DeliveryReply(id=posted.id, accepted=posted.accepted)
    if not posted.accepted:
        how = "failed" if role_of(posted.queue) == "dead_letter" else "ended"
        reply.reason = f"the workflow has {how}"
    if modified.inserted:
        reply.started = not render_start(index, modified).duplicate
    return reply


# --- fork -----------------------------------------------------------------------------------------


async def fork(
    call: Call, client: ServiceApi, document: api.ForkWorkflowRequest
) -> tuple[int, api.ForkWorkflowReply]:
    """Fork a workflow: start a new workflow that reuses the original's journal up to some step.

    One modification inserts the fork with its journal, and records it as the original's only successor. If the journal
    is too large for one modification, the rest is copied afterwards. If the copying is interrupted, the next fork
    request for the original completes it.

    The fork's id is a hash of the request and its idempotency key, so a retry finds the same fork.
    """
    store = Store(call, client)
    names = [
        document.id or "",
        document.workflow or "",
        document.key or "",
        document.step,
        client.tenant,
    ]
    names.append(document.idempotency_key or client.new_id())
    new_id = blake2b(json.encode(names), digest_size=_ID_BYTES).hexdigest()
    id_ = ""
    for _try in range(MAX_TRIES):
        try:
            id_ = id_ or await _successor(store, document, new_id)
            if document.dry_run:
                return store.index, api.ForkWorkflowReply(id="")
            await _complete(store, id_)
        except Refusal as refusal:
            if refusal.code == "dependency":
                continue
            if id_:  # the fork's task was already inserted
                refusal.add_effect(f"the fork {id_} may be incomplete")
            raise
        return store.index, api.ForkWorkflowReply(id=id_)
    code = "outcome_unknown" if id_ else "unavailable"
    raise Refusal(code, f"the workflow has changed during each of {MAX_TRIES} tries")


async def _successor(store: Store, request: api.ForkWorkflowRequest, id_: str) -> str:
    """Insert the requested fork with the id ``id_``, unless an earlier request has created it. Return the fork's id."""
    old = await store.find(request, permissions.CHANGE)
    if function := (request.workflow or "") if old is None else work_queue_of(old.queue):
        await store.require(permissions.INSERT, function)
    if old is None:
        raise _not_found(request)
    is_by_key = bool(request.key and request.idempotency_key)
    if successor_of(old) == id_ or (is_by_key and await _is_retry(store, function, id_)):
        return id_
    if successor_of(old):
        return await _interrupted_fork(store, old, request.step)
    if refusal := fork_refusal(old):
        raise Refusal("invalid", refusal)
    now_ms = (await store.ask("time", wire.TimeRequest())).now
    origin = ForkOf(old.id, request.step, standing_of(old))
    plan = await store.interpret(old, partial(plan_fork, old, origin, id_, now_ms))
    latest = wire.TasksRequest(queue=function, key=old.key, omit_values=True)
    for newer in (await store.ask("tasks", latest)).tasks[-1:] if old.key else ():
        if newer.id != old.id and not successor_of(await store.by_id(old.id) or old):
            raise Refusal("invalid", f"the newer workflow {newer.id} has the key {old.key!r}")
    modification = succession(old, plan, id_, store.client.limits, now_ms)
    modification.dry_run = request.dry_run
    if old.scheduled_at and not request.dry_run:
        await store.write_run(old, modification)
    else:
        await store.write(old, modification)
    return id_


async def _is_retry(store: Store, function: str, id_: str) -> bool:
    """Return whether an earlier attempt of this request has already created the fork ``id_``.

    This check is for requests that select the workflow by its key. A fork takes over that key, so a retry would
    otherwise select the fork instead of the original.
    """
    earlier = await store.by_id(id_)
    if earlier is None or work_queue_of(earlier.queue) != function:
        return False
    if earlier.created + WINDOW_MS < (await store.ask("time", wire.TimeRequest())).now:
        detail = f"this idempotency key has expired, and belongs to the fork {id_}: use another"
        raise Refusal("idempotency_key_reused", detail)
    return True


async def _interrupted_fork(store: Store, old: wire.Task, step: int) -> str:
    """Handle a fork request for ``old``, which has already been forked.

    If the existing fork has only part of its journal, and ``step`` is 0 or matches that fork, return the fork's id. The
    caller then copies the rest. Otherwise raise ``invalid``, because a workflow can be forked only once.
    """
    id_ = successor_of(old)
    task = await store.by_id(id_)
    if task is not None and (origin := fork_of(task)) is not None and origin.id == old.id:
        if step in (0, origin.step):
            return id_
        complete = command_line("raftq fork", old.id)
        detail = f"a fork at step {origin.step} has begun. To complete it: {complete}"
        raise Refusal("invalid", detail, field="step")
    again = command_line("raftq fork", id_)
    raise Refusal("invalid", f"{old.id} was forked as {id_}. To try again, fork that: {again}")


async def _complete(store: Store, id_: str) -> None:
    """Copy the rest of a fork's journal, and then let the fork run. Do nothing if the journal is already complete."""
    # A missing task is not an error: if this request is a retry, the fork may already have ended and been deleted.
    task = await store.by_id(id_)
    if task is None or (origin := fork_of(task)) is None:
        return
    old = await store.by_id(origin.id)
    if (
        old is None
        or work_queue_of(old.queue) != work_queue_of(task.queue)
        or successor_of(old) != id_
    ):
        raise Refusal("invalid", f"the original of the incomplete fork {id_} is gone")
    plan = await store.interpret(old, partial(plan_fork, old, origin, id_, task.created))
    copied = (await store.ask("logs", LogsRequest(id=id_), task.queue)).journal.end
    for modification in fork_parts(task, plan.journal, copied, store.client.limits):
        await store.write(task, modification)


# --- read and list --------------------------------------------------------------------------------


async def read(
    call: Call, client: ServiceApi, document: api.WorkflowsRequest
) -> tuple[int, api.WorkflowsReply]:
    """Return one workflow with its timeline if the request has an id or a key. Otherwise return a page of workflows."""
    if document.id or document.key:
        store = Store(call, client)
        reply = await _one(store, document)
        return store.index, reply
    if document.step:
        raise Refusal("invalid", "step needs an id or a key")
    if document.workflow:
        _check_function(document.workflow)
    return await listing.page(client, document)


async def _one(store: Store, request: api.WorkflowsRequest) -> api.WorkflowsReply:
    filters = (request.state, request.group, request.key_prefix, request.signal, request.top_level)
    if any(filters) or request.exact_key or request.path or request.cursor:
        raise Refusal("invalid", "id and key cannot be combined with a list's filters or cursor")
    task = await store.find(request, permissions.READ)
    if task is None:
        return api.WorkflowsReply(workflows=[])
    waits = await store.waits(task)
    now_ms = (await store.ask("time", wire.TimeRequest())).now

    def report_of(logs: Logs) -> api.WorkflowReport:
        report = workflow_document(task, waits, now_ms)
        add_timeline(report, logs, now_ms, request.step)
        return report

    workflow = await store.interpret(task, report_of, data_bytes(task))
    await _add_open_children(store, workflow)
    return api.WorkflowsReply(workflows=[workflow])


async def _add_open_children(store: Store, workflow: api.WorkflowReport) -> None:
    """Add the current state of each unfinished child to a timeline.

    The journal does not show whether a child is running or still waits in its queue.
    """
    children = (
        step for step in workflow.steps if step.state == "open" and _CHILD_ID.fullmatch(step.child)
    )
    if by_id := {step.child: step for step in islice(children, _MAX_OPEN_CHILDREN)}:
        request = wire.TasksRequest(id=list(by_id), omit_values=True)
        for child in (await store.ask("tasks", request)).tasks:
            # Verify that the task really is a child of this workflow. The ids come from the journal, which a client can
            # forge.
            if child.parent == workflow.id:
                step = by_id[child.id]
                step.child_state = child.state
                if step.kind == "job":
                    step.began = child.claimed_at or 0
                    is_running = child.state == "running"
                    step.attempts = child.attempt + child.expired_leases + is_running
                    step.child_attempts = step.attempts if child.claims > 1 else 0
