"""Queries, which change nothing. Every backend answers the same ones."""

from typing import Final, NamedTuple, TypeAlias

from raftq_cluster.core.operations import Modify
from raftq_cluster.core.permissions import Grants


class Queues(NamedTuple):
    """Statistics of queues, sorted by name. Result: ``list[QueueStats]``.

    A queue matches if its name starts with one of ``prefixes`` or is in ``names``. If both are empty, all queues match.
    Queues without tasks are left out. Internal queues are listed only if they are in ``names``.

    Rows are built in batches of 1,000 (``reads.MAX_ROWS``), and later batches may show a newer state.
    """

    prefixes: tuple[str, ...]
    names: tuple[str, ...]
    limit: int


class LargestQueues(NamedTuple):
    """The ``limit`` matching queues with the most tasks, and the totals of all matching queues.

    Queues match as in :class:`Queues`. Result: ``tuple[QueueTotals, list[QueueStats]]``. The queues may be read at
    different moments.
    """

    prefixes: tuple[str, ...]
    names: tuple[str, ...]
    limit: int


class StuckQueues(NamedTuple):
    """Queues with a task that has been ready since before ``since_ms``, and paused queues with ready tasks.

    Result: ``list[QueueStats]``, up to ``limit`` rows: the queue with the oldest task first, paused queues last.
    Dead-letter queues are left out, because their tasks wait for a person.
    """

    since_ms: int
    limit: int
    grants: Grants | None = None  # the caller's permissions; None if it may read everything


class LargestUses(NamedTuple):
    """The queues and namespaces that take the most memory.

    If ``with_disk`` is true, the values on disk are counted in addition to the memory.

    Result: ``list[SpaceUse]``, up to ``limit`` rows, the largest first. Internal queues are left out.
    """

    with_disk: bool
    limit: int
    grants: Grants | None = None  # the caller's permissions; None if it may read everything


ANY_SIZE: Final = 2**32  # a ``max_value_bytes`` that no value exceeds


class Tasks(NamedTuple):
    """The tasks of a queue, or the tasks with the given ids. Result: ``list[TaskRow]``.

    - ``ids`` selects these tasks, in this order. ``queue`` may then be "" for any queue.
    - ``claimant`` selects the tasks that this client holds under a live lease.
    - ``state`` filters as in ``Task.is_in_state``.
    - ``key`` selects the tasks that are registered under this key in ``queue``, even if they have since moved to
      another queue. See ``TaskKeys.uses``.
    - ``schedule`` selects the tasks that the schedule with this key has created in ``queue``, oldest first. If
      ``queue`` is "", it selects the tasks of all schedules.

    The backend may leave a value on disk if it is larger than ``max_value_bytes``. The caller needs only the length of
    such a value.
    """

    queue: str
    claimant: str
    ids: tuple[str, ...]
    limit: int
    omit_values: bool
    state: str = ""
    key: str = ""
    max_value_bytes: int = ANY_SIZE
    schedule: str | None = None


MAX_PAGE_BYTES: Final = 2**20


class Logs(NamedTuple):
    """Read a task's status, and one page from each of its three logs: journal, inbox and stream.

    The fields ``journal``, ``inbox`` and ``stream`` give the position at which each page starts. None skips the records
    of that log. A position outside the log is clamped to the log's start or end.

    A page consists of chunks of records. A chunk is smaller than 4 KiB plus one record. A page has at most
    ``max_bytes``, unless its first chunk alone is larger.

    Result: ``LogsRead``, or None if there is no such task.
    """

    id: str
    journal: int | None = None
    inbox: int | None = None
    max_bytes: int = MAX_PAGE_BYTES
    stream: int | None = None


class Statuses(NamedTuple):
    """The statuses of the tasks ``ids`` in ``queue``. A task is listed if it has a status or is being cancelled.

    Result: ``list[StatusRow]``.
    """

    queue: str
    ids: tuple[str, ...]


class WorkflowFunctions(NamedTuple):
    """The functions that have workflows in this shard, in no particular order. Result: ``list[str]``."""


class Workflows(NamedTuple):
    """One page of the workflows that belong to the given ``functions``.

    ``before`` is the page's cursor. A workflow is listed only if its ``(created, id)`` is less than that cursor.

    An empty filter matches all workflows.

    - ``state`` selects the workflows in this ``JobState``.
    - ``status_part`` selects the workflows whose status contains these bytes. It searches only workflows that may be
      waiting for a signal, and never matches a ready workflow.

    Result: ``list[tuple[TaskRow, StatusRow]]``, up to ``limit`` tasks with their statuses, the newest first. The list
    ends early once its values and statuses total ``max_bytes``. Values above ``max_value_bytes`` may stay on disk, and
    do not count toward that total.
    """

    functions: tuple[str, ...]
    before: tuple[int, str]
    limit: int
    state: str = ""
    group: str = ""
    key_prefix: str = ""
    status_part: bytes = b""
    max_bytes: int = MAX_PAGE_BYTES
    top_level: bool = False  # list only workflows without a parent
    max_value_bytes: int = ANY_SIZE


class Groups(NamedTuple):
    """Statistics of a queue's groups. Result: ``list[GroupStats]``.

    If ``group`` is set, the result has only that group. Otherwise it has the ``limit`` groups with the most ready
    tasks.
    """

    queue: str
    limit: int = 1
    group: str | None = None
    by_retrying: bool = False  # rank the groups by their retrying tasks first


class Docs(NamedTuple):
    """The docs of a namespace, selected by ``ids``, by one ``key``, or by the key range ``[key_start, key_end)``.

    ``key`` is None if it is not given. An empty ``key_start`` or ``key_end`` leaves that end of the range open.

    Result: ``list[DocRow]``. Docs selected by id come in the order of ``ids``. Otherwise the docs are sorted by key,
    secondary key and id.
    """

    namespace: str
    ids: tuple[str, ...]
    key: str | None
    key_start: str
    key_end: str
    limit: int
    omit_values: bool


class Namespaces(NamedTuple):
    """Statistics of the namespaces that have docs, selected and sorted as in :class:`Queues`.

    Result: ``list[NamespaceStats]``.
    """

    prefixes: tuple[str, ...]
    names: tuple[str, ...]
    limit: int


class AllSettings(NamedTuple):
    """All settings, sorted by pattern. Result: ``list[SettingsRow]``."""


class QueueSettings(NamedTuple):
    """The effective settings of a queue, which need not have tasks. Result: a list with one ``SettingsRow``."""

    queue: str
    limit: int = 1


class Time(NamedTuple):
    """The current time in ms, on the clock that timestamps the log entries. Result: ``int``."""


class DryRun(NamedTuple):
    """Preview the outcome of ``modify`` without applying it. Result: ``Outcome``.

    The preview uses the permissions in ``modify.header``.
    """

    modify: Modify


class Failures(NamedTuple):
    """Counts of failed tasks by error, the most frequent error first. Result: ``list[Failure]``.

    ``patterns`` selects tasks by queue name. A pattern can match either the queue in which a task failed or the task's
    current queue. Without patterns, all queues match.

    If ``retried`` is true, the query counts tasks that have an error and will be retried. For these tasks,
    ``Failure.origin`` is "".
    """

    patterns: tuple[str, ...]
    limit: int
    grants: Grants | None = None  # the caller's permissions; None if it may read everything
    retried: bool = False
    # If set, only the tasks of this group are counted. That is slower, because it scans the failed tasks.
    group: str = ""


class OneFailure(NamedTuple):
    """The details of one error in a queue.

    ``error`` is the text to look for. An exact match is preferred. Otherwise the query picks the most frequent error
    that contains the text. ``queue`` is the queue in which the tasks failed or in which they are now.

    Result: ``Failure | None``. The result has more task ids than a result of :class:`Failures`. It also fills in
    ``Failure.sample``, which covers old tasks as well as new ones.
    """

    queue: str
    error: str
    # The caller's permissions; None if it may read everything.
    grants: Grants | None = None
    # If True, look at the tasks that will be retried instead of the dead-lettered tasks.
    retried: bool = False
    # If set, only the tasks of this group are counted.
    group: str = ""


class Collectable(NamedTuple):
    """Find up to ``limit`` tasks and docs that are due for garbage collection.

    The name of a queue or namespace can contain an expiry time, ``gc=TIME``. Its contents are due after that time; see
    ``raftq.wire.names``.

    If there are very many names, each query examines only a slice of them. The caller increments ``query_number`` with
    each query to get the next slice. Result: :class:`Collectables`.
    """

    limit: int
    query_number: int


class Collectables(NamedTuple):
    """The response to :class:`Collectable`.

    ``queues`` has ``(queue, task count)`` pairs, and ``sets`` has ``(namespace, key, doc ids)`` triples. ``malformed``
    is the number of names with an invalid ``gc=``.
    """

    queues: tuple[tuple[str, int], ...]
    sets: tuple[tuple[str, str, tuple[str, ...]], ...]
    malformed: int


class DueSchedules(NamedTuple):
    """The names of up to 1,000 queues in which a schedule is due and can be claimed.

    Result: ``tuple[str, ...]``, or None if there are no schedules at all.
    """


class Digest(NamedTuple):
    """The digest of the whole state. Result: ``str`` (32 hexadecimal digits)."""


class DeadChildren(NamedTuple):
    """The dead-lettered tasks for which a workflow waits.

    Result: ``dict[str, list[TaskRow]]``. The key is the queue of the waiting workflow. The rows omit the tasks' values.
    """


Query: TypeAlias = (
    Queues
    | LargestQueues
    | StuckQueues
    | LargestUses
    | Tasks
    | Logs
    | Groups
    | Docs
    | Namespaces
    | AllSettings
    | QueueSettings
    | Time
    | DryRun
    | Failures
    | OneFailure
    | Statuses
    | WorkflowFunctions
    | Workflows
    | DeadChildren
    | Collectable
    | DueSchedules
    | Digest
)
