"""Rebuild the state from a log that has a poison entry: a committed entry on which the state machine raises.

No node skips such an entry on its own. Whether an entry raises can differ between nodes, so they would diverge. Instead
``raftqd recover`` replays one replica's log offline, and the resulting state replaces the log and all replicas.

An exception leaves the state half changed. So each exception adds a decision to the :class:`Recovery`, which then
replays the log again from the snapshot. The decisions escalate, so that as little as possible is lost:

1. *Split* the entry: advance the time, and then apply each operation as an entry of its own. Deferred work is finished
   after each of these steps, so an exception in that work is attributed to the step that caused it.
2. *Skip* an operation that still raises.
3. *Freeze* the log time if advancing it raises. The operations of this entry and all later ones are still applied.
4. *Stop* before the entry if it raises even without operations and at a frozen time.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from raftq_cluster.backends.api import EventListener
from raftq_cluster.config import StartError
from raftq_cluster.core import operations as op
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.operations import Operation
from raftq_cluster.core.restore import restore
from raftq_cluster.core.tables.history import HistoryEvent

# The state machine spreads large changes over several entries. To finish such a change, a recovery applies at most this
# many empty entries, each of which takes up to a few milliseconds.
_MAX_EMPTY_ENTRIES: Final = 10_000


class PoisonEntryError(Exception):
    """The state machine raised on the committed entry ``index``. The state is half changed, so the node must stop."""

    def __init__(self, index: int, cause: Exception) -> None:
        super().__init__(f"poison entry: log entry {index} cannot be applied: {cause!r}")
        self.index = index

    def with_remedy(self, flags: str) -> str:
        """Return the fatal message for the operator. ``flags`` tell ``raftqd recover`` where the log is."""
        return (
            f"{self}. If the cluster stops at this entry again after a restart, follow"
            ' "Recover from a poison entry" in docs/recovery.md: stop all nodes, then run on one node only:'
            f" raftqd recover {self.index} {flags}"
        )


class PoisonEntry(NamedTuple):
    """A log entry for the state machine, with the arguments of ``Machine.apply``."""

    log_index: int
    now_ms: int
    seed: int
    segments: Sequence[Sequence[Operation]]


class Skipped(NamedTuple):
    """An operation that was not applied, and what it raised."""

    operation: Operation
    error: str


class Recovery:
    """Replays a log past the entries on which the state machine raises, and records what it had to leave out.

    Call :meth:`replay` with a freshly loaded snapshot until it returns True.

    Args:
        index: the log index of the first entry that raises.
        listener: gets the events for the job history. It is restarted for each replay.
    """

    def __init__(self, index: int, *, listener: EventListener | None = None) -> None:
        self._listener = listener
        self._index = index
        # The entries that raised and are now applied one operation at a time. Maps the log index to the error.
        self.split: dict[int, str] = {}
        # The operations that are left out, by log index and position in the entry.
        self.skipped: dict[tuple[int, int], Skipped] = {}
        # The log index from which the replay no longer advances the log time, because advancing it has raised.
        self.frozen_from: int | None = None
        # The log index at which the replay stops. That entry and all later entries are left out.
        self.stopped_at: int | None = None

    def replay(self, machine: Machine, entries: Iterable[PoisonEntry]) -> bool:
        """Apply the entries after a snapshot, and return whether that worked. After False, discard ``machine``.

        Raises:
            StartError: the constructor's ``index`` is wrong. Either no entry makes the state machine raise, or the
                first entry that does has a different index.
        """
        if self._listener is not None:
            self._listener.restart(machine.index, machine.now_ms)
        for entry in entries:
            if entry.log_index == self.stopped_at:
                break
            apply = self._apply_split if entry.log_index in self.split else self._apply_whole
            if not apply(machine, entry):
                return False
        if not self.split:
            raise StartError(
                f"entry {self._index} is not a poison entry here: this log can be applied to its end."
                " Start the node, or run the command on a node that stops at that entry"
            )
        return True

    def _time_of(self, entry: PoisonEntry) -> int:
        is_frozen = self.frozen_from is not None and entry.log_index >= self.frozen_from
        # To freeze the log time, return 0: the state machine ignores a timestamp that is earlier than its log time.
        return 0 if is_frozen else entry.now_ms

    def _apply_whole(self, machine: Machine, entry: PoisonEntry) -> bool:
        index, _, seed, segments = entry
        try:
            applied = machine.apply_without_hash(index, self._time_of(entry), seed, segments)
            machine.extend_applied_hash(0, applied)
        except Exception as error:
            if not self.split and index != self._index:
                raise StartError(
                    f"the first poison entry of this log is {index}, not {self._index}: {error!r}"
                ) from error
            self.split[index] = repr(error)
            return False
        self._report_marks(machine, applied.history)
        return True

    def _apply_split(self, machine: Machine, entry: PoisonEntry) -> bool:
        index = entry.log_index
        machine.index = index
        machine.prng.state = entry.seed
        try:
            marks = _apply_and_settle(machine, self._time_of(entry), [])
        except Exception:  # noqa: BLE001 - any exception of the state machine
            if self.frozen_from is None:
                self.frozen_from = index
            else:
                self.stopped_at = index
            return False
        for position, operation in enumerate(_single_operations(entry)):
            if (index, position) in self.skipped:
                continue
            try:
                marks += _apply_and_settle(machine, machine.now_ms, [operation])
            except Exception as error:  # noqa: BLE001 - any exception of the state machine
                self.skipped[index, position] = Skipped(operation, repr(error))
                return False
        self._report_marks(machine, marks)
        return True

    def _report_marks(self, machine: Machine, marks: Sequence[HistoryEvent]) -> None:
        if marks and self._listener is not None:
            self._listener.record_history(machine.index, machine.now_ms, marks)

    def check_can_resume(self, machine: Machine, now_ms: int) -> None:
        """Check that nodes can run on the replayed state at the time ``now_ms``. The state does not change.

        Raises:
            StartError: the replay has stopped before the end of the log, or the state machine would raise on the next
                entry.
        """
        remedy = "Use --export FILE instead, and import the file into a new cluster"
        if self.stopped_at is not None:
            raise StartError(
                f"entry {self.stopped_at} raises even without its operations. {remedy}"
            )
        try:
            _apply_and_settle(restore(machine.snapshot(), machine.rules), now_ms, [])
        except Exception as error:
            raise StartError(
                f"the recovered state would raise at the next entry: {error!r}. {remedy}"
            ) from error


def _single_operations(entry: PoisonEntry) -> Iterator[Operation]:
    """Yield the operations of an entry, with a separate operation for each task that was inserted by SQL.

    These inserts are already acknowledged, so skipping one bad task must not drop the others.
    """
    for segment in entry.segments:
        for operation in segment:
            if isinstance(operation, op.InsertCommitted):
                yield from (operation._replace(inserts=[task]) for task in operation.inserts)
            else:
                yield operation


def _apply_and_settle(
    machine: Machine, now_ms: int, operations: Sequence[Operation]
) -> list[HistoryEvent]:
    """Apply operations, then empty entries until no deferred work is left. Return the events for the job history.

    The machine's log index stays the same.
    """
    index = machine.index
    marks: list[HistoryEvent] = []
    for count in range(_MAX_EMPTY_ENTRIES):
        # Every iteration uses the same log index. ``Machine.apply`` accepts only an index above ``machine.index``, so
        # lower ``machine.index`` first.
        machine.index = index - 1
        marks += machine.apply(
            index, now_ms, machine.prng.state, [] if count else [operations]
        ).history
        if count and not machine.is_behind():
            break
    return marks
