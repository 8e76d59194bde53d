"""Carry out the verbs ``cancel`` and ``requeue``: select tasks, and plan one modification for each (see ``rules``).

The modifications succeed or fail independently. If a task has changed since it was read, for example by a lease
renewal, it is read and planned again. If the request has a filter, tasks that need the same change are first tried in
one shared modification.

A client may retry its request. The retry must not requeue a job that has failed again meanwhile, nor cancel a newer
task with the same key. This is prevented as follows:

- A request with a filter has a cutoff time, ``before``, and skips tasks that are newer. It uses no idempotency keys,
  because keys for a million jobs would not fit into memory.
- A request with an idempotency key but no cutoff time derives a separate key for each attempt on each task. The
  fingerprint of each key is a hash of the request, not of the modification. So a retry gets the stored outcome even if
  it plans a different modification.
- If a task needs no change, such a request still sends the derived key, with a *probe*: a modification that always
  fails. The probe returns the outcome that is already stored under that key. If there is none, the probe stores that
  nothing was changed.
"""

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Sequence
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from msgspec import UNSET, json
from msgspec.structs import replace

from raftq.wire import documents as wire
from raftq.wire import jobs as api
from raftq.wire.job_header import argument_jobs
from raftq.wire.names import is_done_queue
from raftq.wire.queues import QueuesRequest
from raftq.wire.task_logs import LogsRequest
from raftq.wire.workflows import WorkflowsRequest
from raftq_cluster.apis.jobs import rules
from raftq_cluster.apis.jobs.ancestry import MAX_DEPTH, Ancestry
from raftq_cluster.apis.jobs.keeping import NO_ROOM, keeping_in, takes_room
from raftq_cluster.apis.jobs.listing import ACTIVE, Cursor, Listing, States, filter_of
from raftq_cluster.apis.jobs.rules import Plan
from raftq_cluster.apis.kinds import Call
from raftq_cluster.backends.text_search import has_words
from raftq_cluster.core import operations as op
from raftq_cluster.core import permissions
from raftq_cluster.core.features import upgrade_note
from raftq_cluster.core.handlers.guards.authorization import forbidden
from raftq_cluster.core.outcomes import DEPEND, Modified, Refused
from raftq_cluster.core.queries import KeepingRow
from raftq_cluster.core.rules import UNDO
from raftq_cluster.core.tables.idempotency import FINGERPRINT_BYTES
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks.names import (
    check_claimant,
    check_ids,
    check_key,
    check_key_prefix,
    check_queue,
)
from raftq_cluster.service.protocol import requests, responses
from raftq_cluster.service.refusals import Refusal, refusal_of

MAX_TRIES: Final = 20  # how often a modification is tried if its task keeps changing
# The most tasks that one request selects. The limit is low because each workflow's journal may have to be read.
PAGE_TASKS: Final = 1_000
# How many tasks are submitted at once, chosen so that a batch takes about 10 ms. ``BATCH_TASKS`` applies if all tasks
# share one modification, and ``_BATCH_STEPS`` if each task has its own modification.
BATCH_TASKS: Final = 200
_BATCH_STEPS: Final = 100
_BATCH_BYTES: Final = 2**20  # a batch is also submitted when its new job headers reach this size
_KEY_BYTES: Final = 16
# ``rules.probe`` builds a modification that always fails, but it still needs a task id. This placeholder is used if the
# request selects a task by ``key``, and no task has that key.
_NO_TASK: Final = "-"
# These errors are reported in the result of the affected task, and the request continues with the other tasks. But if
# the request ends up changing no task, ``forbidden`` and ``store_full`` fail the whole request.
_TASK_ERRORS: Final = ("invalid", "too_large", "forbidden", "store_full")


class _Step(NamedTuple):
    """One attempt to modify one task. ``name`` is the requested id, or "" if the task was selected by its key."""

    name: str
    task: wire.Task | None
    plan: Plan


class _Action(ABC):
    """Executes one ``cancel`` or ``requeue`` request. A subclass supplies the rules of its verb."""

    permission: int
    """The permission that the verb usually needs on the queue of a task."""

    def __init__(self, call: Call, client: ServiceApi, request: api.ActionRequest) -> None:
        self._call = call
        self._client = client
        self._request = request
        self._filter = filter_of(request)
        self._reader = client.with_permissions(permissions.READ, permissions.EVERYWHERE)
        self._index = client.status().index
        self._before: int | None = None if request.before is UNSET else request.before
        self._is_filter = not (request.ids or request.key)
        self._results: dict[str, api.ActionResult] = {}
        # The first ``forbidden`` or ``store_full`` refusal. It is raised if the request changes no task.
        self._obstacle: Refusal | None = None
        # A cache of permission checks, by bit mask and queue.
        self._allowed: dict[tuple[int, str], bool] = {}
        self._parents: dict[str, wire.Task | None] = {}  # a cache of parent workflows, by id
        # If the request selects by key: the newer tasks with that key, which wait to replace the current task.
        self._replacements: list[wire.Task] = []
        without_key = json.encode([self.permission, replace(request, idempotency_key="")])
        self._fingerprint = blake2b(without_key, digest_size=FINGERPRINT_BYTES).digest()

    @abstractmethod
    def _passes(self) -> Sequence[States]:
        """Return the job states that the filter selects, as one list of states for each pass over the queues."""

    @abstractmethod
    def _is_later(self, task: wire.Task, before: int) -> bool:
        """Return whether a task is newer than the request's cutoff time ``before``, and so must be left alone."""

    @abstractmethod
    async def _plan(self, task: wire.Task) -> Plan:
        """Decide how to cancel or requeue one task. The task was read without its value."""

    @abstractmethod
    def _result(self, step: _Step, after: wire.Task | None) -> api.ActionResult:
        """Return the result of a modification that was applied. ``after`` is None if it has deleted the task."""

    async def run(self) -> tuple[int, api.ActionReply]:
        _check(self._request)
        try:
            reply = await (self._by_filter() if self._is_filter else self._by_name())
        except Refusal as refusal:
            if self._has_changed() and not self._request.dry_run:
                detail = f"only some tasks may have been changed: {refusal.detail}"
                raise Refusal("outcome_unknown", detail) from None
            raise
        if self._obstacle is not None and not self._has_changed():
            raise self._obstacle
        return self._index, _summarized(reply, self._request.max_results)

    def _has_changed(self) -> bool:
        return any(result.outcome in api.CHANGED for result in self._results.values())

    # --- selection --------------------------------------------------------------------------------

    async def _by_name(self) -> api.ActionReply:
        names = list(dict.fromkeys(self._request.ids or [""]))
        queue = self._request.queue or ""
        if self._request.key and not await self._allows(permissions.READ | self.permission, queue):
            raise refusal_of(forbidden(self.permission, queue))
        await self._apply(await self._find(names))
        return api.ActionReply(results=[self._results[name] for name in names])

    async def _by_filter(self) -> api.ActionReply:
        request = self._request
        passes = self._passes()
        if request.cursor:
            cursor = Cursor.parse(request.cursor)
        elif self._before is not None:
            cursor = Cursor(self._before)
        else:
            cursor = Cursor((await self._read("time", wire.TimeRequest())).now)
            if request.idempotency_key and not request.dry_run:
                # Change nothing yet. Return only a cursor that holds the cutoff time, with which the client continues.
                # Otherwise a retry of this request would get a later cutoff, and could change newer tasks too.
                return api.ActionReply(results=[], before=cursor.time, next=str(cursor))
        self._before = cursor.time
        # A command about an app must not keep its published messages from their subscribers. A plain requeue does not.
        loses_messages = not isinstance(request, api.RequeueRequest) or bool(request.to)
        listing = Listing(self._call, self._client, request, spares_topics=loses_messages)
        tasks, following = await listing.page(passes, cursor, PAGE_TASKS)
        self._index = listing.index
        await self._apply_page(tasks, cursor.time)
        results = list(self._results.values())
        next_ = str(following) if following else UNSET
        claimed = listing.claimed_dead_letters
        return api.ActionReply(results=results, claimed=claimed, before=cursor.time, next=next_)

    async def _read(self, verb: str, document: wire.Document) -> Any:
        """Read with unrestricted permissions, because a client may be allowed to change a task that it may not read."""
        self._index, reply = await self._call(self._reader, verb, document)
        return reply

    async def _find(self, names: Sequence[str]) -> dict[str, wire.Task | None]:
        """Read the selected tasks without their values. Return a dict from each item of ``names`` to its task.

        ``names`` holds task ids. If the request selects a task by key, ``names`` is ``[""]`` instead. The dict has None
        for a task that does not exist or does not belong to the requested queue.
        """
        request = self._request
        found = dict[str, wire.Task | None].fromkeys(names)
        if request.key:
            query = wire.TasksRequest(queue=request.queue, key=request.key, omit_values=True)
            current, *self._replacements = (await self._read("tasks", query)).tasks or [None]
            return {"": current}
        query = wire.TasksRequest(id=list(names), omit_values=True)
        for task in (await self._read("tasks", query)).tasks:
            if request.queue in (UNSET, task.queue, rules.function_of(task)):
                found[task.id] = task
        return found

    def _matches(self, task: wire.Task) -> bool:
        """Return whether the filter selects a task."""
        request = self._request
        is_there = request.queue in (task.queue, rules.function_of(task)) or (
            request.path and api.is_under(task.queue, request.path)
        )
        has_state = any(task.state in states for states in self._passes())
        return bool(is_there) and has_state and self._filter.has_fields(task)

    async def _parent(self, id_: str) -> wire.Task | None:
        if id_ not in self._parents:
            self._parents |= await self._find([id_])
        return self._parents[id_]

    async def _is_selected(self, task: wire.Task | None) -> bool:
        return (
            task is not None
            and self._matches(task)
            and await self._allows(permissions.READ, task.queue)
        )

    async def _allows(self, wanted: int, queue: str) -> bool:
        if (wanted, queue) not in self._allowed:
            self._allowed[wanted, queue] = await self._client.allows(wanted, queue)
        return self._allowed[wanted, queue]

    async def _step(self, name: str, task: wire.Task | None) -> _Step:
        """Plan the modification of one task.

        If the client may neither read nor modify the task, report the task as missing, to hide that it exists.
        """
        if task is not None:
            is_later = self._before is not None and self._is_later(task, self._before)
            if is_later or (self._is_filter and not self._matches(task)):
                plan = rules.unchanged(task.id, "has changed since it was selected")
            else:
                plan = await self._plan(task)
            needed = (
                _permission_for(plan.modification, task) if plan.modification else self.permission
            )
            if await self._allows(permissions.READ | needed, task.queue):
                return _Step(name, task, plan)
        which = name or f"with the key {self._request.key!r} in {self._request.queue}"
        missing = api.ActionResult(id=name, outcome="not_found", detail=f"there is no task {which}")
        return _Step(name, None, Plan(missing))

    # --- modification -----------------------------------------------------------------------------

    async def _apply(self, tasks: dict[str, wire.Task | None]) -> None:
        """Modify each task, retrying after conflicts, and record its result in ``_results``."""
        for attempt in range(MAX_TRIES):
            conflicts: list[str] = []
            batch: list[_Step] = []
            size_bytes = 0
            for name in sorted(tasks, key=lambda name: _rank(tasks[name])):
                batch.append(step := await self._step(name, tasks[name]))
                changes = step.plan.modification.changes if step.plan.modification else ()
                size_bytes += sum([len(change.job_header or b"") for change in changes])
                if size_bytes >= _BATCH_BYTES or len(batch) == _BATCH_STEPS:
                    conflicts += await self._submit(batch, attempt)
                    batch = []
                    size_bytes = 0
            conflicts += await self._submit(batch, attempt)
            if not conflicts:
                return
            tasks = await self._find(conflicts)
        for name, task in tasks.items():
            id_ = name if task is None else task.id
            detail = f"the task {id_} has changed during each of {MAX_TRIES} tries: try again"
            self._results[name] = rules.refused(id_, detail).result

    async def _submit(self, steps: Sequence[_Step], attempt: int) -> list[str]:
        """Submit each step's modification and record its result. Return the ``name`` of each step to try again."""
        has_keys = (
            self._request.idempotency_key and self._before is None and not self._request.dry_run
        )
        sent = [step for step in steps if has_keys or step.plan.modification]
        if self._request.dry_run and self._is_filter:
            # With a filter, a dry run tries modifications only to check the client's permissions. Permissions apply to
            # whole queues, so one task per queue is enough.
            sent = list({step.task and step.task.queue: step for step in sent}.values())
        self._results |= {step.name: step.plan.result for step in steps}
        for step in sent:
            # Record no result for this task until the outcome of its modification is known.
            del self._results[step.name]
        if self._request.dry_run:
            replies = [await self._dry_run(step) for step in sent]
        else:
            keys = [self._key_of(step, attempt) if has_keys else "" for step in sent]
            replies = await self._run(list(map(self._operation_of, sent, keys)))
        conflicts = []
        errors = []
        for step, reply in zip(sent, replies, strict=True):
            id_ = step.plan.result.id
            if isinstance(reply, wire.ModifyReply):
                after = next(iter(reply.changed), None)
                is_dry = self._request.dry_run
                self._results[step.name] = step.plan.result if is_dry else self._result(step, after)
            elif reply.code == "dependency" and reply.failed[0].part != DEPEND:
                conflicts.append(step.name)
            elif reply.code == "dependency":
                # This failure comes from ``rules.probe``, a modification that always fails and is sent for a task that
                # needs no change. If ``step.plan.modification`` is set, no probe was sent this time. In that case the
                # client has retried its request, and ``reply`` is the stored outcome of the original request's probe.
                nothing = rules.unchanged(id_, "has changed since this request was first sent")
                self._results[step.name] = (nothing if step.plan.modification else step.plan).result
            elif reply.code in _TASK_ERRORS:
                self._results[step.name] = rules.refused(id_, reply.detail).result
                self._obstacle = self._obstacle or (
                    reply if reply.code in _TASK_ERRORS[2:] else None
                )
            else:
                errors.append(reply)
        if errors:
            raise next((error for error in errors if error.code == "outcome_unknown"), errors[0])
        return conflicts

    async def _apply_page(self, tasks: Sequence[wire.Task], before: int) -> None:
        """Like :meth:`_apply`, but skip the tasks that are newer than ``before``.

        Tasks that need the same change share one modification, which is much cheaper.
        """
        alike = defaultdict[object, list[wire.Task]](list)
        for task in tasks:
            if not self._is_later(task, before):
                alike[rules.likeness(task)].append(task)
        # Start with the tasks that cannot be batched, ``alike[None]``. Such a task may depend on a task in one of the
        # batches, and could start to run if its dependency were changed first.
        await self._apply({task.id: task for task in alike.pop(None, ())})
        size = min(BATCH_TASKS, self._client.limits.max_operations)
        for batch in [
            group[at : at + size] for group in alike.values() for at in range(0, len(group), size)
        ]:
            if not await self._apply_one_plan(batch):
                await self._apply({task.id: task for task in batch})

    async def _apply_one_plan(self, tasks: Sequence[wire.Task]) -> bool:
        """Plan the change of the first task, and make the same change to all ``tasks`` in one modification.

        Return whether that succeeded. If the result is False, all tasks are unchanged.
        """
        step = await self._step(tasks[0].id, tasks[0])
        if step.plan.modification is None:
            return False
        if self._request.dry_run:
            if isinstance(await self._dry_run(step), Refusal):
                return False
        else:
            template = self._operation_of(step, "")
            changes = _for_each(template.changes, tasks)
            deletes = _for_each(template.deletes, tasks)
            operation = template._replace(changes=changes, deletes=deletes)
            self._index, (outcome,) = await self._client.run([operation])
            if isinstance(outcome, Refused):
                return False
            responses.checked(outcome, self._index, Modified)
        self._results |= {task.id: replace(step.plan.result, id=task.id) for task in tasks}
        return True

    def _key_of(self, step: _Step, attempt: int) -> str:
        """Return the idempotency key for one attempt on one task.

        The first attempt on the first task uses the request's idempotency key unchanged. That lets the client delete
        the key, and detects a client that reuses the key for a different request. All other attempts use a derived key.
        """
        key: str = self._request.idempotency_key
        if not attempt and step.name in ("", *(self._request.ids or ())[:1]):
            return key
        return blake2b(json.encode([key, step.name, attempt]), digest_size=_KEY_BYTES).hexdigest()

    def _operation_of(self, step: _Step, key: str) -> op.Modify:
        document = step.plan.modification or rules.probe(step.plan.result.id or _NO_TASK)
        operation = requests.modify_of(self._client, document)
        if not key:
            return operation
        header = op.header_of(operation)._replace(key=key, fingerprint=self._fingerprint)
        return operation._replace(header=header)

    async def _run(self, operations: Sequence[op.Modify]) -> list[wire.ModifyReply | Refusal]:
        replies: list[wire.ModifyReply | Refusal] = []
        if operations:
            self._index, outcomes = await self._client.run(operations)
            for outcome in outcomes:
                try:
                    replies.append(responses.render_modify(self._index, outcome))
                except Refusal as refusal:
                    replies.append(refusal)
        return replies

    async def _dry_run(self, step: _Step) -> wire.ModifyReply | Refusal:
        assert step.plan.modification is not None
        document = replace(step.plan.modification, dry_run=True)
        try:
            reply: wire.ModifyReply = (await self._call(self._client, "modify", document))[1]
        except Refusal as refusal:
            return refusal
        return reply


def _for_each(parts: Sequence[Any], tasks: Sequence[wire.Task]) -> list[Any]:
    """Repeat each change or delete in ``parts`` for every task, filling in that task's id and version."""
    return [part._replace(id=task.id, version=task.version) for part in parts for task in tasks]


def _summarized(reply: api.ActionReply, max_results: int) -> api.ActionReply:
    """Count the results of a reply by outcome, and keep only the first ``max_results`` of each outcome."""
    results = reply.results
    reply.results = []
    counts = reply.counts
    for result in results:
        counts[result.outcome] = count = counts.get(result.outcome, 0) + 1
        reply.needs_fork += result.needs_fork
        reply.undoable += result.undoable
        if count <= max_results:
            reply.results.append(result)
    return reply


def _check(request: api.ActionRequest) -> None:
    check_claimant(request.claimant)
    check_ids(request.ids or [], "ids")
    check_key_prefix(request.key_prefix or "")
    if request.idempotency_key:
        check_key(request.idempotency_key)
    if request.queue:
        check_queue(request.queue, "queue")
    if request.key and (request.ids or not request.queue):
        raise Refusal("invalid", "key needs queue, and cannot be combined with ids", field="key")
    has_state = request.state and not _is_undo(request)
    has_filter = request.path or has_state or request.cursor or request.filters()
    if (request.ids or request.key) and has_filter:
        detail = "ids and key cannot be combined with path, state, a filter or cursor"
        raise Refusal("invalid", detail, field="ids")
    if not (request.ids or request.queue or request.path):
        raise Refusal("invalid", "ids, queue or path must be given", field="ids")


def _is_undo(request: api.ActionRequest) -> bool:
    return isinstance(request, api.RequeueRequest) and request.state == "cancelled"


def _permission_for(modification: wire.ModifyRequest, task: wire.Task) -> int:
    """Return the permission that a modification needs on the queue of its task."""
    stays = any(
        change.queue in (UNSET, task.queue) and change.reason_code != "deleted"
        for change in modification.changes
    )
    return permissions.CHANGE if stays else permissions.DELETE


def _rank(task: wire.Task | None) -> tuple[int, int]:
    """Return a sort key for the order in which tasks are modified.

    1. Tasks that wait for dependencies, from newest to oldest. Such a task could start to run if its dependency were
       cancelled first.
    2. Other tasks without a parent workflow.
    3. Children of workflows. They come last, so that a workflow is cancelled before it can react to their cancellation.
    """
    if task is None or task.after:
        return 0, 0 if task is None else -task.created
    return (2 if task.parent else 1), task.created


class _Cancel(_Action):
    """Executes a ``cancel`` request.

    If a filter matches the children of a workflow, the request cancels them directly. It cannot rely on the workflow to
    cancel them: the workflow needs a worker slot for that, and its children may occupy all slots.

    A workflow must be cancelled before its children. Otherwise it could catch their cancellations as errors and
    continue.
    """

    permission = permissions.CHANGE
    _request: api.CancelRequest

    def __init__(self, call: Call, client: ServiceApi, request: api.CancelRequest) -> None:
        super().__init__(call, client, request)
        # The ancestor workflows of the selected tasks. They are read only if the request selects by a filter.
        self._ancestry = Ancestry()
        self._keeping: dict[str, KeepingRow] = {}  # a cache, by queue
        # How many tasks of this page would take more memory as cancelled. It stays 0 without a filter.
        self._room_needed = 0

    async def _by_filter(self) -> api.ActionReply:
        reply = await super()._by_filter()
        if self._request.dry_run:
            rooms = [keeping.room for keeping in self._keeping.values() if not keeping.undo_ms]
            reply.room = min(rooms, default=UNSET)
        return reply

    def _passes(self) -> Sequence[States]:
        state = self._request.state
        if state in ("finished", "cancelled"):
            raise Refusal("invalid", f"a job that is {state} cannot be cancelled", field="state")
        if state:
            return [(state,)]
        # Cancel blocked jobs in a first pass, so that they cannot start when their dependencies are cancelled. The
        # second pass covers all active states, even "blocked", because more jobs may have become blocked meanwhile. A
        # dry run omits "blocked" from the second pass, to avoid counting the same jobs twice.
        return [
            ("blocked",),
            [active for active in ACTIVE if active != "blocked" or not self._request.dry_run],
        ]

    def _matches(self, task: wire.Task) -> bool:
        return super()._matches(task) and has_words(task.err, self._filter.err)

    def _is_later(self, task: wire.Task, before: int) -> bool:
        if self._request.state == "failed":
            return task.modified > before
        # If a task's parent workflow is being cancelled, select the task even if it is newer than ``before``. The
        # workflow may have started more children while the operator was confirming the command.
        return task.created > before and task.parent not in self._ancestry.cancelling

    async def _apply_page(self, tasks: Sequence[wire.Task], before: int) -> None:
        """Cancel a page of tasks.

        The tasks' ancestor workflows are cancelled first, from the top down, if they match the filter. That includes
        ancestors that belong to a later page.
        """
        ancestry = self._ancestry
        # A listing also has the errors in which ``err`` is a part of a longer word.
        tasks = [task for task in tasks if has_words(task.err, self._filter.err)]
        listed = {task.id for task in tasks}
        self._room_needed = sum(map(takes_room, tasks))
        await ancestry.read(self._reader, tasks)
        # Collect the tasks to cancel first: blocked tasks and ancestors. A blocked task could start to run if its
        # dependency were cancelled earlier.
        first = {task.id: task for task in tasks if task.after and not task.parent}
        first |= {ancestor.id: ancestor for task in tasks for ancestor in ancestry.ancestors(task)}
        levels = defaultdict[int, list[wire.Task]](list)
        for task in first.values():
            if await self._is_selected(task):
                levels[len(ancestry.ancestors(task))].append(task)
        for _, level in sorted(levels.items()):
            await super()._apply_page(level, before)
            for id_ in self._results.keys() & {task.id for task in level}:
                is_changed = self._results[id_].outcome in api.CHANGED
                if is_changed:
                    ancestry.cancelling.add(id_)
                if id_ not in listed and (self._request.dry_run or not is_changed):
                    # This ancestor belongs to another page, which reports it. Do not count it twice.
                    del self._results[id_]
        others = [task for task in tasks if task.id not in first]
        # Cleanup must not share a modification with other tasks, because only the first task of a batch is planned.
        await self._apply({task.id: task for task in others if self._is_spared_cleanup(task)})
        await super()._apply_page(
            [task for task in others if not self._is_spared_cleanup(task)], before
        )

    def _is_spared_cleanup(self, task: wire.Task) -> bool:
        """Return whether a task is cleanup, which cancelling its group may have caused, and is not dead-lettered."""
        return (
            bool(self._request.group)
            and task.id in self._ancestry.cleanup
            and task.state != "failed"
        )

    async def _is_left_to_parent(self, task: wire.Task) -> bool:
        ancestors = self._ancestry.ancestors(task)
        cancelling = self._ancestry.cancelling
        is_shielded = len(ancestors) == MAX_DEPTH or any(
            member.id in self._ancestry.shielded for member in [task, *ancestors][:-1]
        )
        # A workflow can protect (shield) a child from cancellation. A dead-lettered child loses that protection,
        # because its workflow keeps waiting until an operator requeues or cancels the child.
        is_shielded &= task.state != "failed"
        for ancestor in ancestors:
            if ancestor.id in cancelling or await self._is_selected(ancestor):
                return is_shielded or task.parent not in cancelling
        # No ancestor is being cancelled. Skip a shielded child only if the request filters by group, key prefix or
        # time, because those filters can match a child by accident.
        request = self._request
        return is_shielded and bool(request.group or request.key_prefix or request.since)

    async def _plan(self, task: wire.Task) -> Plan:
        if task.id in self._ancestry.cancelling:
            return rules.unchanged(task.id, "is already being cancelled")
        if task.parent and await self._is_left_to_parent(task):
            return rules.unchanged(task.id, f"is left to its workflow {task.parent}")
        if self._is_spared_cleanup(task):
            return rules.unchanged(task.id, "cleans up after a workflow")
        if not task.kind and task.state == "running":
            # ``kind`` says whether a task is a job or a workflow. It is unset if the task was enqueued before a worker
            # declared its function, so take the kind from the queue.
            queues = (await self._read("queues", QueuesRequest(exact=[task.queue]))).queues
            task = replace(task, kind=next((queue.kind for queue in queues), UNSET))
        plan = await self._cancellation(task)
        # Newer tasks with the same key may be waiting to replace this task. Cancel them in the same modification, so
        # that none of them starts.
        for replacement in self._replacements:
            more = (await self._cancellation(replacement)).modification
            if (
                plan.modification
                and more
                and not (self._before and self._is_later(replacement, self._before))
            ):
                plan.modification.changes += more.changes
        # A workflow that has started does not end at once, so its result is "cancel_requested". A dry run must predict
        # that result. It checks for a journal, which shows that the workflow has started.
        if (
            self._request.dry_run
            and plan.modification
            and task.kind == "workflow"
            and await self._has_journal(task)
        ):
            return plan._replace(result=rules.cancel_requested(task))
        return plan

    async def _cancellation(self, task: wire.Task) -> Plan:
        """Plan a cancellation. If the store has no room to keep this page, delete or refuse the task instead."""
        if task.queue not in self._keeping:
            self._keeping[task.queue] = await keeping_in(self._reader, task.queue)
        keeping = self._keeping[task.queue]
        plan = rules.cancellation(task, self._request, keeping)
        if (
            self._room_needed <= keeping.room
            or not takes_room(task)
            or plan.result.outcome != "cancelled"
        ):
            return plan
        if task.kind == "workflow" and await self._has_journal(task):
            return plan  # a fork, which has steps to compensate
        if keeping.undo_ms or not await self._allows(permissions.DELETE, task.queue):
            self._obstacle = self._obstacle or Refusal("store_full", NO_ROOM)
            return rules.refused(task.id, NO_ROOM)
        return rules.deletion(task, self._request)

    async def _has_journal(self, task: wire.Task) -> bool:
        try:
            return bool((await self._read("logs", LogsRequest(id=task.id))).journal.end)
        except Refusal as refusal:
            if refusal.code != "task_not_found":
                raise
            return False

    def _result(self, step: _Step, after: wire.Task | None) -> api.ActionResult:
        if after is None:
            return api.ActionResult(id=step.plan.result.id, outcome="deleted")
        if after.cancelled:
            undoable = bool(after.was_due) or step.plan.result.undoable
            return api.ActionResult(id=after.id, outcome="cancelled", undoable=undoable)
        # ``step.task`` and ``after`` can be different tasks if the client has retried a request that selects by key.
        # Then ``after`` is the task that the original request changed, and ``step.task`` is a newer task with that key.
        return rules.cancel_requested(
            step.task if step.task and step.task.id == after.id else after
        )


class _Requeue(_Action):
    permission = permissions.DELETE  # moving a task out of a queue needs ``delete`` on that queue
    _request: api.RequeueRequest

    def _passes(self) -> Sequence[States]:
        state = self._request.state
        if state not in (UNSET, "failed", "retrying"):
            detail = "a filter requeues only failed, retrying and cancelled jobs"
            raise Refusal("invalid", detail, field="state")
        return [(state,) if state else ("failed", "retrying")]

    def _is_later(self, task: wire.Task, before: int) -> bool:
        return task.modified > before

    async def _plan(self, task: wire.Task) -> Plan:
        if self._is_filter and task.parent and is_done_queue(task.queue):
            parent = await self._parent(task.parent)
            # Skip the child if its workflow has handled the failure, or if this request requeues the workflow itself.
            if parent is None or parent.state != "failed" or await self._is_selected(parent):
                return rules.unchanged(task.id, f"is left to its workflow {task.parent}")
        if task.kind == "workflow" and task.state in ("failed", "finished", "cancelled"):
            for workflow in (await self._read("workflows", WorkflowsRequest(id=task.id))).workflows:
                if workflow.requeue_refusal:
                    return rules.refused(
                        task.id, workflow.requeue_refusal, needs_fork=not task.after_needs
                    )
        if is_done_queue(task.queue):
            # Name the queue too, because a task in another shard can have the same id.
            query = wire.TasksRequest(queue=task.queue, id=[task.id])
            with_value = await self._read("tasks", query)
            # Copy only ``job_header`` from the second read. Keep the version from the first read, so that the
            # modification fails if the task has changed in between.
            task = replace(
                task, job_header=next((reread.job_header for reread in with_value.tasks), UNSET)
            )
            if gone := await self._missing_argument(task):
                why = f"its argument, the job {gone}, is no longer kept. Enqueue both again"
                return rules.refused(task.id, f"the job {task.id} cannot be requeued: {why}")
        return rules.requeue(task, self._request)

    async def _missing_argument(self, task: wire.Task) -> str:
        """Return the id of a job that is an argument of ``task`` but no longer exists; "" if all such jobs exist."""
        if not (ids := argument_jobs(task.job_header or b"")[: api.MAX_IDS]):
            return ""
        query = wire.TasksRequest(id=ids, omit_values=True)
        try:
            found = {job.id for job in (await self._read("tasks", query)).tasks}
        except Refusal as refusal:
            # The ids come from the job's producer, and may be malformed. Treat such jobs as missing.
            if refusal.code not in ("invalid", "too_large"):
                raise
            found = set()
        return next((id_ for id_ in ids if id_ not in found), "")

    def _result(self, step: _Step, after: wire.Task | None) -> api.ActionResult:
        return api.ActionResult(id=step.name if after is None else after.id, outcome="requeued")


class _Undo(_Requeue):
    """Executes a ``requeue`` request with the state ``cancelled``."""

    def _passes(self) -> Sequence[States]:
        if not self._request.since:
            detail = "the state cancelled needs since, or it would also undo older cancellations"
            raise Refusal("invalid", detail, field="since")
        return [("cancelled",)]

    async def _plan(self, task: wire.Task) -> Plan:
        return rules.undo(task, self._request)


async def cancel(
    call: Call, client: ServiceApi, document: api.CancelRequest
) -> tuple[int, api.ActionReply]:
    """Cancel the selected tasks.

    Raises ``Refusal``. Its code is ``outcome_unknown`` if some tasks may have been changed before the error.
    """
    return await _Cancel(call, client, document).run()


async def requeue(
    call: Call, client: ServiceApi, document: api.RequeueRequest
) -> tuple[int, api.ActionReply]:
    """Requeue the selected tasks. Raises as :func:`cancel`."""
    if document.to:
        check_queue(document.to, "to")
    if not _is_undo(document):
        return await _Requeue(call, client, document).run()
    if client.status().log_format < UNDO.log_format:
        raise Refusal("invalid", upgrade_note([UNDO]), field="state")
    return await _Undo(call, client, document).run()
