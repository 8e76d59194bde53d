"""Take a snapshot of the whole state as of one log index, while the machine keeps applying entries.

A snapshot is a sequence of *records*, which are tuples of plain values. Their order matters: ready tasks come in the
order of their list positions, so that a restored machine makes the same random choices.

At the start, only the lists of queues, sets of docs and blocks of idempotency keys are copied, as references. If a
queue, set, block or task changes before the snapshot has read it, its old version is copied first (copy on write). The
task lists of a queue can have a million members, so they are not copied: a ``ListView`` records only the positions that
change. So a snapshot neither doubles the memory nor causes a long pause.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice
from types import GenericAlias
from typing import Annotated, Any, Final, TypeAlias, get_type_hints

from raftq_cluster.core.field_types import Bounds, Count, Moment, Number, Positive, ValueKind
from raftq_cluster.core.operations import Configure
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.patterns import matches
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.copy_on_write import CopyOnWrite
from raftq_cluster.core.tables.docs import DocSet
from raftq_cluster.core.tables.first_versions import HASHES
from raftq_cluster.core.tables.idempotency import Block
from raftq_cluster.core.tables.queue import Queue, SavedQueue
from raftq_cluster.core.tables.settings import SettingsRow

Record: TypeAlias = tuple[Any, ...]

VERSION: Final = 1

# The kinds of records. The kind is a record's first item; ``RECORDS`` has the types of the other items.
HEAD: Final = 0
SETTING: Final = 1
QUEUE: Final = 2  # the task records that follow belong to this queue
READY: Final = 3
WAITING: Final = 4
KEY: Final = 5
END: Final = 6
DOC_SET: Final = 7  # the doc records that follow belong to this set
DOC: Final = 8
IMPORT: Final = 9  # after the head, if an import is in progress or has finished
FIRST_VERSIONS: Final = 10  # after the head: the first versions of reused ids
SPENT: Final = 11  # before all queues: the used rate tokens of a queue or group
# A ready task that has not been sorted yet after its queue's order was changed.
UNSORTED: Final = 12
# Before all queues: the settings that a queue still has while a change is spreading; see ``handlers/queue_settings``.
OLD_SETTINGS: Final = 13
# Before all queues: a queue or group that has not been woken or given its new rate yet; see ``tables/rate_tokens``.
LATE: Final = 14
# Before all queues: a pattern whose settings have changed, and the first queue that may still have the old ones.
CHANGED_PATTERN: Final = 15
LOCKED_BY: Final = 16  # after a ``DOC_SET``: the name of the access token that last locked the set
GRACE: Final = 17  # after the head, while leases are extended because of an outage

# The field types of a SettingsRow. They are read from ``Configure``, because the compiled build drops the annotations
# of SettingsRow.
_CONFIGURE_TYPES: Final = get_type_hints(Configure, include_extras=True)
_Setting: Final = GenericAlias(tuple, tuple(_CONFIGURE_TYPES[name] for name in SettingsRow._fields))
_Task: TypeAlias = tuple[Positive, TaskRow]  # insertion number and fields
_ByHash: TypeAlias = tuple[tuple[Annotated[int, Bounds(0, HASHES - 1)], Positive], ...]
_SizeBytes: TypeAlias = Annotated[int, Bounds(0, 2**31 - 1)]  # their sum must fit into 64 bits
_Chain: TypeAlias = Annotated[int, Bounds(0, None)]
_SpentUs: TypeAlias = Annotated[int, Bounds(0, 2**63 - 1)]

RECORDS: Final[Mapping[int, Any]] = {
    HEAD: tuple[int, Count, Count, Count, _Chain],  # version, index, now_ms, seq, chain
    SETTING: _Setting,
    QUEUE: tuple[str, Positive, bool],  # name, next integer id, whether TaskQ's protocol made it
    READY: _Task,
    WAITING: _Task,
    KEY: tuple[str, bytes, Moment, _SizeBytes, int, tuple[Any, ...]],  # key, *IdempotencyRecord
    END: tuple[Count],  # the number of records before this one
    DOC_SET: tuple[str, str, Count, str, Moment, Number],  # namespace, key, *Lock
    DOC: tuple[str, str, bytes, ValueKind, Number, Number],  # a Doc without its key
    IMPORT: tuple[str, Count, str, bool],  # file id, parts imported, failure, whether finished
    # First versions of sets of docs and of task ids; first integer ids of queues.
    FIRST_VERSIONS: tuple[Count, _ByHash, _ByHash],
    SPENT: tuple[str, _SpentUs, Moment],  # see ``RateLimits.store_spent``
    UNSORTED: _Task,
    OLD_SETTINGS: _Setting,  # with the queue's name instead of a pattern
    LATE: tuple[str, Count, bool],  # see ``RateLimits.late``
    CHANGED_PATTERN: tuple[str, str],
    LOCKED_BY: tuple[str],
    GRACE: tuple[Count, Count, bool],  # see ``LeaseGrace``
}
"""For each kind of record, the types of the items after the kind."""


class Snapshot:
    """An iterator over chunks of records. Close it if you do not iterate to the end.

    Several snapshots of different moments can be in progress.
    """

    def __init__(self, state: State, chunk_records: int) -> None:
        self._state = state
        self._chunk_records = chunk_records
        state.epoch += 1
        self._copies = CopyOnWrite(state.epoch, state.copies)
        state.set_snapshot_copies(self._copies)
        self.index = state.index
        self._saved_queues: dict[Queue, SavedQueue] = {}  # read but not yet written
        self._records = _counted(chain.from_iterable(self._sources(state)))

    def _sources(self, state: State) -> list[Iterable[Record]]:
        """Return the sources of all records but ``END``, in the order of the snapshot.

        The sources are read later, while the state changes. So a source must not refer to a table of ``state``, but to
        a copy that is made now: each call on ``state`` below returns one, and Python evaluates the expression after the
        ``in`` of a generator expression at once. The copies hold only references, so this takes a few milliseconds.
        Queues, tasks, sets and blocks can change behind these references, so they are read with ``_copies.take``.
        """
        queues = list(state.queues.values())
        return [
            # The machine as a whole.
            [(HEAD, VERSION, state.index, state.now_ms, state.seq, state.applied_hash)],
            import_records(state),
            ((GRACE, *grace) for grace in state.grace.records(state.now_ms)),
            _first_version_records(state),
            # Rate tokens and settings, which must be known when the queues are created.
            ((SPENT, *spent) for spent in state.rate_limits.items()),
            self._spent_records(queues if state.has_limits() else []),
            ((LATE, *late) for late in state.rate_limits.late(state.now_ms)),
            self._outdated_records(queues, dict(state.outdated)) if state.outdated else [],
            ((SETTING, *row) for row in state.settings.rows()),
            # Queues with their tasks, empty queues, docs, and idempotency keys.
            self._queue_records(queues),
            ((QUEUE, *numbered) for numbered in state.numbered_queues.items()),
            self._doc_records(state.docs.sets()),
            self._key_records(state.keys.blocks()),
        ]

    def __iter__(self) -> "Snapshot":
        return self

    def __next__(self) -> list[Record]:
        chunk = list(islice(self._records, self._chunk_records))
        if not chunk:
            self.close()
            raise StopIteration
        return chunk

    def close(self) -> None:
        """End the snapshot, so that the machine stops saving old versions for it. Idempotent."""
        self._records = iter(())
        # The stores of the snapshots in progress form a linked list, the newest first. Remove this one from it.
        state, copies = self._state, self._copies
        if state.copies is copies:
            state.set_snapshot_copies(copies.older)
            return
        newer = state.copies
        while newer is not None and newer.older is not copies:
            newer = newer.older
        if newer is not None:
            newer.older = copies.older

    def _spent_records(self, queues: list[Queue]) -> Iterator[Record]:
        """Yield a ``SPENT`` record for each queue that has used rate tokens."""
        for queue in queues:
            # A queue that has changed since the start may have had used tokens then, even if it has none now.
            has_changed = queue.epoch >= self._copies.epoch
            if queue.spent_us or has_changed:
                spent = self._read_queue(queue).spent
                if spent is not None:
                    yield (SPENT, *spent)

    def _outdated_records(self, queues: list[Queue], outdated: dict[str, str]) -> Iterator[Record]:
        """Yield the patterns whose settings have changed, and the settings that their queues still have."""
        for pattern, next_name in outdated.items():
            yield (CHANGED_PATTERN, pattern, next_name)
        for queue in queues:
            if any(matches(pattern, queue.name) for pattern in outdated):
                _pattern, *settings = self._read_queue(queue).effective
                yield (OLD_SETTINGS, queue.name, *settings)

    def _read_queue(self, queue: Queue) -> SavedQueue:
        """Return a queue as of the start. It is cached, because several sources need it and ``take`` works once."""
        if queue not in self._saved_queues:
            self._saved_queues[queue] = self._copies.take(queue)
        return self._saved_queues[queue]

    def _queue_records(self, queues: list[Queue]) -> Iterator[Record]:
        """Yield the record of each queue, followed by the records of its tasks."""
        take = self._copies.take
        for queue in queues:
            saved = self._read_queue(queue)
            del self._saved_queues[queue]
            yield (QUEUE, *saved.header)
            kind = READY
            for member in saved.ready:
                if member is None:  # marks the start or the end of the unsorted tasks
                    kind = UNSORTED if kind == READY else READY
                else:
                    yield (kind, *take(member))
            for task in filter(None, saved.waiting):  # only the type of a view allows None here
                yield (WAITING, *take(task))

    def _doc_records(self, sets: list[DocSet]) -> Iterator[Record]:
        for doc_set in sets:
            header, access_token, members = self._copies.take(doc_set)
            yield (DOC_SET, *header)
            if access_token:
                yield (LOCKED_BY, access_token)
            for doc in members:
                yield (DOC, doc[0], *doc[2:])  # without Doc.key, which the set's record has

    def _key_records(self, blocks: list[Block]) -> Iterator[Record]:
        for block in blocks:
            for key, record in self._copies.take(block):
                yield (KEY, key, *record)


def _counted(records: Iterable[Record]) -> Iterator[Record]:
    """Yield the records, and then an ``END`` record with their count."""
    count = 0
    for record in records:
        count += 1
        yield record
    yield (END, count)


def import_records(state: State) -> list[Record]:
    """Return the ``IMPORT`` record of the current or last import, or an empty list if there was no import."""
    import_progress = state.import_progress
    if import_progress is not None:
        return [(IMPORT, import_progress.id, import_progress.parts, import_progress.failure, False)]
    return [(IMPORT, state.imported, 0, "", True)] if state.imported else []


def _first_version_records(state: State) -> list[Record]:
    first = (
        state.docs.first_version,
        state.first_versions.items(),
        state.numbered_queues.first_serials.items(),
    )
    return [(FIRST_VERSIONS, *first)] if any(first) else []
