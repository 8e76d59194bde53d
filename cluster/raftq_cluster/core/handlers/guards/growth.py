"""Calculate how much data an operation would add to the store, and how far it may exceed the storage limits.

Data is counted per *prefix*: the first segment of a queue's or namespace's name, such as ``mail`` in ``/mail/out``.

Sizes are *logical*: the bytes of values, errors, docs and logs, plus a fixed overhead for each task and doc. They are
the same on all nodes, wherever a node keeps the data.

Work in progress must be able to finish even in a full store. So each storage limit has *headroom*: extra space above
the limit, which is meant for that work. An operation's *level* says how many eighths of the headroom it may use. For
example, a workflow's first journal entry may use two eighths, and later ones four. ``draining`` adjusts these levels.
"""

from collections.abc import Collection, Container
from typing import Any, Final

from raftq.wire.names import prefix_of
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import (
    NEED_BYTES,
    OptionalFields,
    job_header_of,
    optional_bytes,
    result_of,
)
from raftq_cluster.core.handlers.jobs import job_links
from raftq_cluster.core.handlers.workflows import inbox, streams
from raftq_cluster.core.log_records import ENTRY_BYTES
from raftq_cluster.core.patterns import DELETIONS_NAMESPACE
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.docs import DOC_BYTES, SET_BYTES, charged_name
from raftq_cluster.core.tables.indexes.job_links import LINK_BYTES
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.tables.task_logs import names_bytes
from raftq_cluster.core.transitions import endings

# The fixed memory overhead of a task, apart from its value and error text (measured by ``scripts/bench core``). It
# counts toward storage limits, because a full store would otherwise accept any number of empty tasks.
TASK_BYTES: Final = 400
# Small updates must work even in a full store, for example when a stored counter gains a digit. So when a task's value
# or status grows, up to this many bytes may use all the *headroom*: the extra space above a storage limit (see
# ``ERRORS`` below).
CHANGE_BYTES_FREE: Final = 400

# Each storage limit has headroom above it, so that work in progress can finish in a full store. The following levels
# say how many eighths of that headroom each kind of write may use.
NEW: Final = 0  # new tasks
# The level for a workflow's first journal entry, and for signals.
BEGIN: Final = 2
# The level for work in progress: journal entries between the first and the last, stream output, changed values, docs,
# and tasks that a worker inserts when it commits.
CONTINUE: Final = 4
# The level of the leading run (``draining``). Before log format 3, that of last entries and children's results.
END: Final = 6
# The level for the journal entries of a cancelled workflow.
UNDO: Final = 7
# These writes may use all the headroom: error texts (so that a task can be dead-lettered), doc locks, and the docs that
# record requests to delete job history.
ERRORS: Final = 8


class PrefixGrowth:
    """The tasks and bytes stored under one name prefix, and how many an operation adds (negative if it removes)."""

    __slots__ = (
        "added_bytes", "added_tasks", "error_bytes", "spared_bytes", "stored_bytes", "stored_tasks",
    )  # fmt: skip

    def __init__(self, stored_tasks: int, stored_bytes: int) -> None:
        self.stored_tasks = stored_tasks
        self.stored_bytes = stored_bytes
        self.added_tasks = 0
        self.added_bytes = 0
        # The part of ``added_bytes`` that may use all the headroom above a limit, such as error texts.
        self.error_bytes = 0
        self.spared_bytes = 0  # this prefix's part of ``Growth.spared_bytes``


class Growth:
    """How an operation would change the size of the store.

    Attributes:
        by_prefix: the growth of each name prefix that the operation writes to, including prefixes that do not grow.
        is_complete: False if the operation names a task that does not exist, so that its prefix is unknown.
        journal_bytes: if the operation continues exactly one workflow at the level ``CONTINUE``, the size of that
            workflow's logs; otherwise 0.
        level: how many eighths of the headroom above a storage limit the operation may use.
        spared_bytes: the size of the stored error texts if the operation belongs to a leading run; otherwise 0.
        store_bytes: the logical size of the store before the operation.
    """

    __slots__ = (
        "by_prefix",
        "is_complete",
        "journal_bytes",
        "level",
        "spared_bytes",
        "store_bytes",
    )

    def __init__(self, store_bytes: int) -> None:
        self.by_prefix: dict[str, PrefixGrowth] = {}
        self.is_complete = True
        self.journal_bytes = 0
        self.level = CONTINUE
        self.spared_bytes = 0
        self.store_bytes = store_bytes


def growth_of(
    state: State, operation: Any, duplicates: Container[int] = (), pruned: Collection[str] = ()
) -> Growth:
    """Return how much a ``Modify`` or ``ClaimDocs`` would add to the store.

    The inserts at the positions in ``duplicates`` are not counted. The tasks in ``pruned`` lose their values and logs.

    This also works for an operation that will be refused.

    The count leaves out two texts that the state machine writes by itself. Both are short, and are written at most once
    for a task or a claim:

    - The reason of a cancellation.
    - The message that tells a parent workflow how its child has ended. The child's result does count.
    """
    tally = _Tally(state)
    if operation.kind == op.CLAIM_DOCS:
        for item in operation.sets:
            size_bytes = _new_set_bytes(state, item.namespace, item.key)
            tally.add(item.namespace, 0, size_bytes, size_bytes)
        return tally.growth
    modify: op.Modify = operation
    tally.note_places(modify)
    for position, insert in enumerate(modify.inserts):
        if position not in duplicates:
            tally.add_insert(insert)
    for change in modify.changes:
        tally.add_change(change)
    removed = _removed_by(state, modify)
    for delete in modify.deletes:
        tally.add_delete(
            delete.id, delete.options_or_default.result, is_removed=delete.id in removed
        )
    for id_ in pruned:
        if id_ not in removed:
            tally.add_pruning(id_)
    if modify.more:
        tally.add_logs(modify, removed, pruned)
        tally.add_docs(op.docs_of(modify))
    tally.growth.level, tally.growth.journal_bytes = _level_of(state, modify)
    return tally.growth


def least_new_work(state: State, name: str, tasks: int) -> Growth:
    """Return the growth of new work that adds one byte, and this many tasks, to the queue ``name``."""
    tally = _Tally(state)
    tally.add(name, tasks, 1)
    tally.growth.level = NEW
    return tally.growth


def _removed_by(state: State, modify: op.Modify) -> set[str]:
    """Return the ids of the tasks that the modification is certain to remove from the store.

    The result leaves out tasks with an output stream. Such a task may be kept for a while after it is deleted, so that
    clients can finish reading the stream.
    """
    emitting = dict(streams.added_bytes(state, modify)) if modify.more else {}
    return {
        delete.id
        for delete in modify.deletes
        if delete.id not in emitting and not state.logs_of(delete.id).stream.end
    }


class _Tally:
    """Counts the tasks and bytes that one operation adds, per name prefix. The result is in ``self.growth``."""

    __slots__ = ("_places", "_state", "growth")

    def __init__(self, state: State) -> None:
        self._state = state
        # Maps a task's id to the queues that are charged for storing the task's data.
        self._places: dict[str, list[str]] = {}
        self.growth = Growth(
            state.value_bytes + state.docs.size_bytes + len(state.tasks) * TASK_BYTES
        )

    def add(self, name: str, tasks: int, size_bytes: int, error_bytes: int = 0) -> None:
        """Add tasks and bytes to the growth of the prefix that the queue or namespace ``name`` belongs to."""
        prefix = prefix_of(name)
        growth = self.growth.by_prefix.get(prefix)
        if growth is None:
            growth = PrefixGrowth(0, self._state.docs.bytes_by_prefix.get(prefix, 0))
            usage = self._state.usage_by_prefix.get(prefix)
            if usage is not None:
                growth.stored_tasks = usage.tasks
                growth.stored_bytes += usage.tasks * TASK_BYTES + usage.size_bytes
            self.growth.by_prefix[prefix] = growth
        growth.added_tasks += tasks
        growth.added_bytes += size_bytes
        growth.error_bytes += error_bytes

    def note_places(self, modify: op.Modify) -> None:
        """Record the destination queue of each inserted or moved task, so that the task's bytes are counted there.

        Storage is counted per prefix (the first segment of a queue's name). If a task may end up under either of two
        prefixes, a queue is recorded for each.
        """
        for insert in modify.inserts if modify.more else ():
            self._places[insert.id] = [insert.queue]
        for change in modify.changes:
            task = self._state.tasks.get(change.id)
            if task is None:
                continue
            # A change can move a task even if it names no queue: cancelling a dead-lettered workflow moves the workflow
            # back to its original queue. If this modification also sends signals (``posts``), their bytes would end up
            # in the original queue, so charge that queue.
            may_return = change.queue is None and bool(op.more_of(modify).posts)
            old = task.queue.name
            new = task.shared.origin if may_return else change.queue
            if not new:
                continue
            # Some tasks may end up in the done queue of ``old`` instead of in ``new``: cancelled tasks, replaced tasks
            # and children of workflows. If ``old`` and ``new`` have different name prefixes, charge both.
            fields = OptionalFields(*task.shared.optional)
            options = change.options_or_default
            may_end = bool(
                options.cancel or fields.cancelled or fields.replaced or fields.parent_stamp
            )
            may_stay = (may_end or may_return) and prefix_of(new) != prefix_of(old)
            self._places[task.id] = [new, old] if may_stay else [new]

    def _places_of(self, id_: str) -> list[str]:
        if id_ in self._places:
            return self._places[id_]
        task = self._task(id_)
        return [] if task is None else [task.queue.name]

    def _task(self, id_: str) -> Task | None:
        task = self._state.tasks.get(id_)
        if task is None:
            self.growth.is_complete = False
        return task

    def add_insert(self, insert: op.Insert) -> None:
        size_bytes = TASK_BYTES + len(insert.value) + len(insert.err)
        if insert.optional:
            size_bytes += optional_bytes(insert.optional)
        if insert.options:
            size_bytes += LINK_BYTES * len(insert.options.after)
            size_bytes += NEED_BYTES * len(job_links.needed_ids(insert))
        self.add(insert.queue, 1, size_bytes)

    def add_change(self, change: op.Change) -> None:
        task = self._task(change.id)
        if task is None:
            return
        options = change.options_or_default
        size_bytes = self._size_bytes(task)
        self.add(task.queue.name, -1, -size_bytes)
        for place in self._places_of(task.id):
            self.add(place, 1, size_bytes)
            self._add_contents(place, task, change, options)
        self._add_result(task, options.result, is_error=bool(change.err))

    def _add_contents(
        self, name: str, task: Task, change: op.Change, options: op.ChangeOptions
    ) -> None:
        self.add(name, 0, LINK_BYTES * len(options.after))
        before = after = 0
        for old, new in (
            (task.value, change.value),
            (job_header_of(task.shared.optional), options.job_header),
            (result_of(task.shared.optional), op.kept_result(change.queue, options) or None),
        ):
            if new is not None:
                before += len(old)
                after += len(new)
        self._replace(name, before, after)
        if change.err is not None:
            err_bytes = len(change.err) - len(task.shared.err)
            self.add(name, 0, err_bytes, max(0, err_bytes))
        if options.status is not None:
            self._replace(name, len(self._state.logs_of(task.id).status), len(options.status))

    def add_delete(self, id_: str, result: bytes, *, is_removed: bool) -> None:
        task = self._task(id_)
        if task is not None:
            count = 1 if is_removed else 0
            self.add(task.queue.name, -count, -count * self._size_bytes(task))
            self._add_result(task, result, is_error=False)

    def add_pruning(self, id_: str) -> None:
        task = self._state.tasks[id_]
        logs = self._state.logs_of(id_)
        log_bytes = sum(log.bytes_before(log.end) for log in (logs.journal, logs.inbox))
        self.add(task.queue.name, 0, len(b"null") - len(task.value) - log_bytes)

    def _size_bytes(self, task: Task) -> int:
        shared = task.shared
        own_bytes = len(task.value) + len(shared.err) + optional_bytes(shared.optional)
        link_bytes = LINK_BYTES * len(shared.after or ())
        return TASK_BYTES + own_bytes + link_bytes + self._state.logs_of(task.id).size_bytes

    def _replace(self, name: str, before: int, after: int) -> None:
        self.add(name, 0, after - before, min(max(0, after - before), CHANGE_BYTES_FREE))

    def _add_result(self, task: Task, result: bytes, *, is_error: bool) -> None:
        """Charge the size of a child task's result to the parent workflow, whose inbox will store the result."""
        parent = endings.parent_of(self._state, task) if result else None
        for place in [] if parent is None else self._places_of(parent.id):
            self.add(place, 0, len(result), len(result) if is_error else 0)

    def add_logs(self, modify: op.Modify, removed: Container[str], pruned: Container[str]) -> None:
        """Charge each task's queue for the change in size of the task's journal, output stream and inbox.

        The tasks whose ids are in ``removed`` are skipped. Of those in ``pruned``, only the streams count.
        """
        state = self._state
        more = op.more_of(modify)
        amounts = [
            (append.id, ENTRY_BYTES + len(append.value) + names_bytes(append.only_signals))
            for append in more.appends
        ]
        amounts += [
            (trim.id, -state.logs_of(trim.id).log(trim.log).bytes_before(trim.position))
            for trim in more.trims
        ]
        amounts = [(id_, size_bytes) for id_, size_bytes in amounts if id_ not in pruned]
        amounts += streams.added_bytes(state, modify)
        started = inbox.started_by(state, modify)
        for post in more.posts:
            new = None if post.id else started.get((post.queue, post.key))
            task = inbox.recipient(state, post) if new is None else new
            if task is None:
                self.growth.is_complete = False
            elif inbox.receipt(self._state, task).accepted or task.id in self._places:
                # Count the signal if its recipient accepts signals now, or may do so after this modification has moved
                # it (``_places``). For example, a dead-lettered task accepts signals again once it is requeued.
                amounts.append((task.id, inbox.bytes_of(post, modify)))
        for id_, size_bytes in amounts:
            for place in [] if id_ in removed else self._places_of(id_):
                self.add(place, 0, size_bytes)

    def add_docs(self, parts: op.DocParts) -> None:
        docs = self._state.docs
        sets = set[tuple[str, str]]()
        for insert in parts.inserts:
            namespace, key = insert.namespace, insert.key
            size_bytes = DOC_BYTES + len(insert.value) + len(insert.id) + len(insert.secondary_key)
            if (namespace, key) not in sets:
                sets.add((namespace, key))
                size_bytes += _new_set_bytes(self._state, namespace, key)
            error_bytes = size_bytes if namespace == DELETIONS_NAMESPACE else 0
            self.add(charged_name(namespace, key), 0, size_bytes, error_bytes)
        for change in parts.changes:
            doc = docs.find(change.namespace, change.id)
            if change.value is not None:
                before = 0 if doc is None else len(doc.value)
                self._replace(change.namespace, before, len(change.value))
        for delete in parts.deletes:
            doc = docs.find(delete.namespace, delete.id)
            if doc is not None:
                self.add(charged_name(delete.namespace, doc.key), 0, -doc.size_bytes())


def _new_set_bytes(state: State, namespace: str, key: str) -> int:
    return SET_BYTES + len(key) if state.docs.set_of(namespace, key) is None else 0


def _level_of(state: State, modify: op.Modify) -> tuple[int, int]:
    """Return the values of ``Growth.level`` and ``Growth.journal_bytes`` for a modification.

    The level says how many eighths of the headroom above a storage limit the modification may use. If the modification
    affects several tasks, a level is computed for each task, and the lowest applies.
    """
    if op.starts_work(modify) or (modify.inserts and op.header_of(modify).inserts_new_work):
        return NEW, 0
    more = op.more_of(modify)
    leaving = {delete.id for delete in modify.deletes}
    for change in modify.changes:
        task = state.tasks.get(change.id)
        is_moved = task is not None and change.queue not in (None, task.queue.name)
        if is_moved or (change.arrival == op.DELAY and change.options_or_default.cancel):
            leaving.add(change.id)
    appended = {append.id for append in more.appends}
    ids = appended or {*leaving, *[change.id for change in modify.changes]}
    ids = ids or {emit.id for emit in more.emits}
    levels = [(BEGIN, 0)] if more.posts else []
    # Iterating over a set is safe here: the order may vary, but only the minimum of ``levels`` is returned.
    for id_ in ids:
        task = state.tasks.get(id_)
        logs = state.logs_of(id_)
        is_child = task is not None and endings.parent_of(state, task) is not None
        if logs.cancel_end:
            levels.append((UNDO, 0))
        elif id_ in leaving and (appended or logs.journal.end or is_child):
            levels.append((END, 0))
        elif appended and not logs.journal.end:
            levels.append((BEGIN, 0))
        else:
            levels.append((CONTINUE, logs.size_bytes if len(ids) == 1 else 0))
    return min(levels, default=(CONTINUE, 0))
