"""Convert between stored workflows and API documents, and plan forks. This module does no I/O.

The tasks passed in must have JSON values. Clients can store arbitrary data, so a field that cannot be decoded is
treated as missing.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple, TypeVar

from msgspec import UNSET, MsgspecError, Raw, json
from msgspec.structs import replace

from raftq.safe_text.command_line import command_line
from raftq.wire import documents as wire
from raftq.wire.durations import DAY_MS
from raftq.wire.history import Record
from raftq.wire.job_header import ARGUMENT_FIELDS, RawHeader, raw_header, raw_result
from raftq.wire.jobs import PRUNED
from raftq.wire.journal import forks, signals
from raftq.wire.journal.entries import (
    FORK_OF,
    SUCCESSOR,
    JournalEntry,
    Waits,
    decode_waits,
    failed_child_refusal,
    run_of,
)
from raftq.wire.journal.forks import ForkOf, Standing
from raftq.wire.names import done_queue, is_done_queue, work_queue_of
from raftq.wire.task_logs import LogPage
from raftq.wire.workflows import WorkflowReport
from raftq_cluster.apis.workflows.status import ended_text, status_text
from raftq_cluster.core.outcomes import StatusRow
from raftq_cluster.core.tables.idempotency import WINDOW_MS
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.protocol.jobs import ENDED_STATES, arguments_in, fields_of
from raftq_cluster.service.refusals import Refusal

# No worker should claim a forked workflow while its journal is being copied, so the fork is delayed by this long. If
# the copy is still incomplete after the delay, the worker that claims the fork reports it as interrupted.
_FORK_MS: Final = 60_000
_FORK_BYTES: Final = 2 * 2**20  # the most bytes of journal entries that one modification copies
# The fields of the job header that a fork inherits.
_FORKED_FIELDS: Final = (*ARGUMENT_FIELDS, "jobs")

T = TypeVar("T")


def is_decided(task: wire.Task) -> bool:
    """Return whether a workflow has ended, or is cancelled and about to end.

    A dead-lettered workflow does not count, because it can still be requeued.
    """
    return is_done_queue(task.queue) or bool(task.cancelled)


def _decoded(text: bytes | Raw, type_: type[T]) -> T | None:
    try:
        return json.decode(text, type=type_)
    except (MsgspecError, RecursionError):
        return None


def _known_header(task: wire.Task) -> RawHeader:
    return raw_header(task.job_header or b"")


def _arguments_in(value: bytes | Raw) -> Any:
    """Return a task's arguments as undecoded JSON, typed as ``Any`` so that they fit ``WorkflowReport.arguments``."""
    return arguments_in(value)


def _shown(value: bytes | Raw) -> Raw | None:
    return None if bytes(value) in (b"", b"null") else Raw(value)


def waits_of(row: StatusRow) -> Waits | None:
    """Decode a workflow's stored status, which says what the workflow waits for. None if there is no valid status."""
    try:
        waits = decode_waits(row.status)
    except (MsgspecError, UnicodeDecodeError):
        waits = None
    return replace(waits or Waits(), phase="cancelling") if row.is_cancelling else waits


class Logs(NamedTuple):
    """The decoded entries of a workflow's journal, and the first page of its inbox of unread messages.

    ``inbox`` is None if the journal could not be read completely.
    """

    entries: Sequence[JournalEntry]
    inbox: LogPage | None


def fork_of(task: wire.Task) -> ForkOf | None:
    """Return the workflow and the step from which an incomplete fork was made.

    A fork is incomplete while its journal is still being copied. Return None if the task is not such a fork.
    """
    return _decoded(_known_header(task).fork_of, ForkOf)


def successor_of(task: wire.Task) -> str:
    """Return the id of the workflow that was forked from ``task``, or "" if ``task`` has not been forked."""
    return _decoded(_known_header(task).successor, str) or ""


def fork_refusal(task: wire.Task) -> str:
    """Return why a workflow cannot be forked, or "" if it can.

    The caller must first check that the workflow has not been forked already.
    """
    if (incomplete := fork_of(task)) is not None:
        complete = command_line("raftq fork", incomplete.id)
        return f"{task.id} is an incomplete fork. To complete it: {complete}"
    if task.parent:
        # Refuse to fork a child workflow. Its parent depends on the original child: the parent is waiting for the
        # outcome, or has already acted on the outcome.
        instead = command_line("raftq fork", task.parent)
        return f"{task.id} is a child. Fork its workflow instead, once that has ended: {instead}"
    if task.queue == work_queue_of(task.queue):
        if task.reason_code != "incompatible":
            return (
                f"the workflow {task.id} has not ended: cancel it first. If it does not match the deployed code,"
                f" let a worker find that out, and then fork it: {command_line('raftq task release', task.id)}"
            )
        # Do not fork yet, because the worker that now holds the workflow may have code that can continue it.
        if task.state == "running":
            return f"a worker holds the workflow {task.id}: try again"
    return _why_nothing_to_copy(task)


def _why_nothing_to_copy(task: wire.Task) -> str:
    if task.pruned:
        rerun = command_line("raftq rerun", task.id)
        return f"{task.id} cannot be forked: {PRUNED}. To run it from the start: {rerun}"
    if task.after_needs:
        # The workflow ended while it was still waiting for its dependencies. Refuse the fork, because it would not
        # inherit these dependencies, and would start without them.
        return f"{task.id} has ended before its dependencies succeeded: enqueue it again"
    return ""


def standing_of(task: wire.Task) -> Standing:
    """Classify a workflow that is about to be forked. The result decides which parts of the journal the fork keeps."""
    if requeue_refusal(task):
        return "ended"
    return "incompatible" if task.reason_code == "incompatible" else "requeueable"


def fork_step(old: wire.Task, entries: Sequence[JournalEntry], step: int, now_ms: int) -> int:
    """Return the number of the first step that a fork of ``old`` runs again.

    That is ``step``. If ``step`` is 0, a default is chosen from the journal. Raises ``invalid`` if the workflow cannot
    be forked there.
    """
    is_finished = is_decided(old) and not old.cancelled
    if not requeue_refusal(old):
        _refuse_to_bypass_requeue(old, entries, step)
    if not (step or is_finished) and (default := forks.default_step(entries)):
        _refuse_objection(old, entries, default, now_ms)
        return default
    count = len(forks.rows_of(entries))
    if not 0 < step <= max(1, count + (not is_finished)):
        problem = f"there is no step {step}" if step else "name the first step to run again"
        raise Refusal("invalid", f"{problem}: {old.id} has the steps 1 to {count}", field="step")
    if found := forks.obstacle(entries, step):
        detail = f"step {found.number} {found.reason}: fork at step {found.number} or earlier"
        raise Refusal("invalid", detail, field="step")
    return step


def _refuse_to_bypass_requeue(old: wire.Task, entries: Sequence[JournalEntry], step: int) -> None:
    requeue = command_line("raftq requeue", old.id)
    if undone := forks.unfinished_undo(entries):
        # A step's compensation (undo) has not succeeded. Refuse the fork, because it would not retry that compensation,
        # whereas a requeue does.
        detail = f"the undo of step {undone} has not succeeded. Retry it first: {requeue}"
        raise Refusal("invalid", detail)
    is_live = old.queue == work_queue_of(old.queue)
    if not step and (is_live or is_interrupted(entries)):
        then = "" if is_live else f" and run: {requeue}"
        named = forks.advised_step(old.err)
        fork = f". To fork anyway: {forks.fork_command(old.id, named)}" if named else ""
        detail = f"{old.id} was interrupted, and has not failed. Name a step, or fix the cause{then}{fork}"
        raise Refusal("invalid", detail, field="step")


def _refuse_objection(
    old: wire.Task, entries: Sequence[JournalEntry], step: int, now_ms: int
) -> None:
    if detail := forks.objection(entries, step):
        if not (requeue_refusal(old) or would_time_out(entries, now_ms)):
            detail += f" To retry only what has failed: {command_line('raftq requeue', old.id)}."
        detail += f" To fork anyway: {forks.fork_command(old.id, step)}"
        raise Refusal("invalid", detail)


def would_time_out(entries: Sequence[JournalEntry], now_ms: int) -> bool:
    """Return whether a requeue would be useless, because the workflow or its step would time out at once.

    Timeouts keep running while a workflow is in the dead-letter queue.
    """
    is_late = (deadline := forks.deadline_of(entries)) is not None and deadline <= now_ms
    return is_late and forks.has_failed(entries) and not forks.unfinished_undo(entries)


def is_interrupted(entries: Sequence[JournalEntry]) -> bool:
    """Return whether a dead-lettered workflow was interrupted: its journal has steps, but records no failure.

    To fork such a workflow, the client must name a step explicitly. A requeue is usually better, for two reasons:

    - A fork loses any child result or cancellation that the workflow has not read yet.
    - If the code is still broken, the fork fails, and undoes the completed steps.
    """
    return bool(forks.rows_of(entries)) and not forks.has_failed(entries)


class Fork(NamedTuple):
    """A planned fork of a workflow.

    ``origin`` names the original workflow and the step. ``journal`` has the fork's encoded entries. ``seen`` is the
    position up to which the original's inbox was read when the plan was made.
    """

    origin: ForkOf
    journal: list[bytes]
    seen: int


def plan_fork(old: wire.Task, origin: ForkOf, id_: str, now_ms: int, logs: Logs) -> Fork:
    """Plan a fork: a new workflow ``id_`` that reuses the journal of the workflow ``old`` up to a step.

    ``fork_step`` selects that step. Raises the ``Refusal`` ``invalid`` if the fork is not possible.
    """
    if logs.inbox is None:
        # A missing inbox means that only part of the journal could be read. Refuse the fork, because the rest of the
        # journal may say that steps were undone.
        raise Refusal("invalid", f"the journal of {old.id} cannot be read completely")
    origin = origin._replace(step=fork_step(old, logs.entries, origin.step, now_ms))
    unread = [signals.event_of(record) for record in logs.inbox.records if record.type == "signal"]
    time = logs.entries[-1].time if logs.entries else old.created
    entries = forks.with_inbox(logs.entries, unread, time)
    # The fork needs a unique random seed. The fork's id would not do, because ids can be reused. Use the original
    # workflow's id and creation time instead. No other fork has this pair, because a workflow is forked only once.
    seed = run_of(old.id, old.created, 0) + "f"
    journal = forks.forked_journal(entries, origin, seed, id_)
    return Fork(origin, list(map(json.encode, journal)), logs.inbox.end)


def succession(
    old: wire.Task, fork: Fork, id_: str, limits: Limits, now_ms: int
) -> wire.ModifyRequest:
    """Return the modification that permanently ends the workflow ``old``, and inserts its fork with the id ``id_``.

    The fork inherits ``old.key``. The modification fails if ``old`` has changed, so if several forks or requeues race,
    only one succeeds.

    If the journal is too large for one modification, the fork is marked as incomplete, and :func:`fork_parts` copies
    the rest.
    """
    header = fields_of(old.job_header or b"")
    function = work_queue_of(old.queue)
    origin, journal, seen = fork
    retire = wire.Change(
        id=old.id,
        version=old.version,
        queue=done_queue(function),
        job_header=Raw(json.encode({**header, SUCCESSOR: id_})),
        seen=seen,
        force=True,
    )
    appends = _appends(id_, journal, 0, limits)
    is_complete = len(appends) == len(journal)
    is_kept = is_done_queue(old.queue)
    expires_ms = old.at if is_kept else now_ms + (old.keep_ms or DAY_MS)
    # Retain the original workflow for a minimum time, even if its ``keep_ms`` is shorter. A retry of this request must
    # still find the original. If the fork is incomplete, the rest of the journal must still be copied from it.
    retire.at = max(expires_ms, now_ms + (WINDOW_MS if is_complete else DAY_MS))
    if not is_decided(old):
        retire.cancel = _forked_as(id_)
        retire.reason_code = "forked"
        retire.err = ""
    kept: dict[str, Any] = {name: header[name] for name in _FORKED_FIELDS if name in header}
    insert = wire.Insert(
        queue=function,
        id=id_,
        value=old.value,
        job_header=Raw(json.encode(kept if is_complete else kept | {FORK_OF: origin})),
        kind="workflow",
        delay_ms=0 if is_complete else _FORK_MS,
        keep_ms=old.keep_ms,
        expires_ms=0,  # a fork never expires, because it continues a workflow that has started
        key=old.key or "",
        if_key_exists="fail",
        group=old.group or "",
        priority=old.priority,
        headers=old.headers or {},
    )
    return wire.ModifyRequest(changes=[retire], inserts=[insert], appends=appends)


def _forked_as(id_: str) -> str:
    return f"it was forked as {id_}"


def fork_parts(
    task: wire.Task, journal: Sequence[bytes], copied: int, limits: Limits
) -> Iterator[wire.ModifyRequest]:
    """Yield the modifications that complete a fork: they append ``journal[copied:]``, and then start the fork."""
    change = wire.Change(
        id=task.id,
        version=task.version,
        queue=work_queue_of(task.queue),
        # Pass the header although it is unchanged. Without it, the state machine would treat this change as a requeue,
        # and refuse it.
        job_header=task.job_header,
        attempt=0,
        err="",
        force=True,
    )
    if task.claims:
        # A worker has claimed and rejected the incomplete fork. Reset the claim count, because the appends below
        # require it to be 0.
        yield wire.ModifyRequest(changes=[replace(change, delay_ms=_FORK_MS, reset_claims=True)])
        change.version += 1
    while appends := _appends(task.id, journal, copied, limits):
        yield wire.ModifyRequest(appends=appends)
        copied += len(appends)
    header = {
        name: value for name, value in fields_of(task.job_header or b"").items() if name != FORK_OF
    }
    yield wire.ModifyRequest(
        changes=[replace(change, delay_ms=0, job_header=Raw(json.encode(header)))]
    )


def _appends(id_: str, journal: Sequence[bytes], start: int, limits: Limits) -> list[wire.Append]:
    """Return appends for as many entries of ``journal[start:]`` as fit into one modification.

    Two operations are left free, for inserting the fork and for ending the original workflow. If any entry remains, at
    least one append is returned, whatever its size.
    """
    appends = list[wire.Append]()
    size_bytes = 0
    for value in journal[start : start + max(1, limits.max_operations - 2)]:
        size_bytes += len(value)
        if appends and size_bytes > min(_FORK_BYTES, limits.max_body_bytes):
            break
        appends.append(
            wire.Append(id=id_, claims=0, position=start + len(appends), value=Raw(value))
        )
    return appends


def requeue_refusal(task: wire.Task) -> str:
    """Return "" if an ended or failed workflow can be requeued. Otherwise return why not, and what to run instead."""
    if successor := successor_of(task):
        return forks.fork_advice(task.id, _forked_as(successor), successor)
    if not is_decided(task):
        origin = fork_of(task)
        why = forks.advised_reason(task.err) if origin is None else "its journal is incomplete"
        needs_fork = task.reason_code == "needs_fork"
        return forks.fork_advice(task.id, why, origin.id if origin else "") if needs_fork else ""
    if task.parent:
        ended = forks.fork_advice(task.id, "it is a child that has ended", task.parent)
        return failed_child_refusal(task.id, task.parent) if task.state == "failed" else ended
    if task.after_needs or task.pruned:
        return fork_refusal(task)
    if not task.cancelled:
        return forks.fork_advice(task.id, "it has finished") + " --step NUMBER"
    return forks.fork_advice(task.id, "it was cancelled")


def workflow_document(task: wire.Task, waits: Waits | None, now_ms: int) -> WorkflowReport:
    """Build the API's report on a workflow from the workflow's task. The report's timeline is not filled in."""
    header = _known_header(task)
    state = task.state
    assert state is not UNSET  # the task comes from a read, which always sets its state
    # A running workflow's ``waits`` normally dates from before the current claim, so leave it out of the report. The
    # exception is a ``waits`` that lists running steps, because the current worker has written that one.
    is_outdated = state == "running" and not (waits and waits.steps)
    return WorkflowReport(
        id=task.id,
        workflow=work_queue_of(task.queue),
        key=task.key or "",
        group=task.group or "",
        ended=task.modified if state in ENDED_STATES else 0,
        state=state,
        created=task.created,
        modified=task.modified,
        version=task.version,
        arguments=_arguments_in(task.value or b""),
        status=status_text(task, waits, now_ms),
        progress=_shown(header.progress),
        parent=task.parent or "",
        result=_shown(raw_result(task.result or b"").value) if state == "finished" else None,
        error=(task.err if state == "failed" else "") or task.cancelled or task.err,
        successor=successor_of(task),
        requeue_refusal=requeue_refusal(task),
        waits=waits if task.claims and not is_outdated else None,
        truncated=task.pruned is True,
    )


def archived_document(record: Record) -> WorkflowReport:
    """Return the report for a workflow whose task is gone, from its record in the job history."""

    def whole(name: str) -> bytes:
        return b"" if name in record.truncated else getattr(record, name) or b""

    error = record.error or record.reason
    return WorkflowReport(
        id=record.id,
        workflow=record.queue,
        key=record.key,
        group=record.group,
        state=record.state,
        created=record.created,
        modified=record.ended,
        ended=record.ended,
        archived=True,
        parent=record.parent,
        status=ended_text(record.state, error),
        arguments=_arguments_in(whole("value")),
        result=_shown(whole("result")),
        error=error,
    )
