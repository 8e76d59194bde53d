"""The columns of the tables that the command prints: headers, order, alignment and text.

Each table, such as ``TASKS``, is a :class:`TableLayout` that a subcommand passes to ``Printer.rows``.

Values, errors and names are untrusted input. Control characters in them are escaped, so that a task cannot manipulate
your terminal.
"""

from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, cast

from raftq.cli.printing.documents import (
    Document,
    doc_document,
    document_of,
    function_counts_document,
    group_document,
    job_counts_document,
    job_document,
    schedule_document,
    task_document,
    value_preview,
)
from raftq.cli.printing.value_output import cell_text, stored_value, value_text
from raftq.cli.times import clock_in_zone, local_clock
from raftq.safe_text.printable import shortened
from raftq.wire.durations import format_duration
from raftq.wire.worker_names import place_of

if TYPE_CHECKING:
    from raftq import Doc, Task
    from raftq.model.schedules import ScheduleInfo
    from raftq.wire.diagnosis import Worker
    from raftq.wire.membership import Member
    from raftq.wire.queues import Queue

Formatter: TypeAlias = Callable[[Any, int], str]
"""Returns the text of a cell, given the row and the log time in ms."""

_MAX_ERROR_CHARS: Final = 80  # longer errors are truncated in tables
_OVERDUE_MS: Final = 1_000  # a run that is due needs a moment
_MIN_ERROR_CHARS: Final = 24  # a narrow terminal may truncate errors down to this length
_MAX_VALUE_CHARS: Final = 60  # longer values are truncated in tables; JSON has them in full
# A worker that has not polled for tasks for this long is shown as busy, because an idle one keeps polling. `raftq
# workers` hides it if it holds no task.
MAX_SILENCE_MS: Final = 10_000


class Column(NamedTuple):
    """One column of a table. ``name`` is its name for ``--columns``, and selects that JSON field if there is one."""

    name: str
    header: str
    show: Formatter
    right: bool = False  # right-aligned
    wide: bool = False  # shown only with -o wide
    min_chars: int = 0  # a narrow terminal may truncate it to this width; 0 means never
    only_if_any: bool = False  # hidden if it is empty in all rows, except with -o wide
    spare: bool = False  # may be dropped, rightmost first, if the terminal is too narrow


class TableLayout(NamedTuple):
    """How to print one kind of row, such as tasks or queues."""

    noun: str  # for the line below the table, such as "3 tasks"
    key: str  # the field that ``-o id`` prints
    columns: Sequence[Column]
    document: Callable[[Any], Document]  # converts a row for JSON and CSV
    is_fenced: bool = False  # ``-o id`` prints ID@VERSION, for tasks that the user now holds


# --- formatters for any kind of row ---------------------------------------------------------------


def _field(name: str) -> Formatter:
    return lambda row, _now_ms: str(getattr(row, name))


def _time_field(name: str) -> Formatter:
    return lambda row, _now_ms: local_clock(getattr(row, name))


def _optional_time_field(name: str) -> Formatter:
    return lambda row, _now_ms: local_clock(at) if (at := getattr(row, name)) else "-"


def _document_field(to_document: Callable[[Any], Document], name: str) -> Formatter:
    """Return a cell formatter that shows the field ``name`` of a row's JSON document."""

    def show(row: Any, _now_ms: int) -> str:
        text, _ = cell_text(to_document(row)[name])
        return shortened(text, _MAX_VALUE_CHARS)

    return show


def _number_column(name: str, header: str, *, wide: bool = False, spare: bool = False) -> Column:
    return Column(name, header, _field(name), right=True, wide=wide, spare=spare)


# --- tasks and docs -------------------------------------------------------------------------------


def task_state(task: "Task", now_ms: int) -> str:
    """Describe a task's state as the node has reported it. One that is waiting, running or not due also has a time."""
    from raftq.model.tasks import has_lease

    if task.state not in ("", "waiting", "running", "scheduled", "retrying"):
        return task.state
    if task.at <= now_ms:
        return f"waiting {format_duration(now_ms - task.at)}"
    if task.after:  # the reply to a modification has no state
        return "blocked"
    if task.claimed_at:  # the node does not always know it
        return f"running for {format_duration(now_ms - task.claimed_at)}"
    left = format_duration(task.at - now_ms)
    if has_lease(task, now_ms):
        return f"running, {left} left"
    return f"{task.state or ('retrying' if task.err else 'scheduled')} in {left}"


def _value(row: "Task | Doc", _now_ms: int) -> str:
    if getattr(row, "value_size", 0):
        return shortened(value_preview(cast("Task", row)), _MAX_VALUE_CHARS)
    return shortened(value_text(stored_value(row)), _MAX_VALUE_CHARS)


def _error(task: "Task", _now_ms: int) -> str:
    """Return the first line of the error. The rest is a traceback, which ``raftq get`` shows."""
    return shortened(task.err.partition("\n")[0], _MAX_ERROR_CHARS)


def _lease_left(doc: "Doc", now_ms: int) -> str:
    return format_duration(doc.at - now_ms) if doc.claimant and doc.at > now_ms else ""


_TASK_COLUMNS: Final = (
    Column("id", "ID", _field("id")),
    _number_column("version", "VERSION", spare=True),
    Column("queue", "QUEUE", _field("queue"), min_chars=16, spare=True),
    Column("at", "STATE", task_state),
    Column("group", "GROUP", _field("group"), min_chars=12, only_if_any=True, spare=True),
    Column("claimant", "CLAIMANT", _field("claimant"), min_chars=12, only_if_any=True, spare=True),
    _number_column("claims", "CLAIMS", spare=True),
    _number_column("attempt", "ATTEMPT", spare=True),
    _number_column("priority", "PRIORITY", wide=True),
    Column("created", "CREATED", _time_field("created"), wide=True),
    Column("modified", "MODIFIED", _time_field("modified"), wide=True),
    Column("err", "ERROR", _error, min_chars=_MIN_ERROR_CHARS, only_if_any=True),
)
TASKS: Final = TableLayout(
    noun="task",
    key="id",
    columns=(*_TASK_COLUMNS, Column("value", "VALUE", _value, min_chars=10)),
    document=task_document,
)
TASKS_WITHOUT_VALUES: Final = TableLayout(
    noun="task",
    key="id",
    columns=_TASK_COLUMNS,
    document=lambda task: task_document(task, with_value=False),
)
_DOC_COLUMNS: Final = (
    Column("id", "ID", _field("id")),
    Column("key", "KEY", _field("key")),
    Column("secondary_key", "SECONDARY KEY", _field("secondary_key"), only_if_any=True),
    _number_column("version", "VERSION", spare=True),
    Column("at", "HELD", _lease_left, only_if_any=True),
    Column("claimant", "CLAIMANT", _field("claimant"), min_chars=12, only_if_any=True),
    Column("modified", "MODIFIED", _time_field("modified"), wide=True),
)
DOCS: Final = TableLayout(
    noun="doc",
    key="id",
    columns=(*_DOC_COLUMNS, Column("value", "VALUE", _value, min_chars=10)),
    document=doc_document,
)
DOCS_WITHOUT_VALUES: Final = TableLayout(
    noun="doc",
    key="id",
    columns=_DOC_COLUMNS,
    document=lambda doc: doc_document(doc, with_value=False),
)
NAMESPACES: Final = TableLayout(
    noun="namespace",
    key="name",
    columns=(
        Column("name", "NAMESPACE", _field("name")),
        _number_column("docs", "DOCS"),
        _number_column("claimed", "HELD"),
        _number_column("sets", "SETS"),
    ),
    document=document_of,
)


# --- queues, their workers and their failures -----------------------------------------------------


def _oldest_ready_age(queue: "Queue", now_ms: int) -> str:
    at = queue.oldest_ready_at
    return "-" if at is None else format_duration(now_ms - at)


def _queue_state(queue: "Queue", _now_ms: int) -> str:
    full = isinstance(queue.max_tasks, int) and queue.tasks >= queue.max_tasks
    if queue.paused or queue.snoozed_until:
        return ("paused" if queue.paused else "snoozed") + (", full" if full else "")
    return "full" if full else "open"


def _last_seen(worker: "Worker", now_ms: int) -> str:
    if worker.ended_at:
        return f"ended {format_duration(now_ms - worker.ended_at)} ago"
    silent_ms = now_ms - worker.last_seen_at
    busy = ", busy" if silent_ms > MAX_SILENCE_MS else ""
    return f"{format_duration(silent_ms)} ago{busy}"


QUEUES: Final = TableLayout(
    noun="queue",
    key="name",
    columns=(
        Column("name", "QUEUE", _field("name"), min_chars=36),
        _number_column("tasks", "TASKS"),
        _number_column("ready", "WAITING"),
        _number_column("claimed", "RUNNING"),
        _number_column("delayed", "DELAYED", spare=True),
        Column("oldest_ready_at", "OLDEST WAIT", _oldest_ready_age, right=True, spare=True),
        _number_column("max_claims", "MAX CLAIMS", wide=True),
        Column("order", "ORDER", _field("order"), spare=True),
        Column("paused", "STATE", _queue_state),
        Column("uses", "USES", lambda queue, _now_ms: queue.uses or "", only_if_any=True),
    ),
    document=document_of,
)
GROUPS: Final = TableLayout(
    noun="group",
    key="name",
    columns=(
        Column("queue", "JOB", _field("queue"), min_chars=16),
        Column("name", "GROUP", lambda group, _now_ms: group.name or "(none)"),
        _number_column("ready", "WAITING"),
        _number_column("running", "RUNNING"),
        _number_column("retrying", "RETRYING"),
        Column("oldest_ready_at", "OLDEST WAIT", _oldest_ready_age, right=True),
        Column(
            "max_running",
            "MAX RUNNING",
            lambda group, _now_ms: str(group.max_running or ""),
            right=True,
            only_if_any=True,
        ),
        Column(
            "rate", "RATE", lambda group, _now_ms: group.rate or "", right=True, only_if_any=True
        ),
        Column("reason", "HELD BACK", _field("reason"), min_chars=24, only_if_any=True),
    ),
    document=group_document,
)
WORKERS: Final = TableLayout(
    noun="worker",
    key="name",
    columns=(
        Column("name", "WORKER", lambda worker, _now_ms: place_of(worker.name)),
        Column("node", "NODE", _field("node")),
        Column("last_seen_at", "LAST SEEN", _last_seen, right=True),
        Column("queues", "QUEUES", lambda worker, _now_ms: " ".join(worker.queues)),
    ),
    document=document_of,
)
FAILURES: Final = TableLayout(
    noun="error",
    key="queue",
    columns=(
        # A task that will be retried has no origin, because it is still in its queue.
        Column("origin", "QUEUE", lambda task, _: task.origin or task.queue, min_chars=16),
        _number_column("tasks", "TASKS"),
        Column("first", "FIRST", _optional_time_field("first"), spare=True),
        Column("last", "LAST", _optional_time_field("last"), spare=True),
        Column("error", "ERROR", _field("error"), min_chars=_MIN_ERROR_CHARS),
        Column("queue", "DEAD-LETTER QUEUE", _field("queue"), wide=True),
    ),
    document=document_of,
)
# The rows of `raftq import taskmaster` and `perfectqueue`: an ImportCounts for each queue.
IMPORTED: Final = TableLayout(
    noun="queue",
    key="queue",
    columns=(
        Column("queue", "QUEUE", _field("queue")),
        _number_column("found", "FOUND"),
        _number_column("imported", "IMPORTED"),
        _number_column("already_imported", "ALREADY IMPORTED"),
        _number_column("refused", "REFUSED"),
    ),
    document=asdict,
)


# --- jobs and schedules ---------------------------------------------------------------------------


def _running_for(task: "Task", now_ms: int) -> str:
    return format_duration(now_ms - task.claimed_at) if task.claimed_at and task.at > now_ms else ""


def _count_text(count: object) -> str:
    """Return "-" for a count that the node has left out."""
    return str(count) if isinstance(count, int) else "-"


def _next_run(schedule: "ScheduleInfo", now_ms: int) -> str:
    if schedule.due is None:
        return "paused"
    late = ", overdue" if schedule.due < now_ms - _OVERDUE_MS else ""
    return clock_in_zone(schedule.due, schedule.timezone) + late


_JOB_NAME_COLUMNS: Final = (
    Column("id", "ID", _field("id")),
    Column("function", "JOB", _document_field(job_document, "function"), min_chars=16),
)
_JOB_DETAIL_COLUMNS: Final = (
    Column("arguments", "ARGUMENTS", _document_field(job_document, "arguments"), min_chars=10),
    Column("claimed_at", "RUNNING FOR", _running_for, right=True, only_if_any=True),
    _number_column("attempt", "ATTEMPTS", spare=True),
    Column(
        "progress",
        "PROGRESS",
        _document_field(job_document, "progress"),
        min_chars=8,
        only_if_any=True,
        spare=True,
    ),
    Column("created", "CREATED", _time_field("created"), wide=True),
    Column("err", "ERROR", _error, min_chars=_MIN_ERROR_CHARS, only_if_any=True),
)
JOBS: Final = TableLayout(
    noun="job", key="id", columns=(*_JOB_NAME_COLUMNS, *_JOB_DETAIL_COLUMNS), document=job_document
)
JOBS_WITH_STATE: Final = JOBS._replace(
    columns=(
        *_JOB_NAME_COLUMNS,
        Column("state", "STATE", lambda task, _: task.state),
        *_JOB_DETAIL_COLUMNS,
    )
)
TRACED_JOBS: Final = TableLayout(
    noun="job",
    key="id",
    columns=(
        Column("created", "CREATED", _time_field("created")),
        Column("id", "ID", _field("id")),
        Column("queue", "FUNCTION", _field("queue"), min_chars=16),
        Column("state", "STATE", _field("state")),
        Column("key", "KEY", _field("key"), only_if_any=True, spare=True),
        Column("arguments", "ARGUMENTS", _field("arguments"), min_chars=10, wide=True),
        Column("parent", "PARENT", _field("parent"), wide=True),
        Column("error", "ERROR", _field("error"), min_chars=_MIN_ERROR_CHARS, only_if_any=True),
    ),
    document=document_of,
)
JOB_COUNTS: Final = TableLayout(
    noun="function",
    key="name",
    columns=(
        Column("name", "JOB", _field("name"), min_chars=24),
        _number_column("waiting", "WAITING"),
        _number_column("scheduled", "SCHEDULED", spare=True),
        _number_column("retrying", "RETRYING"),
        _number_column("blocked", "BLOCKED", spare=True),
        _number_column("running", "RUNNING"),
        _number_column("suspended", "SUSPENDED"),
        _number_column("failed", "FAILED"),
        _number_column("ended", "ENDED"),
        Column(
            "paused",
            "STATE",
            lambda counts, now_ms: _queue_state(counts.queue, now_ms) if counts.queue else "open",
        ),
    ),
    document=job_counts_document,
)
# Without the state of the queue, because an adapter's function can be in several.
FUNCTION_COUNTS: Final = JOB_COUNTS._replace(
    columns=JOB_COUNTS.columns[:-1], document=function_counts_document
)
TOPICS: Final = TableLayout(
    noun="topic",
    key="name",
    columns=(
        Column("name", "TOPIC", _field("name"), min_chars=24),
        Column("backlog", "BACKLOG", lambda topic, _: _count_text(topic.backlog), right=True),
        Column(
            "delayed",
            "DELAYED",
            lambda topic, _: _count_text(topic.delayed),
            right=True,
            spare=True,
        ),
        Column(
            "unrouted",
            "NO SUBSCRIBER",
            lambda topic, _: _count_text(topic.unrouted) + "+" * topic.more_unrouted,
            right=True,
        ),
        Column(
            "subscribers",
            "SUBSCRIBERS",
            lambda topic, _: " ".join(
                subscriber.queue + f" ({subscriber.health})" * (subscriber.health != "healthy")
                for subscriber in topic.subscribers
            ),
            min_chars=24,
        ),
        Column(
            "set_by",
            "SET BY",
            lambda topic, _: " ".join(subscriber.set_by or "-" for subscriber in topic.subscribers),
            wide=True,
        ),
    ),
    document=document_of,
)
SCHEDULES: Final = TableLayout(
    noun="schedule",
    key="key",
    columns=(
        Column("queue", "JOB", _field("queue"), min_chars=16),
        Column("key", "KEY", _field("key"), only_if_any=True),
        Column("group", "GROUP", _field("group"), only_if_any=True),
        Column("schedule", "SCHEDULE", _field("schedule")),
        Column("timezone", "TIME ZONE", _field("timezone"), spare=True),
        Column("due", "NEXT RUN", _next_run),
        Column(
            "arguments", "ARGUMENTS", _document_field(schedule_document, "arguments"), wide=True
        ),
        Column("set_by", "SET BY", _field("set_by"), wide=True),
        Column("error", "ERROR", _field("error"), min_chars=_MIN_ERROR_CHARS, only_if_any=True),
    ),
    document=schedule_document,
)


# --- nodes ----------------------------------------------------------------------------------------


def _verified(member: "Member", _now_ms: int) -> str:
    return str(member.verified) if member.verified else ""


def _last_contact(member: "Member", _now_ms: int) -> str:
    if member.last_contact_ms < 0:  # unknown
        return "-"
    if member.role == "lost":
        return format_duration(member.last_contact_ms)
    return f"{member.last_contact_ms} ms"


def _disk(member: "Member", _now_ms: int) -> str:
    if member.disk_stalled:
        return "hangs"
    return "nearly full" if member.is_full else ""


def _clock(member: "Member", _now_ms: int) -> str:
    if member.clock_offset_ms is None:
        return "-"
    offset = f"{member.clock_offset_ms:+d} ms"
    return offset if member.clock == "ok" else f"{member.clock} {offset}"


MEMBERS: Final = TableLayout(
    noun="node",
    key="id",
    columns=(
        Column("id", "NODE", _field("id")),
        Column("role", "ROLE", _field("role")),
        Column("http", "HTTP", _field("http"), only_if_any=True, spare=True),
        Column("text", "TEXT", _field("text"), only_if_any=True, spare=True),
        Column("peer", "PEER", _field("peer"), wide=True),
        _number_column("applied", "APPLIED", spare=True),
        _number_column("lag", "BEHIND"),
        Column("verified", "VERIFIED", _verified, right=True, wide=True),
        Column("last_contact_ms", "LAST CONTACT", _last_contact, right=True),
        Column("clock", "CLOCK", _clock, right=True),
        Column("disk_stalled", "DISK", _disk, only_if_any=True),
        Column("outage", "OUTAGE", _field("outage"), only_if_any=True, spare=True),
        Column("version", "VERSION", _field("version")),
    ),
    document=document_of,
)
# PostgreSQL nodes have no peer addresses, report no lag, and use the database's clock.
POSTGRES_MEMBERS: Final = MEMBERS._replace(
    columns=[
        column._replace(header="STATE") if column.name == "role" else column
        for column in MEMBERS.columns
        if column.name not in {"peer", "lag", "clock"}
    ]
)
# The rows of `raftq cluster verify`.
VERIFIED: Final = TableLayout(
    noun="node",
    key="id",
    columns=(
        Column("id", "NODE", _field("id")),
        Column("state", "STATE", _field("state")),
        Column("digest", "DIGEST", _field("digest")),
    ),
    document=document_of,
)
