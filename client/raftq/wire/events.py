"""The documents with which you watch a cluster.

- Events: what happened to tasks, the history of one task, how much work was done, and how long it took.
- Problems: failed tasks by error, what needs an operator's attention, and why a task does not run.
- Workers: which clients ask for tasks.

A *cursor* is a position between two events. It is the same on every node.
"""

from typing import Annotated, Final, Literal, TypeAlias

from msgspec import Meta, field

from raftq.wire.documents import (
    Answer,
    Document,
    ExactNames,
    Id,
    Prefixes,
    QueueName,
    Reply,
    WaitMs,
)

# --- events --------------------------------------------------------------------------------------

Kind = Literal[
    "inserted",
    "arrived",
    "claimed",
    "renewed",
    "expired",
    "retried",
    "failed",
    "done",
    "moved",
    "released",
    "changed",
    "deleted",
    "collected",
    "configured",
    "paused",
    "resumed",
    "counts",
]
MEANINGS: Final[dict[Kind, str]] = {
    "inserted": "A task was inserted. `due` says when it will be ready, if it is delayed.",
    "arrived": "The delay of a task has ended, and it is ready.",
    "claimed": "A client claimed a task, which had been ready for `waited_ms`.",
    "renewed": "A client extended the lease of a task.",
    "expired": "A lease expired before the task was done. `by` is the client that had the task.",
    "retried": "A task failed, and will run again at `due`.",
    "failed": "A task failed, and moved to the error queue `to`.",
    "done": "The client that had claimed a task deleted it, or moved it to the queue `to`.",
    "moved": "A client that had not claimed a task moved it to the queue `to`.",
    "released": "A task was given back before it was done.",
    "changed": "A client that had not claimed a task changed it.",
    "deleted": "A task was deleted without being done.",
    "collected": "A task was deleted because the time in the name of its queue had come.",
    "configured": "The settings of the pattern in `queue` were changed.",
    "paused": "The queues that match the pattern in `queue` were paused.",
    "resumed": "The queues that match the pattern in `queue` were resumed.",
    "counts": "Nothing new: the work of one second, by queue. It comes only if you ask for it with `kind=counts`.",
}
"""The meaning of each kind of event, for the manual."""
Cursor = Annotated[str, Meta(max_length=40, pattern="^([0-9]+(-[0-9]+)?)?$")]


class EventsRequest(Document):
    """Events after the cursor ``after``.

    Without a cursor, only new events; with ``after=0``, all that the node still has.

    ``prefix``, ``id`` and ``kind`` filter the events: an event must match one of each that you give. Events of the kind
    ``counts`` come only if you ask for them. If there is no event yet, the node waits up to ``wait_ms`` for one.
    """

    after: Cursor = ""
    prefix: Prefixes = field(default_factory=list)
    id: Annotated[list[Id], Meta(max_length=1_000)] = field(default_factory=list)
    kind: Annotated[list[Kind], Meta(max_length=100)] = field(default_factory=list)
    limit: Annotated[int, Meta(ge=1, le=10_000)] = 1_000
    wait_ms: WaitMs = 0


OTHERS: Final = ""
"""The key of the combined counts of all queues that are not listed by name."""


class Counts(Reply):
    """How many tasks of a queue were inserted, claimed, completed, retried, and moved to an error queue."""

    inserted: int = 0
    claimed: int = 0
    done: int = 0
    retried: int = 0
    failed: int = 0


class Event(Reply, kw_only=True, omit_defaults=True):
    """Something that happened to a task, or to the settings of the pattern ``queue``. Empty fields are left out.

    ``cursor`` is the position after the event, and ``at`` its log time. ``by`` is the claimant that caused the event,
    or for ``expired`` the claimant that held the task. ``waited_ms`` is how long a claimed task had been ready, ``due``
    when the task will be ready, ``to`` the queue to which it moved, and ``error`` the first line of its error.

    An event of the kind ``counts`` has the counts by queue for the second that begins at ``at``. One second can be
    split over several events, so add up those with the same ``at``. The key "" stands for all other queues.
    """

    cursor: str
    at: int
    kind: Kind
    queue: str = ""
    id: str = ""
    version: int = 0
    by: str = ""
    waited_ms: int = 0
    due: int = 0
    to: str = ""
    error: str = ""
    counts: dict[str, Counts] = field(default_factory=dict)


class EventsReply(Answer, kw_only=True):
    """The events, oldest first. Send ``cursor`` as ``after`` to get the next ones."""

    events: list[Event]
    cursor: str


class HistoryRequest(Document):
    """The events of one task."""

    id: Id


class HistoryReply(Answer, kw_only=True):
    """The events of a task, oldest first. The node no longer has events before the time ``since``."""

    events: list[Event]
    since: int


class SeriesRequest(Document):
    """How much work was done in the last hour, in one queue or in all queues that the caller can read."""

    queue: str = ""


class SeriesReply(Answer, kw_only=True):
    """Counts for each step of ``step_ms``, the newest last. ``end`` is the end of the last step."""

    step_ms: int
    end: int
    inserted: list[int]
    claimed: list[int]
    done: list[int]
    retried: list[int]
    failed: list[int]


class DurationsRequest(Document):
    """How long tasks waited and ran in the last hour: in queues that match any ``prefix`` or ``exact`` name, or in all.

    A node tracks the 1,000 queues with the most recent claims. At that limit, it admits 100 new queues a second.
    """

    prefix: Prefixes = field(default_factory=list)
    exact: ExactNames = field(default_factory=list)
    limit: Annotated[int, Meta(ge=1, le=100)] = 100


class Percentiles(Reply, kw_only=True):
    """The 50th, 95th and 99th percentile of a duration in milliseconds. ``tasks`` is the number of measured tasks.

    The values are accurate to about 6 %.
    """

    tasks: int
    p50: int
    p95: int
    p99: int


class QueueDurations(Reply, kw_only=True):
    """How long tasks of the queue ``name`` had been ready when they were claimed, and how long each attempt ran.

    Attempts count if they were done, retried or failed, but not if their lease expired. Null means no measurements.
    """

    name: str
    waited_ms: Percentiles | None
    ran_ms: Percentiles | None


class DurationsReply(Answer, kw_only=True):
    """The queues whose tasks were claimed in the last hour, sorted by name."""

    queues: list[QueueDurations]


# --- failures and other problems -----------------------------------------------------------------


class FailuresRequest(Document):
    """Failed tasks by error, the most frequent errors first.

    With ``retried``, the answer is about tasks that have an error and will be tried again. Their ``origin`` is empty.
    ``prefix`` selects queues: those in which the tasks failed, or in which they are now.
    """

    prefix: Prefixes = field(default_factory=list)
    limit: Annotated[int, Meta(ge=1, le=1_000)] = 100
    retried: bool = False
    consistency: Literal["linearizable", "stale"] = "linearizable"


class Failure(Reply, kw_only=True):
    """A group of ``tasks`` tasks that failed with the same error in the queue ``origin``, and are now in ``queue``.

    ``error`` is the first line of their errors, with numbers, ids and addresses replaced by ``…``. ``first`` and
    ``last`` are the times of the first and last failure. ``examples`` are the ids of the newest tasks.

    Beyond a thousand different errors, the remaining errors of each queue are counted together, with ``error`` "" if
    they differ. If there are also too many queues, ``queue`` is empty as well.
    """

    error: str
    queue: str
    origin: str
    tasks: int
    first: int
    last: int
    examples: list[str]


class FailuresReply(Answer, kw_only=True):
    """The errors."""

    failures: list[Failure]


class FailureRequest(Document):
    """Why the tasks of a queue fail.

    ``queue`` is the one in which they failed or in which they are now, and ``error`` a part of their error as
    :class:`Failure` has it. If several errors fit, you get the one that most tasks have. With ``retried``, the answer is
    about the tasks that have an error and will be tried again.
    """

    queue: QueueName
    error: Annotated[str, Meta(max_length=200)] = ""
    retried: bool = False
    consistency: Literal["linearizable", "stale"] = "linearizable"


class SharedTrait(Reply, kw_only=True):
    """Something that most of the failed tasks have in common.

    ``kind`` says what it is: the field ``name`` of their values, their group, their worker, or that worker's host or
    software release. The node examined ``of`` failed tasks, and ``tasks`` of them have this ``value``. For comparison it
    examined ``others_of`` tasks that did not fail, and ``others`` of them have the same value.
    """

    kind: Literal["value", "group", "worker", "host", "release"]
    name: str
    value: str
    tasks: int
    of: int
    others: int
    others_of: int


class PriorChange(Reply, kw_only=True):
    """Something that changed at the time ``at``.

    ``name`` is the pattern of the queues whose settings the client ``by`` changed, a worker that connected, or a node that
    started or was lost.
    """

    kind: Literal["configured", "paused", "resumed", "connected", "started", "lost"]
    at: int
    name: str
    by: str = ""


class FailureReply(Answer, kw_only=True):
    """An error, what its tasks have in common, and what changed in the ten minutes before the first of them failed.

    ``looked_at`` is the number of failed tasks that the node examined: the newest ones, at most 50. ``others`` is the
    number of tasks without a failure that it compared them with. The node no longer knows about changes of settings
    before the time ``since``.
    """

    failure: Failure
    looked_at: int
    others: int
    shared: list[SharedTrait]
    before: list[PriorChange]
    since: int


class NeedsRequest(Document):
    """What needs an operator's attention now."""


NeedKind: TypeAlias = Literal[
    "leader", "writes", "lost", "behind", "warning", "unserved", "failed", "retried", "late", "paused"
]  # fmt: skip


class Need(Reply, kw_only=True, omit_defaults=True):
    """One problem: what is wrong, since when, why or with which consequence, and what to do.

    If it is ``critical``, work has stopped or will be lost. A ``note`` is something that people do on purpose, such as a
    pause. Everything else is a ``warning``.

    ``before`` says what happened just before, if anything did. ``do`` is a command if there is one. ``node`` or ``queue``
    names what the problem is about. ``error`` is what failed tasks have in common, as in a ``Failure``.
    """

    kind: NeedKind
    severity: Literal["critical", "warning", "note"] = "warning"
    what: str
    why: str
    do: str
    before: str = ""
    since: int = 0
    tasks: int = 0
    node: str = ""
    queue: str = ""
    error: str = ""


class NeedsReply(Answer, kw_only=True):
    """The problems, the worst first. The list is empty if everything is all right."""

    needs: list[Need]


OTHER_CODE = "waits for a worker whose code it fits"
"""The last words in the error of a job that a worker has released, because the worker's program does not match it."""

ReasonCode: TypeAlias = Literal[
    "running", "ended", "failed", "after", "answer", "retry", "other_code", "delayed", "paused", "running_max",
    "running_max_per_group", "rate", "rate_per_group", "no_worker", "busy",
]  # fmt: skip


class ReasonRequest(Document):
    """Why no worker works on a task."""

    id: Id
    consistency: Literal["linearizable", "stale"] = "linearizable"


class Reason(Answer, kw_only=True):
    """Why no worker works on a task: a code, the same in words, and what to do about it, if anything.

    ``until`` is when the reason ends, if that is known, and ``task`` the id of another task that is the reason. If a
    worker does work on the task, the code is ``running``.
    """

    code: ReasonCode
    text: str
    do: str = ""
    until: int = 0
    task: str = ""


# --- workers -------------------------------------------------------------------------------------


class WorkersRequest(Document):
    """The workers that ask for tasks, and those that have ended within the last day."""


class Worker(Reply, kw_only=True):
    """A client that waits for tasks of these queues at a node, or has done so within the last hour.

    ``since`` is when the worker first asked for tasks, and ``asked_at`` when it last did. A busy worker
    asks with ``limit`` 0. ``since`` is reset when the connection ends, unless the name identifies a process, as
    ``vm-1.4711.0123abcd`` (host, process id, random part) does. ``ended_at`` is when the worker stopped or its connection
    broke. Such a worker stays in the list for a day instead of an hour.
    """

    name: str
    node: str
    since: int
    asked_at: int
    queues: list[str]
    ended_at: int = 0


class WorkersReply(Answer, kw_only=True):
    """The workers."""

    workers: list[Worker]
