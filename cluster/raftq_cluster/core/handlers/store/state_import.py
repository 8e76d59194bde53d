"""Import a file that holds the exported state of another store, such as a backup.

An import has three steps, which are operations in the log:

1. ``begin`` starts the import, and needs an empty store. ``replace`` is the same, but first empties the store. It does
   both in one log entry, so that no running client can write to the store in between.
2. ``part`` loads the next part of the file, and is repeated for each part.
3. ``end`` completes the import. ``end_paused`` does too, and also pauses all queues.

``abandon`` cancels an unfinished import, and deletes the imported data.

These rules hold between steps 1 and 3:

- All other operations and queries are refused, so that no client sees a partial state.
- The imported parts survive a restart. Sending the same file again continues the import.
- No delayed task becomes ready and nothing expires. The state must stay equal to the file, because the backend compares
  their digests before it logs ``end`` (:mod:`raftq_cluster.core.snapshots.export`).
- An invalid part fails the import on all nodes. The data is discarded, and the import can then only be abandoned.
"""

from collections.abc import Callable, MutableMapping, Sequence
from itertools import chain
from typing import Any, Final

from raftq_cluster.core.handlers.jobs import unblocking
from raftq_cluster.core.handlers.limits import group_rates
from raftq_cluster.core.handlers.store import queue_settings
from raftq_cluster.core.operations import Import
from raftq_cluster.core.outcomes import Imported, Outcome, Refused
from raftq_cluster.core.patterns import DELETIONS_NAMESPACE
from raftq_cluster.core.snapshots.loader import RecordLoader
from raftq_cluster.core.snapshots.snapshot import READY, WAITING, Record
from raftq_cluster.core.state import MachineError, State
from raftq_cluster.core.tables.containers.sorted_list import Deadlines
from raftq_cluster.core.tables.discarded import free_in_steps
from raftq_cluster.core.tables.docs import DocStore
from raftq_cluster.core.tables.idempotency import IdempotencyTable
from raftq_cluster.core.tables.indexes.failures import FailureTable
from raftq_cluster.core.tables.indexes.job_links import JobLinks
from raftq_cluster.core.tables.indexes.task_keys import TaskKeys
from raftq_cluster.core.tables.indexes.timers import Timers
from raftq_cluster.core.tables.indexes.workflow_index import WorkflowIndex
from raftq_cluster.core.tables.settings import max_patterns
from raftq_cluster.core.tables.store.import_progress import ImportProgress
from raftq_cluster.core.tables.store.overhead import Overhead
from raftq_cluster.core.tables.store.prefixes import PrefixTable

BEGIN: Final = "begin"
REPLACE: Final = "replace"
PART: Final = "part"
END: Final = "end"
END_PAUSED: Final = "end_paused"
ABANDON: Final = "abandon"
REFUSED: Final = "import_refused"
UNFINISHED: Final = Refused(
    "unavailable",
    "an import into this store is unfinished: raftq import with the same file finishes it,"
    " raftq import --abandon drops it",
)
_NO_IMPORT: Final = Refused(REFUSED, "this import is not in progress")
_IMPORTED_ALREADY: Final = Refused(REFUSED, "this file was imported here already")
_MOVING: Final = Refused(REFUSED, "a prefix is moving into or out of this shard")
_EARLIER_PART: Final = Refused("unavailable", "an earlier part of the import is missing")


def run_import(state: State, operation: Import) -> Outcome:
    """Do one step of an import."""
    if state.prefixes.moving and state.import_progress is None:
        return _MOVING
    return _STEPS[operation.step](state, operation.id, operation.number, operation.records)


def format_counts(counts: Sequence[tuple[int, str]]) -> str:
    """Format the non-zero counts for a message, as in "3 tasks, 1 queues". Return "" if all counts are zero."""
    return ", ".join(f"{count} {name}" for count, name in counts if count)


def _begin(state: State, id_: str, seq: int, _: Sequence[Record]) -> Outcome:
    """Start an import. If an import of the same file is already under way, return its progress instead."""
    import_progress = state.import_progress
    if import_progress is None:
        return _start_import(state, id_, seq)
    if import_progress.id != id_:
        return Refused(
            REFUSED, f"the import of another file ({import_progress.id}) is unfinished here"
        )
    if import_progress.failure:
        return Refused(REFUSED, import_progress.failure)
    return Imported(import_progress.parts)


def _replace(state: State, id_: str, seq: int, records: Sequence[Record]) -> Outcome:
    """Delete everything and begin an import.

    Refuse to import the same file twice in a row. Otherwise a repeated command would delete all work that was done
    since the first import.
    """
    if state.import_progress is None:
        if id_ == state.imported:
            return _IMPORTED_ALREADY
        discard(state)
    return _begin(state, id_, seq, records)


def _start_import(state: State, id_: str, seq: int) -> Outcome:
    """Start a new import, unless the store has contents."""
    # Workers of the cluster that is being restored may already be sending requests to this empty store. Their refused
    # requests leave idempotency keys, which would fail the check for an empty store below. So delete those keys.
    if not state.tasks:
        state.keys.forget_refusals()
    contents = format_counts(
        (
            (len(state.tasks), "tasks"),
            (len(state.docs.sets()) - len(state.docs.sets_of(DELETIONS_NAMESPACE)), "sets of docs"),
            (len(state.queues) + len(state.numbered_queues), "queues"),
            (len(state.settings.rows()), "settings"),
            (state.pauses.size, "pauses"),
            (state.settings.plans.size, "plans"),
            (len(state.keys), "idempotency keys"),
        )
    )
    if contents and id_ == state.imported:
        return _IMPORTED_ALREADY
    if contents:
        return Refused(REFUSED, f"this store is not empty: it has {contents}")
    state.import_progress = ImportProgress(id_, 0, "")
    state.imported = ""
    state.seq = max(state.seq, seq)
    return Imported(0)


def _part(state: State, id_: str, number: int, records: Sequence[Record]) -> Outcome:
    """Import part ``number``. A part that was imported before is skipped."""
    import_progress = state.import_progress
    if import_progress is None or import_progress.id != id_:
        return _NO_IMPORT
    if import_progress.failure:
        return Refused(REFUSED, import_progress.failure)
    if number > import_progress.parts:
        return _EARLIER_PART
    if number == import_progress.parts:
        try:
            _load_part(state, import_progress, records)
        except MachineError as error:
            # Discard all imported data, because a half-loaded record can leave a state that no snapshot could restore.
            discard(state)
            import_progress.failure = f"part {number}: {error}"
            return Refused(REFUSED, import_progress.failure)
        import_progress.parts += 1
    return Imported(import_progress.parts)


def _load_part(state: State, import_progress: ImportProgress, records: Sequence[Record]) -> None:
    """Load a part. Insertion numbers must be unique, because duplicates would break the sorted indexes."""
    seqs = import_progress.seqs
    for record in records:
        if record[0] in (READY, WAITING):
            seq = record[1]
            if seq in seqs or not 0 < seq <= state.seq:
                raise MachineError(f"a task has the invalid insertion number {seq}")
            seqs.add(seq)
    # Each part gets a new loader, which knows nothing about earlier parts. That works even if a queue or doc set spans
    # several parts, because each part repeats the record that names the queue or set.
    RecordLoader(state, is_import=True).take(records)


def _end(state: State, id_: str, number: int, _: Sequence[Record]) -> Outcome:
    """Finish an import that has all ``number`` parts, and make its tasks available."""
    import_progress = state.import_progress
    if import_progress is None and state.imported == id_:
        # The import has already ended, so this request is a retry. Report success again.
        return Imported(number)
    if import_progress is None or import_progress.id != id_:
        return _NO_IMPORT
    if import_progress.failure:
        return Refused(REFUSED, import_progress.failure)
    if import_progress.parts != number:
        return Refused(
            REFUSED, f"{import_progress.parts} parts were received, and the file has {number}"
        )
    state.import_progress = None
    state.imported = id_
    unblocking.find_ended(state)
    # Treat all group rates as changed, so that the following log entries work out which groups are throttled.
    group_rates.mark_rate_changed(state, "*")
    queue_settings.notify_all(state)
    return Imported(number)


def _end_paused(state: State, id_: str, number: int, records: Sequence[Record]) -> Outcome:
    """End the import, and pause all queues through the settings pattern ``*``.

    When an operator later resumes ``*``, the queues that were paused in the imported file stay paused. However, the
    file's exceptions to a pause are lost: if it paused ``/a/*`` except for ``/a/b``, then ``/a/b`` stays paused too.
    """
    # If no import is in progress, this may be a retry of an ``end_paused`` that has succeeded. Do not pause the queues
    # again, because an operator may have resumed them since.
    if state.import_progress is None:
        return _end(state, id_, number, records)
    patterns = {row.pattern for row in state.settings.rows()}
    if "*" not in patterns and len(patterns) >= max_patterns(state.rules):
        return Refused(
            REFUSED, "the file has too many patterns of queues to add one that pauses all"
        )
    outcome = _end(state, id_, number, records)
    if isinstance(outcome, Imported):
        for row in state.settings.rows():
            if row.paused is False:  # an explicit False would override the pause of ``*``
                state.settings.put(row._replace(paused=None), state.rules)
        state.settings.put(state.settings.get("*")._replace(paused=True), state.rules)
        queue_settings.apply_to_queues(state, "*")
    return outcome


def _abandon(state: State, _id: str, _number: int, _: Sequence[Record]) -> Outcome:
    import_progress = state.import_progress
    if import_progress is None:
        return Refused(REFUSED, "no import is unfinished here")
    state.import_progress = None
    discard(state)
    return Imported(import_progress.parts)


def discard(state: State) -> None:
    """Empty the store, except for the docs that record requests to delete job history.

    The following log entries free the memory of the old tables in small steps.
    """
    old: list[MutableMapping[Any, Any]] = [
        state.failures.tasks,
        state.retried_failures.tasks,
        state.task_keys.latest_by_key,
        state.workflows.functions,
        state.queues,
        state.logs,
        state.tasks,
    ]
    old += [*state.gc_index.buckets(), *state.keys.tables(), *state.docs.tables()]
    state.freeing = chain(
        state.freeing or (), free_in_steps(old, state.save_queue), state.timers.free()
    )
    state.touched_limits.clear()
    state.init_queues()
    state.tasks = {}
    state.logs = {}
    state.timers = Timers()
    state.prefixes = PrefixTable()
    state.links = JobLinks()
    state.task_keys = TaskKeys()
    state.keys = IdempotencyTable(state.copies)
    state.expiring = Deadlines()
    state.failures = FailureTable()
    state.retried_failures = FailureTable()
    state.leading_runs = {}
    docs = DocStore()
    docs.first_version = state.docs.first_version
    docs.copies = state.copies
    for old_set in state.docs.sets_of(DELETIONS_NAMESPACE):
        for doc in old_set.docs.values():
            docs.put_doc(docs.open_set(DELETIONS_NAMESPACE, old_set.key, old_set.lock), doc)
    state.docs = docs
    state.value_bytes = state.error_bytes = state.stored_bytes = 0
    state.overhead = Overhead()
    state.workflows = WorkflowIndex(state.overhead)
    state.usage_by_prefix = {}
    state.claims_to_wake = {}


_STEPS: Final[dict[str, Callable[[State, str, int, Sequence[Record]], Outcome]]] = {
    BEGIN: _begin,
    REPLACE: _replace,
    PART: _part,
    END: _end,
    END_PAUSED: _end_paused,
    ABANDON: _abandon,
}
