"""Estimate the memory overhead of the state: what it takes besides the values and a fixed ``TASK_BYTES`` per task.

A task needs further objects and index entries if, for example, it has run, or has a key or an error. The node uses the
estimate only to decide whether to accept new work, so snapshots and state hashes do not include it.
``scripts/bench memory`` measures the sizes below.
"""

from typing import Final

from raftq_cluster.core.field_types import cost_of, expires_ms_of, key_of
from raftq_cluster.core.tables.task_fields import SharedFields, has_only_common_keep

# The overhead per task. Each size is added if the condition beside it holds.
WORK_BYTES: Final = 220  # the task was claimed or changed
REFERENCE_BYTES: Final = 80  # the task's value is on disk
BLOCKED_BYTES: Final = 350  # the task has dependencies
LOGS_BYTES: Final = 520  # the task has logs
WORKFLOW_BYTES: Final = 12  # the task is in the index of workflows
CHUNK_BYTES: Final = 180  # added once for each chunk of the task's logs, in memory or on disk
_SHARED_FIELDS_BYTES: Final = 120  # the task sets any field of ``SharedFields``
_OPTIONAL_BYTES: Final = 220
_KEY_BYTES: Final = 280
_EXPIRY_BYTES: Final = 250
_COST_BYTES: Final = 280  # besides its text
_ERROR_BYTES: Final = 130
# What a cancellation adds to a plain task that was never claimed.
CANCELLED_BYTES: Final = WORK_BYTES + _SHARED_FIELDS_BYTES + _OPTIONAL_BYTES
# A non-ASCII error text counts this many extra bytes per character. Python may store such a string with two or four
# bytes per character, and also caches its UTF-8 encoding.
_WIDE_TEXT_FACTOR: Final = 3

# The overhead of objects that do not belong to a single task.
QUEUE_BYTES: Final = 1_870
# Added to ``QUEUE_BYTES`` once the queue has had a task with a group.
GROUPED_QUEUE_BYTES: Final = 1_400
GROUP_BYTES: Final = 1_200  # a group, including the sorted index of its ready tasks
# An entry for an empty group that has used more than its fair share of worker time; see ``shares``.
DEBT_BYTES: Final = 250
PAUSE_BYTES: Final = 700
PLAN_BYTES: Final = 400
AWAITED_BYTES: Final = 250  # the index entry for a task that other tasks wait for
FAILURE_BYTES: Final = 750  # an error in the list of failures
SECTION_BYTES: Final = 600  # a sorted list in the index of workflows
TIMER_BYTES: Final = 300  # a timer bucket, which covers about one second
DOC_SET_BYTES: Final = 250  # a doc set, in addition to ``docs.SET_BYTES``
NAMESPACE_BYTES: Final = 600


class Overhead:
    """A counter for the memory overhead that cannot be derived from table sizes.

    The state and its queues share one instance.
    """

    __slots__ = ("size_bytes",)

    def __init__(self) -> None:
        self.size_bytes = 0


def shared_bytes(shared: SharedFields) -> int:
    """Return the overhead of a task's shared fields, without the ids of its dependencies."""
    optional = shared.optional
    err = shared.err
    has_failed = bool(err or shared.origin)
    is_plain = not (has_failed or shared.attempt or shared.priority or shared.group)
    if is_plain and (not optional or has_only_common_keep(optional)):
        return 0
    size_bytes = _SHARED_FIELDS_BYTES
    if optional:
        size_bytes += _OPTIONAL_BYTES
        size_bytes += _KEY_BYTES if key_of(optional) else 0
        size_bytes += _EXPIRY_BYTES if expires_ms_of(optional) else 0
        size_bytes += _COST_BYTES + len(cost) if (cost := cost_of(optional)) else 0
    if has_failed:
        size_bytes += _ERROR_BYTES + (0 if err.isascii() else _WIDE_TEXT_FACTOR * len(err))
    return size_bytes
