"""Handle the requests that read, set, pause, resume, trigger and delete schedules.

Each handler first checks the client's permissions, and then acts with the node's own permissions.

A schedule is stored in a task. To change the schedule, a handler reads that task, and writes it back on the condition
that the task's version is unchanged. After a conflict, the handler starts over. This works even while the scheduler has
claimed the task, and does not lose a run that is due.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from typing import Final

from msgspec import UNSET, Raw, json
from msgspec.structs import asdict, replace

from raftq.wire import documents as wire
from raftq.wire import schedule_documents as api
from raftq.wire.jobs import NewJobReply, is_under
from raftq.wire.names import FUNCTIONS_SUFFIX, prefix_of, schedules_queue
from raftq.wire.queues import QueuesRequest
from raftq.wire.schedules import check_unambiguous, normalized
from raftq_cluster.apis.jobs import rules
from raftq_cluster.apis.jobs.listing import MAX_PAGES
from raftq_cluster.apis.jobs.queue_walk import QueueWalk, at_path
from raftq_cluster.apis.kinds import AsyncVerb, Call, Verb
from raftq_cluster.apis.shard_rules import LOCAL
from raftq_cluster.backends.api import FIRST_PAGE
from raftq_cluster.core.handlers.guards.authorization import forbidden
from raftq_cluster.core.operations import UNLIMITED
from raftq_cluster.core.outcomes import Modified, Refused
from raftq_cluster.core.permissions import ADMIN, ALL, CHANGE, DELETE, INSERT, READ
from raftq_cluster.core.queries import Time
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks import paths
from raftq_cluster.service.checks.names import check_queue, check_task_key
from raftq_cluster.service.protocol.long_replies import compute
from raftq_cluster.service.protocol.requests import with_fingerprint
from raftq_cluster.service.protocol.responses import checked, task_document
from raftq_cluster.service.refusals import Refusal, over_limit, refusal_of
from raftq_cluster.service.schedules import runs
from raftq_cluster.service.schedules.stored import UNREADABLE, StoredSchedule, decode_schedule

# The limit on a schedule's arguments is low, because the whole schedule is written to the log again for every run.
MAX_ARGUMENT_BYTES: Final = 16 << 10
NEXT_TIMES: Final = 5
_MAX_TRIES: Final = 20
_MAX_SKEW_MS: Final = 10_000
# A request that changes nothing must still store its outcome under its idempotency key. To do so, it submits a
# modification that fails on purpose, by requiring an impossible version of a doc. The doc has one of these two ids. The
# stored failure includes the id, so a retry can tell whether the request was refused or had nothing to change.
_REFUSED = "refused"
_UNCHANGED = "unchanged"
# Once the values in a reply reach this size, no further page of schedules is read.
_ENOUGH_BYTES: Final = 2**20


class _Access:
    """Reads and modifies one schedule for one request. :meth:`read` sets ``index``, ``task`` and ``now_ms``."""

    def __init__(
        self, call: Call, client: ServiceApi, request: api.ScheduleRequest | api.GetScheduleRequest
    ) -> None:
        check_queue(request.queue)
        check_task_key(request.key)
        if not runs.is_function(request.queue):
            detail = f"{request.queue} is no function: write /APP/FUNCTION"
            raise Refusal("invalid", detail, field="queue")
        self._call = call
        self._client = client
        self._request = request
        self.queue = schedules_queue(request.queue)
        check_queue(self.queue)
        self.key = runs.task_key(request.queue, request.key)
        self._node = client.with_permissions(ALL & ~ADMIN, self.queue, request.queue)
        self.task: wire.Task | None = None
        self.index = self.now_ms = 0

    async def require(self, *permissions: int, enqueues: bool = False) -> None:
        """Raise ``forbidden`` unless the client has ``permissions`` on the queue that stores the app's schedules.

        With ``enqueues``, the client also needs ``insert`` on the scheduled function's queue.
        """
        needs = [(permission, self.queue) for permission in permissions]
        needs += [(INSERT, self._request.queue)] if enqueues else []
        if self._request.key == api.IN_CODE and permissions != (READ,):
            needs.append((CHANGE, self._request.queue.rpartition("/")[0] + FUNCTIONS_SUFFIX))
        for permission, name in needs:
            if not await self._client.allows(permission, name):
                raise refusal_of(forbidden(permission, name))

    async def read(self) -> None:
        listing = wire.TasksRequest(queue=self.queue, key=self.key)
        self.index, reply = await self._call(self._node, "tasks", listing)
        self.task = next(iter(reply.tasks), None)
        now_ms = (await self._client.read(Time(), stale=True)).value
        modified = self.task.modified if self.task else 0
        # Normally, use the later of this node's time and the task's modification time, because the schedule may be
        # stored on another shard whose clock is ahead.
        #
        # Without shards, a modification time far in the future has another cause: the task was imported from a cluster
        # with a wrong clock. Ignore such a time.
        is_imported = not self._client.shards and modified > now_ms + _MAX_SKEW_MS
        self.now_ms = now_ms if is_imported else max(now_ms, modified)

    def missing(self) -> Refusal:
        which = f"with the key {self._request.key!r}" if self._request.key else "in its code"
        return Refusal("schedule_not_found", f"{self._request.queue} has no schedule {which}")

    def found(self) -> tuple[wire.Task, StoredSchedule]:
        """Return the task that :meth:`read` has found, and the schedule that is stored in its value.

        Raise ``Refusal`` if there is no such task, or an error in ``UNREADABLE`` if the value cannot be decoded.
        """
        if self.task is None:
            raise self.missing()
        return self.task, decode_schedule(self.task.value or b"")

    def check_new_expression(self, text: str) -> None:
        """Refuse an ambiguous cron expression, unless the schedule that :meth:`read` has found already has it."""
        with suppress(*UNREADABLE):
            if self.task is not None and self.found()[1].schedule.split() == text.split():
                return
        try:
            check_unambiguous(text)
        except ValueError as error:
            raise Refusal("invalid", f"{self._request.queue}: {error}", field="schedule") from None

    async def open_runs(self, schedule: StoredSchedule) -> list[wire.Task]:
        rows = (await self._node.read(runs.open_runs(schedule))).value
        return [task_document(row, with_value=False, now_ms=self.now_ms) for row in rows]

    async def write(
        self, plan: Callable[[], Awaitable[wire.ModifyRequest | None]]
    ) -> Modified | None:
        """Read the schedule and apply the modification that ``plan`` returns, retrying after conflicts.

        Return None if nothing was applied.

        If ``plan`` raises a refusal or has nothing to change, that outcome is still recorded under the request's
        idempotency key (see :meth:`_probe`). Otherwise a late retry would be treated as a new request. For example, a
        retried pause could undo a resume that came in between.
        """
        request = self._request
        assert isinstance(request, api.ScheduleRequest)
        for _ in range(_MAX_TRIES):
            await self.read()
            self._check_group(request)
            refusal = self.missing()
            try:
                document = await plan()
            except UNREADABLE as error:
                raise Refusal("invalid", str(error)) from None
            except Refusal as error:
                if request.dry_run or not request.idempotency_key or error.problem().retryable:
                    raise
                refusal = error
                document = self._probe(_REFUSED)
            if request.dry_run or not (document or request.idempotency_key):
                return None
            document = document or self._probe(_UNCHANGED)
            holder = rules.acting_on(self.task, request.claimant) if self.task else None
            document.claimant = holder.claimant if holder else request.claimant
            document.by = holder.by if holder else ""
            document.idempotency_key = request.idempotency_key
            modify = runs.operation_of(self._client, document, request.key, self.now_ms)
            self.index, (outcome,) = await self._node.run([with_fingerprint(modify, request)])
            if not (isinstance(outcome, Refused) and outcome.code == "dependency"):
                break
            if outcome.failed[0].id == _REFUSED:
                raise refusal
            if outcome.failed[0].id == _UNCHANGED:
                return None
            # The idempotency key now has this conflict as its stored outcome, so derive a new key for the next attempt.
            # A client's retry derives the same sequence of keys.
            if used := request.idempotency_key.encode():
                request = replace(
                    request, idempotency_key=blake2b(used, digest_size=16).hexdigest()
                )
        return checked(outcome, self.index, Modified)

    def _probe(self, id_: str) -> wire.ModifyRequest:
        """Return a modification that fails on purpose, so that an outcome is stored under the idempotency key.

        The modification requires an impossible version of a doc. ``rules.probe`` does the same with a task. A doc is
        used here because its namespace routes the modification to the shard that stores the schedule.
        """
        doc = wire.DocDepend(namespace=self.queue, id=id_, version=rules.IMPOSSIBLE_VERSION)
        return wire.ModifyRequest(doc_depends=[doc])

    def _check_group(self, request: api.ScheduleRequest) -> None:
        names_group = request.group or isinstance(request, api.SetScheduleRequest)
        if self.task is not None and names_group and (self.task.group or "") != request.group:
            detail = (
                f"the schedule {request.key!r} of {request.queue} has {'another' if self.task.group else 'no'} group:"
                f" {'put the group into the key' if request.group else 'name it'}, or delete that schedule first"
            )
            raise Refusal("invalid", detail, field="group")


async def set_schedule(
    call: Call, client: ServiceApi, request: api.SetScheduleRequest
) -> tuple[int, api.ScheduleReply]:
    """Create, replace or end a schedule. Raises ``Refusal``."""
    access = _Access(call, client, request)
    await access.require(INSERT, CHANGE, enqueues=True)
    if client.shards and prefix_of(request.queue) != prefix_of(access.queue):
        detail = f"with shards, a scheduled function needs an app: write /APP{request.queue}"
        raise Refusal("invalid", detail, field="queue")
    # Take turns with other slow requests. Finding the next due time can block the event loop for milliseconds if the
    # cron expression rarely matches.
    await client.wait_for_slot()
    wanted = planned = _requested(request, client.tenant.removeprefix(UNLIMITED))

    async def plan() -> wire.ModifyRequest | None:
        nonlocal planned
        task = access.task
        planned = wanted.with_due(wanted.next_ms(access.now_ms))
        access.check_new_expression(wanted.schedule)
        if task is None:
            insert = wire.Insert(queue=access.queue, key=access.key, if_key_exists="fail")
            insert.value = Raw(json.encode(planned))
            insert.at = planned.due or 0
            insert.group = request.group
            insert.priority = request.priority
            return None if planned.due is None else wire.ModifyRequest(inserts=[insert])
        # If the stored schedule is unreadable, replace it without taking over its state.
        with suppress(*UNREADABLE):
            planned = wanted.replacing(
                access.found()[1], access.now_ms, has_new_priority=task.priority != request.priority
            )
        if planned.paused:
            # A schedule without further runs is normally deleted. Keep it if it is paused and defined in code, because
            # a later deploy can add runs, and the operator's pause must still apply then.
            stays = bool(planned.due) or request.key == api.IN_CODE
            planned = replace(planned.with_due(None), paused=stays)
        if (task.value, task.priority) == (Raw(json.encode(planned)), request.priority):
            return None
        return runs.storing(wire.ModifyRequest(), replace(task, priority=request.priority), planned)

    await access.write(plan)
    return access.index, api.ScheduleReply(due=planned.due, paused=planned.paused)


def _requested(request: api.SetScheduleRequest, set_by: str) -> StoredSchedule:
    """Validate a request, and copy its fields to a ``StoredSchedule`` by name. ``due`` is left unset."""
    size = sum(len(value) for value in (request.arguments, request.meta) if value is not UNSET)
    size += len(json.encode(request.headers)) if request.headers else 0
    if size > MAX_ARGUMENT_BYTES:
        what = f"the arguments and headers have {size} bytes"
        raise over_limit(
            "too_large", what, "max_schedule_argument_bytes", MAX_ARGUMENT_BYTES, "arguments"
        )
    fields = {name: getattr(request, name, UNSET) for name in StoredSchedule.__struct_fields__}
    fields["schedule"] = normalized(request.schedule)
    for name in ("arguments", "meta"):
        try:
            json.decode(fields[name] or b"{}", type=dict)
        except UNREADABLE as error:
            raise Refusal("invalid", f"{name}: {error}", field=name) from None
        # Remove whitespace from the JSON, so that a mere change of formatting does not count as changed arguments.
        fields[name] = Raw(json.format(fields[name] or b"{}", indent=-1))
    return StoredSchedule(
        **{name: value for name, value in fields.items() if value is not UNSET}, set_by=set_by
    )


async def pause_or_resume(
    call: Call, client: ServiceApi, request: api.PauseScheduleRequest | api.ResumeScheduleRequest
) -> tuple[int, api.ScheduleReply]:
    """Pause or resume a schedule. Raises ``Refusal``."""
    access = _Access(call, client, request)
    reply = api.ScheduleReply(due=None, paused=isinstance(request, api.PauseScheduleRequest))
    await access.require(CHANGE, enqueues=not reply.paused)
    await client.wait_for_slot()

    async def plan() -> wire.ModifyRequest | None:
        task, schedule = access.found()
        if schedule.paused == reply.paused:
            # The schedule is already in the requested state. Do not recompute its due time, because that would drop an
            # overdue run.
            reply.due = schedule.due
            return None
        reply.due = None if reply.paused else schedule.next_ms(access.now_ms)
        changed = replace(schedule.with_due(reply.due), paused=reply.paused, undeclared_since=None)
        return runs.storing(wire.ModifyRequest(), task, changed)

    await access.write(plan)
    return access.index, reply


async def trigger_schedule(
    call: Call, client: ServiceApi, request: api.TriggerScheduleRequest
) -> tuple[int, NewJobReply]:
    """Enqueue a run now. Raises ``Refusal``."""
    access = _Access(call, client, request)
    await access.require(READ, enqueues=True)

    async def plan() -> wire.ModifyRequest:
        task, schedule = access.found()
        open_runs = [] if schedule.overlap else await access.open_runs(schedule)
        return runs.trigger(task, schedule, open_runs, client.new_id())

    modified = await access.write(plan)
    id_ = "" if modified is None else modified.inserted[0].id
    return access.index, NewJobReply(id=id_, queue=request.queue)


async def delete_schedule(
    call: Call, client: ServiceApi, request: api.DeleteScheduleRequest
) -> tuple[int, api.DeleteScheduleReply]:
    """Delete a schedule, even if this node cannot decode it. Raises ``Refusal``."""
    access = _Access(call, client, request)
    await access.require(DELETE)

    async def plan() -> wire.ModifyRequest | None:
        if (task := access.task) is None:
            return None
        return wire.ModifyRequest(deletes=[wire.Delete(id=task.id, version=task.version)])

    modified = await access.write(plan)
    deleted = (access.task if request.dry_run else modified) is not None
    return access.index, api.DeleteScheduleReply(deleted=deleted)


async def get_schedule(
    call: Call, client: ServiceApi, request: api.GetScheduleRequest
) -> tuple[int, api.ScheduleInfo]:
    """Return a schedule with its next due times and its unfinished runs. Raises ``Refusal``."""
    access = _Access(call, client, request)
    await access.require(READ)
    await access.read()
    if access.task is None:
        raise access.missing()
    if not (infos := _infos_of([access.task])):
        raise Refusal("invalid", "this node cannot read the schedule: set it again, or delete it")
    (info,) = infos
    _, schedule = access.found()
    await client.wait_for_slot()
    # If the times cannot be computed, omit them. The scheduler records the error when the schedule is due.
    with suppress(*UNREADABLE):
        while schedule.due is not None and len(info.next_times) < NEXT_TIMES:
            info.next_times.append(schedule.due)
            schedule = schedule.advanced(max(schedule.due, access.now_ms))
    if await client.allows(READ, request.queue):
        info.runs = await access.open_runs(schedule)
    return access.index, info


async def list_schedules(
    call: Call, client: ServiceApi, request: api.SchedulesRequest
) -> tuple[int, api.SchedulesReply]:
    """Return a page of schedules. A cursor is ``POSITION:QUEUE``. Raises ``Refusal``."""
    path = paths.name_of(request.path)
    position, _, first = request.cursor.partition(":")
    query = at_path(request.path, first, MAX_PAGES + 1)._replace(of_schedules=True)
    walk = QueueWalk(client, query)
    names, index = await walk.take(query.limit), walk.index
    # Schedules are stored per app. So if ``path`` names a function, such as "/shop/mail", also search
    # "/shop/raftq-schedules", which is not below that path.
    beside = schedules_queue(path)
    queues = (await call(client, "queues", QueuesRequest(exact=[beside])))[1].queues
    names = sorted(
        {
            *names,
            *[queue.name for queue in queues if queue.role == "schedules" and queue.name >= first],
        }
    )
    position = position if names[:1] == [first] else FIRST_PAGE
    tasks: list[wire.Task] = []
    size_bytes = 0
    for _ in range(MAX_PAGES):
        if not names or len(tasks) >= request.limit or size_bytes >= _ENOUGH_BYTES:
            break
        listing = wire.TasksRequest(queue=names[0], group=request.group, cursor=position)
        listing.limit = min(request.limit - len(tasks), 100)
        # Use a text search to avoid reading all schedules. Its false positives are filtered out below.
        if request.key is not UNSET or (path and names[0] == beside):
            part = {"queue": path} if request.key is UNSET else {"key": request.key}
            listing.text = json.encode(part).decode()[1:-1][:256]
        index, page = await call(client, "tasks", listing)
        tasks += page.tasks
        size_bytes += sum(len(task.value or b"") for task in page.tasks)
        position, names = (page.next, names) if page.next else (FIRST_PAGE, names[1:])
    infos = await compute(client, size_bytes, lambda: _infos_of(tasks))
    infos = [
        info
        for info in infos
        if request.key in (UNSET, info.key) and (not path or is_under(info.queue, path))
    ]
    return index, api.SchedulesReply(
        schedules=infos, next=f"{position}:{names[0]}" if names else UNSET
    )


def _infos_of(tasks: list[wire.Task]) -> list[api.ScheduleInfo]:
    """Decode the schedules that these tasks store.

    Unreadable schedules are skipped. They show up in the list of problems once they are due.
    """
    infos = []
    for task in tasks:
        with suppress(*UNREADABLE):
            fields = asdict(decode_schedule(task.value or b""))
            for name in fields.keys() - api.ScheduleInfo.__struct_fields__:
                del fields[name]
            for name in ("arguments", "meta"):  # as Raw, numbers keep all their digits
                fields[name] = json.decode(fields[name], type=dict[str, Raw])
            fields |= {"group": task.group or "", "priority": task.priority, "error": task.err}
            infos.append(api.ScheduleInfo(**fields, created=task.created))
    return infos


def schedule_verbs(call: Call) -> tuple[Verb, ...]:
    """Return the rows of the table of verbs."""
    return (
        AsyncVerb("set_schedule", partial(set_schedule, call), LOCAL),
        AsyncVerb("delete_schedule", partial(delete_schedule, call), LOCAL),
        AsyncVerb("pause_schedule", partial(pause_or_resume, call), LOCAL),
        AsyncVerb("resume_schedule", partial(pause_or_resume, call), LOCAL),
        AsyncVerb("trigger_schedule", partial(trigger_schedule, call), LOCAL),
        AsyncVerb("schedule", partial(get_schedule, call), LOCAL),
        AsyncVerb("schedules", partial(list_schedules, call), LOCAL),
    )
