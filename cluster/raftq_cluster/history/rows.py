"""Turn the state machine's history events into the rows of the history table. Pure.

A row is the end of an attempt or of a task; the second kind is a *record*. Or it is an *action*: what a token has done
to a task that had failed or ended. A row's ``position`` is the log index followed by the number of the event, so it is
the same on all nodes.
"""

import re
from codecs import getincrementaldecoder
from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate
from typing import Any, Final, Literal, NamedTuple

from msgspec import MsgspecError, Struct, field, json

from raftq.safe_text.printable import truncated, without_nul
from raftq.wire.diagnosis import MAX_SNOOZE_REASON_BYTES
from raftq.wire.history import MAX_FIELD_BYTES, RecordedSignal, Step
from raftq.wire.job_header import ARGUMENT_FIELDS, argument_jobs, only_fields, raw_result
from raftq.wire.journal.entries import SignalWait, TimelineMap
from raftq.wire.names import ENDED_LEASE_MS, is_done_queue, role_of
from raftq_cluster.core import events as kinds
from raftq_cluster.core.field_types import (
    WORKFLOW,
    OptionalFields,
    has_feature_state,
    headers_of,
    job_header_of,
    key_of,
)
from raftq_cluster.core.operations import BYTES
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.stored_value import UnloadedValueError, loaded
from raftq_cluster.core.tables.claim_order.budgets import amounts_of
from raftq_cluster.core.tables.history import HistoryEvent
from raftq_cluster.core.tables.task_state import state_of
from raftq_cluster.history.workflows import recorded_timeline

# The outcomes of rows. The first three are the states of records.
OUTCOMES: Final = ("finished", "failed", "cancelled", "retried", "expired", "released")
FINISHED, FAILED, CANCELLED, RETRIED, EXPIRED, RELEASED = range(len(OUTCOMES))
ACTION: Final = len(OUTCOMES)  # the outcome of a row that is an action
_OUTCOME_OF_EVENT: Final = {
    kinds.CHANGED: ACTION,
    kinds.DONE: FINISHED,
    kinds.FAILED: FAILED,
    kinds.DELETED: CANCELLED,
    kinds.COLLECTED: CANCELLED,
    kinds.RETRIED: RETRIED,
    kinds.EXPIRED: EXPIRED,
    kinds.RELEASED: RELEASED,
    kinds.MOVED: RELEASED,
}
_EVENT_BITS: Final = 20  # a log entry has fewer than 2**20 events
_MAX_BINARY_BYTES: Final = (MAX_FIELD_BYTES - 2) // 4 * 3  # fits as a string in Base64
_MAX_ESCAPED_BYTES: Final = 6 * (MAX_FIELD_BYTES + 1)  # too long for a field even without escapes
# A run of whole escapes and spaces. Half of a surrogate pair is not whole.
_ESCAPES: Final = re.compile(
    rb'(?:\\(?:["\\/bfnrt]|u(?i:d[89ab][0-9a-f]{2})\\u(?i:d[c-f][0-9a-f]{2})|u(?i:(?!d[89a-f])[0-9a-f]{4})) *)+'
)
_MAX_PARENTS: Final = 100


class Row(NamedTuple):
    """The columns of the history table. ``value``, ``result`` and ``details`` are JSON text, or "" if there is none."""

    position: int
    ended: int
    expires: int
    queue: str
    id: str
    created: int  # tells apart the tasks that have had one id
    outcome: int
    claims: int
    started: int  # 0 if unknown
    worker: str  # "" if no attempt ended
    error: str = ""
    key: str = ""
    value: str = ""
    result: str = ""
    details: str = ""
    task_group: str = ""  # also of an attempt, whose record may be in another shard
    is_workflow: int = 0  # in the record of a workflow: 2 if it is a child, and otherwise 1


class Details(Struct, omit_defaults=True):
    """What few rows have. The fields are those of ``raftq.wire.history.Record``, and of its ``Attempt``."""

    by: str = ""
    token: str = ""  # as in ``core.events``
    action: str = ""
    reason: str = ""
    priority: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    encoding: Literal["", "utf-8", "base64"] = ""  # of bytes, as a string in ``Row.value``
    result_omitted: str = ""
    truncated: list[str] = field(default_factory=list)
    parents: list[str] = field(default_factory=list)
    steps: list[Step] = field(default_factory=list)
    signals: list[RecordedSignal] = field(default_factory=list)
    maps: list[TimelineMap] = field(default_factory=list)
    signal_waits: list[SignalWait] = field(default_factory=list)
    parent: str = ""
    schedule: str | None = None
    scheduled_at: int | None = None
    job_header: str = ""  # as JSON
    cost: dict[str, int] = field(default_factory=dict)
    log: str = ""


class _Snooze(Struct):
    """The fields in which the status of a job (``Snoozed``) or of a workflow (``Waits``) says why it has snoozed."""

    reason: str = ""
    claims: int = 0
    snooze_reason: str = ""


_NO_CONTENTS: Final = ("", "", "", "", 0)  # of an attempt
_NO_DETAILS: Final = Details()


def last_position(index: int) -> int:
    """Return the highest position that a row of the log entry ``index`` can have; 0 for the empty log."""
    return index << _EVENT_BITS


def rows_of(index: int, now_ms: int, events: Sequence[HistoryEvent]) -> list[Row]:
    """Return the rows for the events of a log entry."""
    rows: list[Row] = []
    for position, event in enumerate(events, last_position(index - 1) + 1):
        kind, task, after = event.kind, event.before, event.after
        outcome = _OUTCOME_OF_EVENT[kind]
        if kind == kinds.MOVED and after is not None and is_done_queue(after.queue):
            outcome = FINISHED  # by another client, unless it is cancelled
        worker = task.claimant if task.version else ""  # at version 0, it only inserted the task
        error = after.err if after is not None and outcome in {FAILED, RETRIED} else ""
        if outcome == EXPIRED and task.at - task.modified == ENDED_LEASE_MS:
            error = task.err
        contents = _NO_CONTENTS
        if outcome <= CANCELLED:
            outcome, error, contents = _record(event, outcome, error)
        elif outcome == ACTION:
            worker, contents = "", _action_contents(event)
        elif not worker:
            continue  # no attempt has ended
        elif event.log or event.status:
            contents = _attempt_contents(event)
        if error:
            error = without_nul(truncated(error, MAX_FIELD_BYTES))
        key, value, result, details, is_workflow = contents
        row = Row(
            position=position,
            ended=now_ms,
            expires=now_ms + event.retention_ms,
            queue=task.queue,
            id=task.id,
            created=task.created,
            outcome=outcome,
            claims=task.claims,
            started=event.started,
            worker=worker,
            error=error,
            key=key,
            value=value,
            result=result,
            details=details,
            task_group=without_nul(task.group),
            is_workflow=is_workflow,
        )
        rows.append(row)
    return rows


def _action_contents(event: HistoryEvent) -> tuple[str, str, str, str, int]:
    details = Details(by=event.by, token=event.token, action=event.action)
    return "", "", "", json.encode(details).decode(), 0


def _attempt_contents(event: HistoryEvent) -> tuple[str, str, str, str, int]:
    details = Details(log=_log_of(event))
    if event.kind == kinds.RELEASED and event.by == event.before.claimant:
        with suppress(MsgspecError, UnicodeDecodeError):  # a status can be any JSON
            status = json.decode(event.status, type=_Snooze)
            reason = status.reason if status.claims == event.before.claims else status.snooze_reason
            details.reason = truncated(reason, MAX_SNOOZE_REASON_BYTES)
    return "", "", "", "" if details == _NO_DETAILS else json.encode(details).decode(), 0


def _log_of(event: HistoryEvent) -> str:
    """Return an event's log. It is shown as that of the task's claimant, so another client's is ignored."""
    is_own = event.log and event.before.version and event.by == event.before.claimant
    return event.log.decode(errors="ignore") if is_own else ""


def _record(event: HistoryEvent, outcome: int, error: str) -> tuple[int, str, tuple[Any, ...]]:
    """Return a record's state and error, which the task can correct, and the columns that an attempt lacks."""
    task = event.after or event.before
    details = Details(token=event.token, priority=task.priority, log=_log_of(event))
    value = _value_of(task, details)
    if headers := headers_of(task.optional):
        details.headers = _headers(headers, details)
    if has_feature_state(task.optional):
        fields = OptionalFields(*task.optional)
        details.parent = fields.parent
        details.cost = amounts_of(fields.cost)
        if fields.schedule:
            details.schedule = fields.schedule.partition(" ")[2]
            details.scheduled_at = fields.scheduled_at
        if fields.cancelled and state_of(task, task.modified) == "failed":  # a workflow's child
            outcome, error = FAILED, task.err
        elif fields.cancelled:
            outcome, details.reason = CANCELLED, fields.cancelled
    if outcome == CANCELLED and event.by != event.before.claimant:  # a holder only carries it out
        details.by = event.by
    result = ""
    if event.result and outcome == FINISHED:
        reported = raw_result(event.result)
        details.result_omitted = reported.omitted[:MAX_FIELD_BYTES]
        details.truncated += ["result"] if reported.truncated else []
        result = _json_field(bytes(reported.value), "result", details)
    if event.journal is not None:
        is_dead_letter = outcome == FAILED and role_of(task.queue) != "done"
        needs_fork = OptionalFields(*task.optional).reason_code == "needs_fork"
        timeline = recorded_timeline(
            event.journal, OUTCOMES[outcome], can_requeue=is_dead_letter and not needs_fork
        )
        details.steps, details.signals = timeline.steps, timeline.signals
        details.maps, details.signal_waits = timeline.maps, timeline.signal_waits
        details.truncated += [] if timeline.is_complete else ["steps"]
        if outcome == CANCELLED:
            details.by = details.by or timeline.cancelled_by
    text = _json_field(value, "value", details)
    details_text = "" if details == _NO_DETAILS else json.encode(details).decode()
    key = without_nul(key_of(task.optional))
    is_workflow = 1 + bool(details.parent) if task.kind == WORKFLOW else 0
    return outcome, error, (key, text, result, details_text, is_workflow)


def _headers(text: bytes, details: Details) -> dict[str, str]:
    """Return a task's headers. If they are too large, leave out the largest, and note that."""
    headers: dict[str, str] = json.decode(text)
    if len(text) <= MAX_FIELD_BYTES:
        return headers
    details.truncated.append("headers")
    sizes = sorted((len(json.encode(item)), item[0]) for item in headers.items())
    totals = zip(accumulate(size for size, _ in sizes), sizes, strict=True)
    return {name: headers[name] for total, (_, name) in totals if total <= MAX_FIELD_BYTES}


def _value_of(task: TaskRow, details: Details) -> bytes:
    """Return a task's value as JSON, and note what a job's header says about it."""
    try:
        value, header = task.data, loaded(job_header_of(task.optional))
    except UnloadedValueError:  # its file is damaged, or the recorder has omitted it
        details.truncated.append("value")
        return b""
    if header:
        details.parents = argument_jobs(header)[:_MAX_PARENTS]
        if len(kept := only_fields(header, ARGUMENT_FIELDS)) > MAX_FIELD_BYTES:
            details.truncated.append("job_header")
        else:
            details.job_header = kept.decode(errors="replace")
    return _bytes_as_json(value, details) if task.encoding == BYTES else value


def _bytes_as_json(value: bytes, details: Details) -> bytes:
    """Return bytes as a JSON string: as text if they are UTF-8, such as an SQS message, so that a search finds them."""
    start, is_whole = value[:_MAX_BINARY_BYTES], len(value) <= _MAX_BINARY_BYTES
    details.truncated += [] if is_whole else ["value"]
    with suppress(UnicodeDecodeError):
        text = json.encode(getincrementaldecoder("utf-8")().decode(start, final=is_whole))
        if len(text) <= MAX_FIELD_BYTES:
            details.encoding = "utf-8"
            return text
    details.encoding = "base64"
    return json.encode(start)


def _json_field(text: bytes, name: str, details: Details) -> str:
    """Return JSON text for a column. If it is too long, return its start as a JSON string, and note that."""
    if b"\\u" in (text := text[:_MAX_ESCAPED_BYTES]) or b"\\/" in text:
        text = _ESCAPES.sub(_unescaped, text)
    if len(text) <= MAX_FIELD_BYTES:
        return text.decode(errors="replace")
    if name not in details.truncated:
        details.truncated.append(name)
    return json.encode(truncated(text, MAX_FIELD_BYTES)).decode()


def _unescaped(escapes: re.Match[bytes]) -> bytes:
    """Return a part of a JSON string without optional escapes, so that a search finds it however a client wrote it."""
    return json.encode(json.decode(b'"%b"' % escapes[0]))[1:-1]
