"""Check and apply the main *parts* of a modification: its inserts, changes, deletes and depends.

The module ``modify`` runs the whole operation. The function ``failures`` checks every part. It lists all parts
that fail, so that a client learns everything from one attempt. If no part fails, the function ``commit`` makes the
changes. In a dry run, the function ``preview`` only calculates their result.

A part fails if its task is missing or has another version. A change or delete also fails if another client holds the
task (``Task.may_be_changed_by``).

In this module, ``caller`` is the client named in the operation's ``claimant`` field. Another client can act on a
holder's behalf, for example to cancel the task. The field ``by`` of the operation's header then names that other
client, and events show its name.

A task is blocked if its ``after`` field lists other tasks' ids. It waits for those tasks to end. Meanwhile its arrival
time is at least ``BLOCKED_FROM_MS``, which is in the year 9900. Each id in ``after`` is a link; see ``unblocking``.
"""

from collections.abc import Container, Sequence
from typing import Final

from raftq.wire.names import done_queue, is_done_queue, is_sqs_queue, role_of, work_queue_of
from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core.events import (
    CHANGED,
    DONE,
    EXPIRED,
    FAILED,
    MOVED,
    RELEASED,
    RETRIED,
    Event,
    HeaderChange,
    first_line,
)
from raftq_cluster.core.field_types import (
    WORKFLOW,
    OptionalFields,
    OptionalTuple,
    cancelled_of,
    canceller_of,
    expires_from_of,
    has_feature_state,
    is_started,
    job_header_of,
    key_of,
    may_have_batch_fields,
    owes_outcome,
    reason_code_of,
    result_of,
    was_due_of,
    with_fields,
)
from raftq_cluster.core.handlers import cancellation, undo
from raftq_cluster.core.handlers.limits import pauses, queue_limits
from raftq_cluster.core.handlers.move_permissions import may_set_origin
from raftq_cluster.core.handlers.workflows import inbox, parents
from raftq_cluster.core.operations import ANONYMOUS
from raftq_cluster.core.outcomes import (
    CHANGE,
    CLAIMED,
    DELETE,
    DEPEND,
    EXISTS,
    INSERT,
    MISSING,
    VERSION,
    Failed,
    FailedPart,
    Modified,
    Refused,
    TaskRow,
)
from raftq_cluster.core.rules import FAILS_WITHOUT_ERROR, REMEMBERS_TOKENS
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.functions import with_defaults
from raftq_cluster.core.tables.indexes.job_links import BLOCKED_FROM_MS
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.tables.task_fields import shared_of, work_of
from raftq_cluster.core.tables.task_logs import STREAM_KEEP_MS
from raftq_cluster.core.transitions import (
    attribution,
    contents,
    dependencies,
    endings,
    job_history,
    lifecycle,
    owned_logs,
    placement,
    queue_controls,
    stored_values,
)

_ABSOLUTE_ARRIVALS: Final = frozenset({op.AT, dialect.HOLD_UNTIL})
_WITH_ERROR: Final = frozenset({FAILED, RETRIED})
_SAME_ID_TWICE: Final = Refused(
    "invalid", "an id appears in more than one part of the modification"
)


def dependency_refusal(failed: Sequence[Failed], count: int) -> Refused:
    """Return the ``dependency`` refusal for the failed parts of a modification with ``count`` parts."""
    return Refused("dependency", f"{len(failed)} of {count} parts failed", tuple(failed))


def failures(
    state: State, operation: op.Modify, hidden: Container[str], decided: Container[int]
) -> list[Failed]:
    """Return the parts that fail their checks, in the order of the request.

    ``hidden`` has the ids of tasks to treat as missing.

    An insert normally fails if its key is in use. ``decided`` has the indexes of the inserts that skip this check,
    because ``task_keys.plan`` has already resolved their key conflicts.
    """
    failed: list[Failed] = []
    for position, insert in enumerate(operation.inserts):
        if (task := state.tasks.get(insert.id)) is not None:
            failed.append(FailedPart(INSERT, position, insert.id, EXISTS, task.version))
        elif insert.optional and position not in decided and _is_key_in_use(state, insert):
            failed.append(FailedPart(INSERT, position, insert.id, EXISTS))
    if operation.changes:
        failed += _failed_targets(state, CHANGE, operation.changes, operation.caller, hidden)
    if operation.deletes:
        failed += _failed_targets(state, DELETE, operation.deletes, operation.caller, hidden)
    if operation.depends:
        failed += _failed_targets(state, DEPEND, operation.depends, operation.caller, hidden)
    if state.settings.has_limits and not failed:
        failed += queue_limits.failures(state, operation.changes, operation.caller)
    return failed


def _is_key_in_use(state: State, insert: op.Insert) -> bool:
    return state.task_keys.is_in_use(insert.queue, key_of(insert.optional))


def _failed_targets(
    state: State,
    part: str,
    targets: Sequence[op.Change | op.Delete | op.Depend],
    caller: str,
    hidden: Container[str],
) -> list[FailedPart]:
    """Return a failure for each target whose task is missing, has another version, or is held by another client."""
    failed = []
    for position, target in enumerate(targets):
        task = state.tasks.get(target.id)
        if task is None or target.id in hidden:
            failed.append(FailedPart(part, position, target.id, MISSING))
        elif task.version != target.version:
            failed.append(FailedPart(part, position, task.id, VERSION, task.version))
        elif part != DEPEND and not task.may_be_changed_by(caller):
            failed.append(
                FailedPart(part, position, task.id, CLAIMED, task.version, task.holder(), task.at)
            )
    return failed


def commit(state: State, operation: op.Modify) -> Modified:
    """Apply a modification that has passed its checks: first the deletes, then the changes, then the inserts."""
    header = op.header_of(operation)
    by, token = header.by, header.token and header.token_name
    for delete in operation.deletes:
        _apply_delete(state, delete, operation.claimant, by, token)
    changed = _apply_changes(state, operation) if operation.changes else ()
    inserted = []
    for insert in operation.inserts:
        task = lifecycle.insert(state, insert, by or operation.claimant)
        inserted.append(task.row())
    return Modified(tuple(inserted), changed)


def _apply_delete(state: State, delete: op.Delete, claimant: str, by: str, token: str) -> None:
    task = state.tasks[delete.id]
    result = delete.options.result if delete.options else b""
    if task.id in state.logs and not by and _is_completed_with_stream(state, task, claimant):
        end_with_stream(state, task, claimant, result, token)
    else:
        lifecycle.delete(state, task, by or claimant, by != "", result, token)


def _apply_changes(state: State, operation: op.Modify) -> tuple[TaskRow, ...]:
    # A change that gives a task a new lease in a queue counts as a claim, so it uses a token of the rate limit.
    rate_tokens: Sequence[tuple[int, str]] = ()
    if state.settings.has_limits:
        rate_tokens = queue_limits.rate_tokens_needed(state, operation.changes, operation.caller)
    changed = tuple([_apply_change(state, change, operation) for change in operation.changes])
    if rate_tokens:
        queue_limits.consume_rate_tokens(state, rate_tokens, changed)
    return changed


def apply_options(state: State, operation: op.Modify) -> None:
    """Apply the options ``reset_claims``, ``snooze`` and ``cancel``. Call this before ``commit``."""
    for change in operation.changes:
        task = state.tasks[change.id]
        options = change.options_or_default
        if options.reset_claims:
            lifecycle.reset_claims(state, task)
        if options.snooze:
            pauses.snooze(state, task, change.ms, options)
        if options.cancel and not task.has_ended():
            canceller = attribution.new_canceller(state, task, operation)
            code = change.reason_code or "cancelled"
            contents.set_cancelled(state, task, options.cancel, code, canceller)


def commit_change(state: State, change: op.Change, claimant: str, token: str = "") -> None:
    """Apply a single change that the state machine makes by itself, without checking it. Its event names ``token``."""
    header = op.RequestHeader(token=token) if token else None
    commit(state, op.Modify(header, claimant, (), (change,)))


def _is_completed_with_stream(state: State, task: Task, claimant: str) -> bool:
    """Return whether ``claimant`` holds the task, and the task is unfinished and has an output stream.

    The holder deletes a task to complete it, so the stream must stay readable. If any other client deletes the task,
    the stream is removed at once.
    """
    is_holder = task.last_claimant() == (claimant or ANONYMOUS)
    return is_holder and owned_logs.has_stream(state, task) and not task.has_ended()


def end_with_stream(
    state: State, task: Task, claimant: str, result: bytes = b"", token: str = ""
) -> None:
    """Move a task to its done queue instead of deleting it, so that its stream stays readable. Free the task's key."""
    queue = done_queue(work_queue_of(task.queue.name))
    options = op.ChangeOptions(result=result)
    change = op.Change(
        task.id, task.version, queue, op.DELAY, STREAM_KEEP_MS, err="", options=options
    )
    commit_change(state, change, claimant, token)
    # The change above has stored the result in the task. Do not keep it there: the result of a delete request is not
    # charged to any quota, and may be truncated.
    contents.set_fields(state, task, result=b"")
    endings.free_key(state, task)


def end_cancelled(state: State, task: Task) -> None:
    """Move a cancelled or replaced task to its queue of finished tasks; see ``cancellation``.

    Call this only if no worker holds a lease on the task.
    """
    commit_change(state, op.Change(task.id, task.version, None, op.DELAY), claimant="")


def end_cancelled_after_lease(state: State) -> None:
    """End the cancelled and replaced tasks whose leases expired when the current log entry advanced the clock."""
    for task in [state.tasks[event.id] for event in state.events if event.kind == EXPIRED]:
        if task.shared.optional and cancellation.must_end(state, task):
            end_cancelled(state, task)


def preview(state: State, operation: op.Modify) -> Modified:
    """Return the outcome that ``commit`` would have, without changing the state.

    There are two differences: inserted rows get no ``serial``, and changed rows still include their ``after`` ids.
    """
    changed = []
    for change in operation.changes:
        row = _row_after(state, state.tasks[change.id], change, operation)
        is_reset = change.options_or_default.reset_claims
        changed.append(row._replace(claims=0, expired_leases=0) if is_reset else row)
    inserted = [_new_row(state, insert) for insert in operation.inserts]
    return Modified(tuple(inserted), tuple(changed))


def _new_row(state: State, insert: op.Insert) -> TaskRow:
    """Return the row that a task would have if it were inserted now."""
    now_ms = state.now_ms
    function = state.docs.functions.get(insert.queue)
    kind, optional = with_defaults(
        function, insert.kind, insert.optional, insert.options, insert.options_from
    )
    at = op.arrival_ms(insert.arrival, insert.ms, now_ms)
    at, optional = lifecycle.time_and_fields(optional, insert.queue, at, insert.arrival, insert.ms)
    return TaskRow(
        id=insert.id,
        version=0 if insert.is_new_id else state.first_versions.of(insert.id),
        queue=insert.queue,
        at=at,
        value=insert.value,
        encoding=insert.encoding,
        claimant="",
        claims=0,
        attempt=insert.attempt,
        priority=insert.priority,
        err=insert.err,
        created=now_ms,
        modified=now_ms,
        serial=0,
        group=insert.group,
        kind=kind,
        optional=optional,
    )


def id_refusal(operation: op.Modify) -> Refused | None:
    """Return a refusal if a task id appears twice among the inserts, changes, deletes and depends."""
    parts: list[op.Insert | op.Change | op.Delete | op.Depend] = [
        *operation.inserts, *operation.changes, *operation.deletes, *operation.depends,
    ]  # fmt: skip
    is_repeated = len(parts) > 1 and len({part.id for part in parts}) < len(parts)
    return _SAME_ID_TWICE if is_repeated else None


def _apply_change(state: State, change: op.Change, operation: op.Modify) -> TaskRow:
    """Change one task, and return its new row.

    The state's indexes and counters depend on the task's fields. So the task is removed from them before its fields
    change, and added again afterwards.
    """
    task = state.tasks[change.id]
    options = change.options or op.NO_CHANGE_OPTIONS
    row = _row_after(state, task, change, operation)
    is_moved = row.queue != task.queue.name
    had_ended = task.has_ended()
    token = _report_change(state, task, row, operation, options)
    place = _place_after(state, task, row, change)

    # Remove the task from the indexes. ``take_out`` comes first, as it copies the old task for snapshots in progress.
    placement.take_out(state, task, ends_run=is_moved or not row.claimant)
    contents.uncount_contents(state, task)
    if task.shared.after and not row.after:
        dependencies.drop_links(state, task)

    # Write the new fields.
    if is_moved:
        lifecycle.leave_queue(state, task)
    has_new_value = row.value is not task.value
    old_optional = task.shared.optional
    _overwrite(task, row, place, 0 if is_moved else task.work.claimed_at)

    # Add the task to the indexes again, with its new fields.
    if is_moved:
        lifecycle.enter_queue(state, task, row.queue)
    contents.count_contents(state, task)
    if has_new_value:
        stored_values.offer_value(state, task)
    if options.job_header or options.result:
        stored_values.offer_side_values(state, task, old_optional)
    placement.place(state, task)
    if not task.has_ended():
        if options.status is not None:
            owned_logs.set_status(state, task, options.status)
    elif not had_ended:
        endings.announce_end(state, task, True, options.result, token)
        # ``announce_end`` removes a child task's link to its parent. If that changed the fields, read the row again.
        if task.shared.optional is not row.optional:
            row = task.row()
    # Omit ``after``, the list of ids that the task waits for. With these lists, the response to a thousand changes
    # could be too large.
    return row._replace(after="") if row.after else row


def _report_change(
    state: State, task: Task, row: TaskRow, operation: op.Modify, options: op.ChangeOptions
) -> str:
    """Add a change to the effects of the log entry, and return its event's token. Call this before ``task`` changes."""
    event = _event(state, task, row, operation)
    if operation.header or task.shared.optional:
        token = op.header_of(operation).token_name
        if token and (action := job_history.action_of(task, row)):
            job_history.record_action(state, action, task, event.by, token)
        if task.is_cancelled() and not task.has_ended() and (event.to or options.cancel):
            token = attribution.carried_out_by(task, token)
        event = event._replace(token=token) if token else event
    state.events.append(event)
    job_history.record_event(state, event.kind, task, event.by, row, event.token)
    if (job_header := options.job_header) and event.kind in (CHANGED, RELEASED):
        old_header = job_header_of(task.shared.optional)
        state.header_changes.append(HeaderChange(task.id, old_header, job_header))
    return event.token


def _place_after(state: State, task: Task, row: TaskRow, change: op.Change) -> int:
    """Return a task's position in the claim order (``Work.place``) after a change.

    The task goes to the back if it is delayed, retried, suspended or snoozed.
    """
    now_ms = state.now_ms
    is_delayed = row.at > now_ms and not row.claimant
    if row.queue != task.queue.name:
        if task.shared.optional and undo.is_undo(task, change):
            return 0 if is_delayed else undo.former_place(task)
        # A task that an undo can restore keeps its position while it waits in the done queue.
        is_delayed = is_delayed and not was_due_of(row.optional)
        return _place_after_move(state, task, row.queue, is_delayed=is_delayed)
    options = change.options or op.NO_CHANGE_OPTIONS
    has_had_turn = row.attempt > task.shared.attempt or options.suspend or options.snooze
    # One kind of delay keeps the task's position. A task whose leases keep expiring may be crashing its workers, so it
    # must run alone. A worker that cannot arrange that postpones the task. In that case the worker still holds the
    # task's lease, and the new row still has ``expired_leases`` above 0.
    is_interrupted = row.expired_leases and task.is_held()
    if (has_had_turn and not row.claimant) or (is_delayed and not is_interrupted):
        return task.last_place(now_ms, is_delayed=is_delayed)
    return task.current_place(now_ms)


def _place_after_move(state: State, task: Task, queue: str, *, is_delayed: bool) -> int:
    """Return a moved task's position in its new queue's claim order. A delayed or requeued task goes to the back.

    The exception is a task from a sequential queue, where each group runs its tasks in order. Such a task keeps its
    position when it ends, so that a requeue restores the original order. Otherwise a task could get ahead of a task
    whose result it needs, and block its group forever.
    """
    place = task.current_place(state.now_ms)
    if _is_from_sequential_queue(state, task):
        if task.shared.kind == WORKFLOW:
            # A workflow moves to the back of the queue each time it sleeps. Restore its original position.
            place = task.created
        if is_done_queue(queue):
            return place or state.now_ms
    is_requeued = task.is_dead_lettered() or task.has_ended()
    if is_delayed or (is_requeued and not queue_controls.settings_of(state, queue).is_sequential):
        return 0
    return place


def _is_from_sequential_queue(state: State, task: Task) -> bool:
    origin = task.shared.origin
    settings = queue_controls.settings_of(state, origin) if origin else task.queue.effective
    return settings.is_sequential


def _event(state: State, task: Task, row: TaskRow, operation: op.Modify) -> Event:
    """Return the event for a change. Call this before ``task`` is overwritten with ``row``.

    The kind of the event depends on the change:

    - A move to another queue is ``FAILED`` if it sets ``err``, ``DONE`` if the holder makes it, and otherwise
      ``MOVED``. From log format 3 on, a holder's move to a dead-letter queue is ``FAILED`` even without ``err``.
    - A change within a queue is ``RETRIED`` if it raises ``attempt``, ``RELEASED`` if it gives up a lease, and
      otherwise ``CHANGED``.

    The event of a cancelled task is never ``DONE``, and includes the reason for the cancellation.
    """
    to = ""
    reason = cancelled_of(row.optional)
    # An expired lease counts too, so that a late commit is still reported as ``DONE`` or ``RELEASED``.
    claimant = task.last_claimant()
    if row.queue != task.queue.name:
        to = row.queue
        is_failed_child = reason and row.err and not task.is_cancelled()
        if row.origin or is_failed_child:
            kind = FAILED
        elif operation.is_from(claimant) and not reason:
            is_dead = role_of(row.queue) == "dead_letter"
            kind = FAILED if is_dead and state.rules >= FAILS_WITHOUT_ERROR.log_format else DONE
        else:
            kind = MOVED
    elif row.attempt > task.shared.attempt:
        kind = RETRIED
    else:
        kind = RELEASED if claimant and not row.claimant else CHANGED
    due_ms = row.at if row.at > state.now_ms and not row.claimant else 0
    error = row.err if kind in _WITH_ERROR else reason
    by = op.header_of(operation).by or operation.caller
    return Event(
        kind, task.queue.name, row.id, row.version, by, due_ms, to, error and first_line(error)
    )


def _row_after(state: State, task: Task, change: op.Change, operation: op.Modify) -> TaskRow:
    """Return the row that a change produces, after applying the rules for child tasks, batches and suspensions."""
    old = task.row()
    options = change.options or op.NO_CHANGE_OPTIONS
    new = _changed_row(state, old, change, options, operation.caller)
    grants = op.header_of(operation).grants if new.origin else None
    if grants is not None and not may_set_origin(state, grants, old, new.queue):
        new = new._replace(origin="")
    has_rules = options.snooze or options.suspend or options.max_batch is not None
    if not (has_rules or has_feature_state(old.optional)):
        return new
    if expires_from_of(old.optional) and (change.arrival != op.KEEP or new.queue != old.queue):
        new = new._replace(optional=with_fields(new.optional, expires_from=0))
    if undo.is_undo(task, change):
        new = undo.restored(state, old, new)
    if options.snooze and new.queue == old.queue and pauses.holds(state, task, options):
        new = new._replace(at=state.now_ms)
    if new.queue != old.queue and owes_outcome(old.optional):
        new = parents.with_failure(state, task, new)
    if canceller_of(new.optional) and (
        is_done_queue(new.queue) or state.rules < REMEMBERS_TOKENS.log_format
    ):
        new = new._replace(optional=with_fields(new.optional, canceller=""))
    if options.max_batch is not None or may_have_batch_fields(new.optional):
        new = _with_batch_fields(old, new, options.max_batch)
    return inbox.with_suspension(state, old, new, options)


def _with_batch_fields(old: TaskRow, new: TaskRow, max_batch: int | None) -> TaskRow:
    """Return the changed row ``new`` with its ``batch`` and ``max_batch`` updated.

    A task leaves its batch when its claimant changes. A move resets both fields.
    """
    fields = OptionalFields(*new.optional)
    batch = fields.batch if new.claimant == old.claimant else 0
    max_batch = fields.max_batch if max_batch is None else max_batch
    if new.queue != old.queue:
        batch = max_batch = 0
    return new._replace(optional=with_fields(fields, batch=batch, max_batch=max_batch))


def _changed_row(
    state: State, row: TaskRow, change: op.Change, options: op.ChangeOptions, caller: str
) -> TaskRow:
    """Return the row that results from a change, without changing the task.

    A change that sets a new arrival time (any mode but ``KEEP``) drops the task's dependencies.

    A move to another queue that sets no time releases a held task. A delayed or blocked task stays so.

    A move to another queue clears ``serial``, the task's integer id within the old queue. A move with an error text
    records the old queue in ``origin``. Any other move clears ``origin``.

    ``dead_lettering`` explains when the count ``expired_leases`` is reset.
    """
    queue = change.queue
    arrival = change.arrival
    err = change.err
    expired_leases = change.expired_leases
    if expired_leases is None:
        is_kept = row.claimant != caller and (queue is None or queue == row.queue)
        expired_leases = row.expired_leases if is_kept else 0
    if row.after and arrival in _ABSOLUTE_ARRIVALS and change.ms >= BLOCKED_FROM_MS:
        # A blocked task has a placeholder arrival time in the year 9900. The client has only echoed this placeholder,
        # so keep the task blocked.
        arrival = op.KEEP
    now_ms = state.now_ms
    at, holder = _time_and_holder(row, arrival, change.ms, caller, now_ms)
    serial, origin = row.serial, row.origin
    if queue is not None and queue != row.queue:
        serial = 0
        origin = row.queue if err else ""
        if arrival == op.KEEP and holder and at > now_ms:
            at, holder = now_ms, ""
    optional = row.optional if err is None else _with_reason_code(row.optional, change.reason_code)
    optional = _with_side_values(optional, queue, options)
    changed = row._replace(
        version=row.version + 1,
        queue=row.queue if queue is None else queue,
        at=at,
        value=row.value if change.value is None else change.value,
        encoding=row.encoding if change.value is None else change.encoding,
        claimant=holder,
        attempt=row.attempt if change.attempt is None else change.attempt,
        priority=row.priority if change.priority is None else change.priority,
        err=row.err if change.err is None else change.err,
        modified=now_ms,
        serial=serial,
        origin=origin,
        expired_leases=expired_leases,
        after=row.after if arrival == op.KEEP else "",
        optional=optional,
    )
    if has_feature_state(row.optional):
        changed = cancellation.adjusted(state, row, changed)
    return changed if changed.queue == row.queue else _as_moved(changed, now_ms)


def _with_side_values(
    optional: OptionalTuple, queue: str | None, options: op.ChangeOptions
) -> OptionalTuple:
    """Return ``optional`` with the job header and result that a change sets. A requeue drops the task's old result."""
    if options.job_header is not None:
        optional = with_fields(optional, job_header=options.job_header)
    if result := op.kept_result(queue, options):
        return with_fields(optional, result=result)
    if queue is not None and result_of(optional) and not is_done_queue(queue):
        return with_fields(optional, result=b"")
    return optional


def _time_and_holder(
    row: TaskRow, arrival: int, ms: int, caller: str, now_ms: int
) -> tuple[int, str]:
    """Return a task's arrival time and claimant after a change.

    The result depends on the mode in ``arrival``:

    - ``KEEP`` changes nothing.
    - ``AT`` and ``DELAY`` release the task.
    - ``LEASE`` gives the task to the caller. So does ``HOLD_UNTIL``, if its time is in the future.
    """
    if arrival == op.AT:
        return max(ms, now_ms), ""
    if arrival == op.DELAY:
        return now_ms + ms, ""
    if arrival == op.LEASE:
        return now_ms + ms, caller
    if arrival == dialect.HOLD_UNTIL:
        return (ms, caller) if ms > now_ms else (now_ms, "")
    return row.at, row.claimant if row.version else ""


def _with_reason_code(optional: OptionalTuple, code: str) -> OptionalTuple:
    """Return ``optional`` with ``code`` as its reason code. A cancelled task keeps the reason code that it has."""
    if code == reason_code_of(optional) or cancelled_of(optional):
        return optional
    return with_fields(optional, reason_code=code)


def _as_moved(row: TaskRow, now_ms: int) -> TaskRow:
    """Update a moved task's row: clear ``started``, and set ``moved_at`` in an SQS queue."""
    if is_started(row.optional):
        row = row._replace(optional=with_fields(row.optional, started=False))
    if not is_sqs_queue(row.queue):
        return row
    return row._replace(optional=with_fields(row.optional, moved_at=now_ms))


def _overwrite(task: Task, row: TaskRow, place: int, claimed_at: int) -> None:
    """Copy a row into a task."""
    task.version = row.version
    task.at = row.at
    task.value = row.value
    task.serial = row.serial
    task.shared = shared_of(row)
    task.work = work_of(row, place, claimed_at)
