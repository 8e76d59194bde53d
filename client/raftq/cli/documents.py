"""Turn rows into JSON documents with the fields of the API. Times are RFC 3339 in UTC.

Imports are inside functions, so that a command loads only what it prints.
"""

from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftq.cli.times import rfc3339

if TYPE_CHECKING:
    from raftq import Doc, Task
    from raftq.wire.diagnosis import Failure, FailureReply, Worker
    from raftq.wire.docs import NamespaceCounts
    from raftq.wire.jobs import JobCounts
    from raftq.wire.membership import ClusterReply, Member
    from raftq.wire.queue_settings import Settings
    from raftq.wire.queues import Queue
    from raftq.wire.verification import MemberDigest, VerifyReply

Document: TypeAlias = dict[str, Any]

_TASK_FIELDS: Final = (
    "id", "version", "queue", "at", "claimant", "claimed_at", "claims", "expired_leases", "attempt",
    "priority", "err", "origin", "created", "modified",
)  # fmt: skip
# Omitted from the document if they are empty or 0.
_OPTIONAL_TASK_FIELDS: Final = (
    "after",
    "group",
    "expires_ms",
    "keep_ms",
    "headers",
    "key",
    "replaced",
    "cancelled",
)
_QUEUE_FIELDS: Final = (
    "name", "tasks", "ready", "claimed", "delayed", "max_claims", "oldest_ready_at", "order", "paused",
)  # fmt: skip
_JOB_COUNT_FIELDS: Final = (
    "name", "waiting", "scheduled", "retrying", "blocked", "running", "failed", "finished",
)  # fmt: skip
_MEMBER_FIELDS: Final = (
    "id", "role", "peer", "http", "text", "applied", "lag", "last_contact_ms", "version",
    "clock", "clock_offset_ms", "verified", "is_full", "disk_stalled",
)  # fmt: skip
_DOC_FIELDS: Final = (
    "namespace", "id", "version", "key", "secondary_key", "claimant", "at", "created", "modified",
)  # fmt: skip
_NAMESPACE_FIELDS: Final = ("name", "docs", "claimed", "sets")
_CLUSTER_FIELDS: Final = (
    "cluster_id", "node", "backend", "durability", "term", "leader", "index", "log_format",
    "banned", "warnings", "notes",
)  # fmt: skip
# In any document, a field with one of these names is taken as ms since the epoch, and printed as RFC 3339.
_TIME_FIELDS: Final = frozenset(
    {
        "since", "last_seen_at", "ended_at", "claimed_at", "at", "created", "modified", "oldest_ready_at", "start", "end",
        "unused_since", "orphaned_since", "first", "last",
    }
)  # fmt: skip
# Times in which 0 means unknown or not applicable. It is printed as null.
_OPTIONAL_TIME_FIELDS: Final = frozenset({"since", "ended_at", "claimed_at", "first", "last"})


def task_document(task: "Task", *, with_value: bool = True) -> Document:
    """Describe a task. Bytes are base64 under ``value_b64``, as in the API."""
    optional = tuple(name for name in _OPTIONAL_TASK_FIELDS if getattr(task, name))
    return _fields(task, _TASK_FIELDS + optional) | (_value_field(task) if with_value else {})


def doc_document(doc: "Doc", *, with_value: bool = True) -> Document:
    """Describe a doc. Its value is encoded like that of a task."""
    return _fields(doc, _DOC_FIELDS) | (_value_field(doc) if with_value else {})


def namespace_document(counts: "NamespaceCounts") -> Document:
    """Describe the counts of a namespace."""
    return _fields(counts, _NAMESPACE_FIELDS)


def _value_field(row: "Task | Doc") -> Document:
    value = row.value
    return {"value_b64": _base64(value)} if isinstance(value, bytes) else {"value": value}


def _base64(value: bytes) -> str:
    from base64 import b64encode

    return b64encode(value).decode()


def job_document(task: "Task") -> Document:
    """Describe a job, with its function, its named arguments and its progress."""
    from raftq.jobs.job_state import queue_of_function
    from raftq.jobs.serialization.header import read_header

    return {
        "id": task.id,
        "function": queue_of_function(task.queue),
        "arguments": _arguments_of(task),
        "attempt": task.attempt,
        "progress": read_header(task.value).progress,
        "created": rfc3339(task.created),
        **_fields(task, ("claimed_at", "err")),
    }


def _arguments_of(task: "Task") -> Any:
    """Return a job's value without the header that raftq adds. Bytes are returned as base64."""
    from raftq.jobs.serialization.header import HEADER

    value = task.value
    if isinstance(value, dict):
        return {name: argument for name, argument in value.items() if name != HEADER}
    return _base64(value) if isinstance(value, bytes) else value


def schedule_document(task: "Task") -> Document:
    """Describe a schedule: what it runs and by which rule, and when it runs next."""
    from raftq.jobs.scheduling.scheduler import read_schedule

    schedule = read_schedule(task)
    is_inactive = schedule.paused or schedule.unused_since is not None
    return {
        "id": task.id,
        "job": schedule.queue,
        "next": None if is_inactive else rfc3339(task.at),
        "arguments": schedule.arguments,
        **{
            name: _json_value(name, value)
            for name, value in schedule.value().items()
            if name not in {"queue", "due"}  # "job" and "next" take their place
        },
        "err": task.err,
    }


def job_counts_document(counts: "JobCounts") -> Document:
    """Describe how many jobs of a function are in each state."""
    return _fields(counts, _JOB_COUNT_FIELDS) | {
        "paused": bool(counts.queue and counts.queue.paused)
    }


def queue_document(queue: "Queue") -> Document:
    """Describe the counts of a queue, its order, and whether it is paused."""
    return _fields(queue, _QUEUE_FIELDS)


def worker_document(worker: "Worker") -> Document:
    """Describe a worker."""
    return _fields(worker, ("name", "node", "since", "last_seen_at", "ended_at", "queues"))


def failure_document(failure: "Failure") -> Document:
    """Describe how many tasks failed with an error. A time that the node does not know is null."""
    names = ("error", "queue", "origin", "tasks", "first", "last", "examples")
    return _fields(failure, names)


def explanation_document(explanation: "FailureReply") -> Document:
    """Describe what the tasks with one error have in common, and what changed before the error first occurred."""
    traits = ("kind", "name", "value", "tasks", "of", "others", "others_of")
    return {
        "failure": failure_document(explanation.failure),
        **_fields(explanation, ("sampled", "others")),
        "shared": [_fields(trait, traits) for trait in explanation.shared],
        "before": [_fields(change, ("kind", "at", "name", "by")) for change in explanation.before],
        **_fields(explanation, ("since",)),
    }


def member_document(member: "Member") -> Document:
    """Describe a node of the cluster."""
    return _fields(member, _MEMBER_FIELDS)


def member_digest_document(member: "MemberDigest") -> Document:
    """Describe one node's result in ``raftq cluster verify``."""
    return _fields(member, ("id", "state", "digest"))


def about_shard(reply: "ClusterReply | VerifyReply", message: str) -> str:
    """Return a message about the nodes of one cluster, with the name of their shard if there are others."""
    return f"in the shard {reply.shard}: {message}" if reply.shard else message


def verification_document(verification: "VerifyReply") -> Document:
    """Describe the result of ``raftq cluster verify``."""
    members = [member_digest_document(member) for member in verification.members]
    return {"entry": verification.entry, "members": members} | (
        {"shard": verification.shard} if verification.shard else {}
    )


def settings_document(row: "Settings") -> Document:
    """Describe the settings of a pattern. Settings that it does not set are omitted."""
    from msgspec import to_builtins

    document: Document = to_builtins(row)
    return document


def cluster_document(cluster: "ClusterReply") -> Document:
    """Describe the cluster and its nodes."""
    members = [member_document(member) for member in cluster.members]
    return _fields(cluster, _CLUSTER_FIELDS) | {"members": members}


def _fields(row: object, names: tuple[str, ...]) -> Document:
    """Return the attributes ``names`` of a row, in this order, with their times formatted."""
    return {name: _json_value(name, getattr(row, name)) for name in names}


def _json_value(name: str, value: Any) -> Any:
    if name in _OPTIONAL_TIME_FIELDS and not value:
        return None
    return rfc3339(value) if name in _TIME_FIELDS and value is not None else value
