"""Turn rows into JSON documents with the fields of the API. Times are RFC 3339 in UTC.

Imports are inside functions, so that a command loads only what it prints.
"""

from functools import cache
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftq.cli.printing.value_output import stored_value
from raftq.cli.times import rfc3339

if TYPE_CHECKING:
    from msgspec import Struct

    from raftq import Doc, Task
    from raftq.model.schedules import ScheduleInfo
    from raftq.wire.groups import Group
    from raftq.wire.jobs import JobCounts
    from raftq.wire.membership import ClusterReply
    from raftq.wire.verification import VerifyReply
    from raftq.wire.workflows import WorkflowReport

Document: TypeAlias = dict[str, Any]

_JOB_COUNT_FIELDS: Final = (
    "name", "waiting", "scheduled", "retrying", "blocked", "running", "suspended", "failed", "ended",
)  # fmt: skip
# In any document, a field with one of these names is taken as ms since the epoch, and printed as RFC 3339.
_TIME_FIELDS: Final = frozenset(
    {
        "since", "last_seen_at", "ended_at", "claimed_at", "at", "created",
        "modified", "oldest_ready_at", "start", "end", "held_until",
        "due", "undeclared_since", "scheduled_at", "first", "last", "next_claim_at", "snoozed_until",
    }
)  # fmt: skip
# Times in which 0 means unknown or not applicable. It is printed as null.
_OPTIONAL_TIME_FIELDS: Final = frozenset(
    {"since", "ended_at", "claimed_at", "first", "last", "held_until"}
)


def document_of(row: "Struct") -> Document:
    """Describe a row, such as a queue or a node: all of its fields, with formatted times."""
    document: Document = _with_times(fields_document(row))
    return document


def fields_document(row: "Struct") -> Document:
    """Describe a row as the API does. The values of users in it stay JSON text."""
    from msgspec import Raw, to_builtins

    document: Document = to_builtins(row, builtin_types=(Raw,))
    return document


def _with_times(item: Any) -> Any:
    if isinstance(item, dict):
        return {name: _json_value(name, _with_times(field)) for name, field in item.items()}
    return list(map(_with_times, item)) if isinstance(item, list) else item


def task_document(task: "Task", *, with_value: bool = True) -> Document:
    """Describe a task.

    As in the API, optional fields are omitted if empty, and bytes are base64 under ``value_b64``.
    """
    optional = _optional_task_fields()
    document = doc_document(task, with_value=with_value and not task.value_size)
    if with_value:
        parts = {"job_header": task.job_header_json, "result": task.result_json}
        document |= {name: text for name, text in parts.items() if text and bytes(text) != b"{}"}
    if task.value_size:
        document |= {"value_size": task.value_size, "value_start": task.value_start}
    return {
        name: field
        for name, field in document.items()
        if field or name not in optional or (name == "schedule" and field is not None)
    }


def value_preview(task: "Task | WorkflowReport") -> str:
    """Return the size and the beginning of a value that a listing has left out."""
    return f"({task.value_size:,} bytes) {task.value_start}…"


@cache
def _optional_task_fields() -> frozenset[str]:
    from msgspec import UNSET, structs

    from raftq.wire.documents import Task

    names = {field.name for field in structs.fields(Task) if field.default is UNSET}
    return frozenset(names - {"claimed_at", "value", "value_b64"})


def doc_document(row: "Doc | Task", *, with_value: bool = True) -> Document:
    """Describe a doc. Its value is encoded like that of a task."""
    document = _fields(row, _without_contents(row.__struct_fields__))
    if not with_value:
        return document
    value = stored_value(row)
    return document | (
        {"value_b64": _base64(value)} if isinstance(value, bytes) else {"value": value}
    )


@cache
def _without_contents(names: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(name for name in names if not name.startswith(("value", "job_header", "result")))


def _base64(value: bytes) -> str:
    from base64 import b64encode

    return b64encode(value).decode()


def function_of(task: "Task") -> str:
    """Return the name of a job's function: the one that an adapter has recorded, or else its queue."""
    from raftq.wire.jobs import FUNCTION_HEADER
    from raftq.wire.names import work_queue_of

    return task.headers.get(FUNCTION_HEADER) or work_queue_of(task.queue)


def job_document(task: "Task") -> Document:
    """Describe a job, with its function, its named arguments and its progress."""
    from raftq.wire.job_header import raw_header

    return {
        "id": task.id,
        "function": function_of(task),
        "state": task.state,
        "arguments": _arguments_of(task),
        "attempt": task.attempt,
        "progress": raw_header(task.job_header_json or b"").progress or None,
        "created": rfc3339(task.created),
        **_fields(task, ("claimed_at", "err")),
    }


def _arguments_of(task: "Task") -> Any:
    """Return a job's value. Bytes are returned as base64."""
    if task.value_size:
        return value_preview(task)
    value = stored_value(task)
    return _base64(value) if isinstance(value, bytes) else value


def schedule_document(schedule: "ScheduleInfo") -> Document:
    """Describe a schedule. Its arguments are the user's, so no field in them is taken for a time."""
    lists = ("index", "next_times", "runs")
    return _fields(
        schedule, tuple(name for name in schedule.__struct_fields__ if name not in lists)
    )


def function_counts_document(counts: "JobCounts") -> Document:
    """Describe how many jobs of a function are in each state."""
    return _fields(counts, _JOB_COUNT_FIELDS)


def job_counts_document(counts: "JobCounts") -> Document:
    """Describe how many jobs of a queue are in each state, and whether it is paused."""
    return function_counts_document(counts) | {"paused": bool(counts.queue and counts.queue.paused)}


def group_document(group: "Group") -> Document:
    """Describe the backlog of a group, and what holds it back."""
    return document_of(group) | {"until": rfc3339(group.until) if group.until else None}


def about_shard(reply: "ClusterReply | VerifyReply", message: str) -> str:
    """Return a message about the nodes of one cluster, with the name of their shard if there are others."""
    return f"in the shard {reply.shard}: {message}" if reply.shard else message


def _fields(row: object, names: tuple[str, ...]) -> Document:
    """Return the attributes ``names`` of a row, in this order, with their times formatted."""
    document = {name: getattr(row, name) for name in names}
    for name in document.keys() & _TIME_FIELDS:
        document[name] = _json_value(name, document[name])
    return document


def _json_value(name: str, value: Any) -> Any:
    if name in _OPTIONAL_TIME_FIELDS and not value:
        return None
    return rfc3339(value) if name in _TIME_FIELDS and value is not None else value
