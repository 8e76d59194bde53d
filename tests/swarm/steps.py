"""The steps of an episode, and the violation that ends it.

Operations are the structs of ``core.operations``, with placeholders that ``binding`` describes.
"""

from typing import Any, NamedTuple

from raftq_cluster.core.outcomes import TaskRow
from tests.support.record_fields import field_defaults, field_values, is_record


class Entry(NamedTuple):
    """Apply a log entry."""

    segments: list[list[Any]]
    elapsed_ms: int = 0


class Retry(NamedTuple):
    """A placeholder operation that resends the last operation with this idempotency key."""

    key: str


class ByTeam(NamedTuple):
    """Wraps an operation to send it with a team's token. ``masks`` are its permissions; see ``team_tokens``."""

    masks: tuple[int, ...]
    operation: Any


class Restore(NamedTuple):
    """Replace the replica by a machine restored from a snapshot of the primary."""


class ConcurrentSnapshot(NamedTuple):
    """Start a snapshot that is read while entries are applied. The replica is restored from it, and catches up."""

    records_per_entry: int = 1


class Migrate(NamedTuple):
    """Replace the replica by a new machine that has imported an export of the primary."""


class Backup(NamedTuple):
    """Export the primary, for later ``Import`` operations. A nonzero ``forgery`` is a seed to corrupt the file."""

    forgery: int = 0


class OldStore(NamedTuple):
    """Start from a store whose counters have this value; see ``old_machine``. No entry may precede this step."""

    counters: int


class Outage(NamedTuple):
    """Tell the machines that a new leader was elected."""


class UseDisk(NamedTuple):
    """From now on, move the replica's values to disk after every ``period``-th entry, and sometimes back."""

    period: int = 1


class ChunkSize(NamedTuple):
    """Set the size at which the newest records of a task's log are sealed into a chunk."""

    size_bytes: int


class PartSize(NamedTuple):
    """From now on, treat values as large, and upload operations in parts of this size."""

    size_bytes: int


class Limit(NamedTuple):
    """Lower a limit, so that five tasks reach the code that otherwise needs five thousand."""

    name: str
    value: int


Step = (
    Entry
    | Restore
    | ConcurrentSnapshot
    | Migrate
    | Backup
    | OldStore
    | Outage
    | UseDisk
    | ChunkSize
    | PartSize
    | Limit
)


class ViolationError(Exception):
    """A check has failed. ``check`` is the same text for all failures of that check."""

    def __init__(self, check: str, *evidence: object) -> None:
        super().__init__("\n    ".join([check, *map(str, evidence)]))
        self.check = check


def require(condition: object, check: str, *evidence: object) -> None:
    if not condition:
        raise ViolationError(check, *evidence)


def is_finished(row: TaskRow) -> bool:
    return "gc=0" in row.queue  # matches a done queue, and also its dead-letter queue


def describe(value: Any) -> str:
    """Return a value like ``repr``, but without empty fields and those that have their defaults."""
    if is_record(value):
        defaults = field_defaults(type(value))
        shown = [
            f"{name}={describe(item)}"
            for name, item in field_values(value).items()
            if (item != defaults[name] if name in defaults else item)
        ]
        return f"{type(value).__name__}({', '.join(shown)})"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(describe, value))}]"
    return repr(value)
