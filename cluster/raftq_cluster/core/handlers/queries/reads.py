"""Answer queries, which change nothing.

The table ``HANDLERS`` at the end has a handler for each query in ``core.queries``. A handler gets the state, the query
and the current time, and returns the response.

Some responses are long, or need a scan of all queues. To avoid blocking the node, their handlers are generators that
yield after each batch. Log entries can be applied between two batches. So such a response shows each queue or task as
of the moment when the handler read it.
"""

from collections.abc import Callable, Generator, Iterator
from heapq import nlargest, nsmallest
from itertools import chain, islice
from operator import attrgetter
from typing import Any, Final

from raftq.wire.names import is_topic, work_queue_of
from raftq_cluster.core import queries
from raftq_cluster.core.field_types import FROM_STUB, schedule_name
from raftq_cluster.core.handlers.guards.growth import TASK_BYTES
from raftq_cluster.core.handlers.modify import preview
from raftq_cluster.core.handlers.queries import group_stats, workflow_list
from raftq_cluster.core.handlers.queries.demand import MAX_GROUPS, claimable_work, demand_of
from raftq_cluster.core.handlers.queries.limit_waits import limit_rows, wait_of
from raftq_cluster.core.handlers.store import fencing
from raftq_cluster.core.handlers.store.queue_gc import collectable
from raftq_cluster.core.handlers.store.queue_settings import current_stats
from raftq_cluster.core.outcomes import (
    DocRow,
    Failure,
    LogsRead,
    NamespaceStats,
    Outcome,
    QueueStats,
    QueueTotals,
    SpaceUse,
    StatusRow,
    TaskRow,
)
from raftq_cluster.core.patterns import matches
from raftq_cluster.core.permissions import READ, allows
from raftq_cluster.core.rules import UNDO
from raftq_cluster.core.snapshots.digest import digest
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.claim_order.task_lists import DELETED
from raftq_cluster.core.tables.docs import Doc, DocSet, Lock, Namespace, doc_row
from raftq_cluster.core.tables.indexes.failures import ErrorKey
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.tables.settings import SettingsRow
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.tables.task_state import state_of
from raftq_cluster.core.transitions import endings, queue_controls

# A query scans this many queues or errors before it yields to other work (1 to 2 ms).
MAX_SCANNED: Final = 5_000
# A query builds this many rows, or counts this many doc sets, before it yields to other work (up to 5 ms).
MAX_ROWS: Final = 1_000
# A query scans tasks in batches, whose size is within these bounds. The first batch is about as large as the query's
# limit, which is enough if most tasks match. The size then doubles with each batch. The largest batch takes a few ms.
MIN_TASK_BATCH: Final = 100
MAX_TASK_BATCH: Final = 5_000
LISTED_EXAMPLES: Final = 5  # example ids per error in the response to ``Failures``
EXAMPLES: Final = 50  # example ids in the response to ``OneFailure``


def run_query(
    state: State, query: queries.Query[object], now_ms: int
) -> Generator[None, None, Any]:
    """Answer a query, yielding between batches. ``now_ms`` is the current time."""
    result = HANDLERS[type(query)](state, query, now_ms)
    return (yield from result) if isinstance(result, Generator) else result


# --- queues --------------------------------------------------------------------------------------


def _queues(
    state: State, query: queries.Queues, now_ms: int
) -> Generator[None, None, list[QueueStats]]:
    table = state.schedule_queues if query.of_schedules else state.queues
    names = state.prefixes.readable(table.matching(query.prefixes, query.names, query.start))
    return _queue_rows(state, list(islice(names, query.limit)), now_ms)


def _largest_queues(
    state: State, query: queries.LargestQueues, now_ms: int
) -> Generator[None, None, tuple[QueueTotals, list[QueueStats]]]:
    names = list(state.prefixes.readable(state.queues.matching(query.prefixes, query.names)))
    total = QueueTotals()
    largest = list[tuple[int, str]]()  # (-size, name), so that the largest queue sorts first
    for queues in _named_batches(state, names, MAX_ROWS):
        total = _add_up(state, total, queues, now_ms)
        largest = sorted(largest + [(-queue.size, queue.name) for queue in queues])[: query.limit]
        yield
    return total, (yield from _queue_rows(state, [name for _, name in largest], now_ms))


def _add_up(state: State, total: QueueTotals, queues: list[Queue], now_ms: int) -> QueueTotals:
    """Return ``total`` plus the counts of ``queues``."""
    live = [queue for queue in queues if queue.role == "work"]
    unpaused = [queue for queue in live if not queue.paused]
    work = [claimable_work(state, queue, now_ms) for queue in live]
    demands = [
        demand_of(state, queue, now_ms, own[0]) for queue, own in zip(live, work, strict=True)
    ]
    return QueueTotals(
        queues=total.queues + len(queues),
        ready=total.ready + sum([len(queue.ready) for queue in unpaused]),
        paused=total.paused + sum([len(queue.ready) for queue in live if queue.paused]),
        claimed=total.claimed + sum([queue.held for queue in live]),
        delayed=total.delayed + sum([queue.size - len(queue.ready) - queue.held for queue in live]),
        failed=total.failed + sum([state.failures.by_queue.get(queue.name, 0) for queue in queues]),
        finished=total.finished + sum([queue.size for queue in queues if queue.role == "done"]),
        oldest_ready_at=_earliest(
            total.oldest_ready_at, [queue.oldest_ready_at() for queue in unpaused]
        ),
        suspended=total.suspended + sum([len(queue.suspended) for queue in live]),
        claimable=total.claimable + sum([count for count, _ in work]),
        claimable_since=_earliest(total.claimable_since, [since for _, since in work]),
        demand=total.demand + sum(demands),
    )


def _earliest(first: int | None, others: list[int | None]) -> int | None:
    return min([at for at in [first, *others] if at is not None], default=None)


def _stuck_queues(
    state: State, query: queries.StuckQueues, now_ms: int
) -> Generator[None, None, list[QueueStats]]:
    """List the queues with a task that was ready before ``since_ms``, then the paused queues with any ready task.

    Each of the two groups is sorted by its oldest ready task. Dead-letter queues are left out.
    """
    oldest: list[tuple[bool, int, str, int]] = []  # sorts by (is paused, ready since, name)
    for queues in _queue_batches(state):
        stuck = [
            (queue.paused, at, queue.name, queue.resumed_at)
            for queue in queues
            if (at := queue.oldest_ready_at()) is not None
            and (queue.paused or at < query.since_ms)
            and not state.prefixes.is_away(queue.name)
            and queue.role != "dead_letter"
            and (query.grants is None or allows(query.grants, READ, queue.name))
        ]
        oldest = nsmallest(query.limit, oldest + stuck)
        yield
    resumed_at = {name: at for _, _, name, at in oldest}
    rows = yield from _queue_rows(state, list(resumed_at), now_ms)
    return [row._replace(resumed_at=resumed_at[row.name]) for row in rows]


def _largest_uses(
    state: State, query: queries.LargestUses, _: int
) -> Generator[None, None, list[SpaceUse]]:
    largest: list[SpaceUse] = []
    for batch in _use_batches(state, query.with_disk):
        largest += [
            use
            for use in batch
            if use.items
            and not state.prefixes.is_away(use.name)
            and (query.grants is None or allows(query.grants, READ, use.name))
        ]
        largest = nlargest(query.limit, largest)
        yield
    return largest


def _use_batches(state: State, with_disk: bool) -> Iterator[list[SpaceUse]]:
    """Yield the sizes of all queues and namespaces.

    The memory overhead of tasks is tracked only for the whole store, so each task is charged the average.
    """
    task_bytes = TASK_BYTES + state.overhead.size_bytes // max(1, len(state.tasks))
    queues = list(state.queues.values())
    spaces = list(state.docs.namespaces.values())
    for begin in range(0, max(len(queues), len(spaces)), MAX_ROWS):
        uses = [
            SpaceUse(space.size_bytes, space.name, len(space.docs), True)
            for space in spaces[begin : begin + MAX_ROWS]
        ]
        for queue in queues[begin : begin + MAX_ROWS]:
            value_bytes = queue.size_bytes - (0 if with_disk else queue.stored_bytes)
            size_bytes = queue.size * task_bytes + value_bytes
            uses.append(SpaceUse(size_bytes, queue.name, queue.size, False))
        yield uses


def _queue_batches(state: State) -> Iterator[list[Queue]]:
    queues = list(state.queues.values())
    for begin in range(0, len(queues), MAX_SCANNED):
        yield queues[begin : begin + MAX_SCANNED]


def _named_batches(state: State, names: list[str], size: int) -> Iterator[list[Queue]]:
    """Yield the named queues that still exist, in batches that cost about ``size``.

    A queue costs 1, plus 1 for each of its groups that ``claimable_work`` may examine.
    """
    batch: list[Queue] = []
    cost = 0
    for name in names:
        if (queue := state.queues.get(name)) is not None:
            batch.append(queue)
            cost += 1 if queue.groups is None else 1 + min(queue.eligible_count(), MAX_GROUPS)
        if cost >= size:
            yield batch
            batch = []
            cost = 0
    if batch:
        yield batch


def _queue_rows(
    state: State, names: list[str], now_ms: int
) -> Generator[None, None, list[QueueStats]]:
    """Return the statistics of the named queues, skipping queues that are deleted between batches."""
    rows: list[QueueStats] = []
    for queues in _named_batches(state, names, MAX_ROWS):
        rows += [_queue_row(state, queue, now_ms) for queue in queues]
        if queues[-1].name != names[-1]:
            yield
    return rows


def _queue_row(state: State, queue: Queue, now_ms: int) -> QueueStats:
    stats = current_stats(state, queue)
    claimable, since = (0, None) if stats.paused else claimable_work(state, queue, now_ms)
    if demand := demand_of(state, queue, now_ms, claimable):
        stats = stats._replace(claimable=claimable, claimable_since=since, demand=demand)
    if (snooze := state.pauses.blocking(queue.name, None)) is not None:
        stats = stats._replace(snoozed_until=snooze.until, snooze_reason=snooze.reason)
    if stats.batch_size and (due_ms := queue.batch_due_ms() or 0) > state.now_ms:
        stats = stats._replace(batch_due_at=due_ms)
    if wait := wait_of(state, queue, now_ms):
        stats = stats._replace(limit_wait=wait)
    if queue.batch_per_group:
        stats = stats._replace(batch_per_group=True)
    if queue.name in state.failures.by_queue:
        stats = stats._replace(may_have_failures=True)
    function = state.docs.functions.get(work_queue_of(queue.name))
    if function is None:
        return stats
    return stats._replace(
        kind=function.kind,
        pool=function.pool or None,
        timeout_ms=function.timeout_ms,
        is_external=function.source == FROM_STUB,
    )


# --- tasks ---------------------------------------------------------------------------------------


def _tasks(state: State, query: queries.Tasks, _: int) -> Generator[None, None, list[TaskRow]]:
    """List the tasks of a queue, or the tasks with the given ids.

    The scan yields between batches of tasks, so different rows can show different moments.
    """
    candidates = _candidate_tasks(state, query)
    limit = query.limit
    rows: list[TaskRow] = []
    batch_size = min(max(limit, MIN_TASK_BATCH), MAX_TASK_BATCH)
    while len(rows) < limit and (batch := list(islice(candidates, batch_size))):
        tasks = [task for task in batch if task is not None and task.pos != DELETED]
        if state.prefixes.moving:
            tasks = [task for task in tasks if not state.prefixes.is_away(task.queue.name)]
        # Filter cheaply first, because most tasks do not match and this is 20 times as fast as ``_matches``.
        if query.claimant:
            tasks = [task for task in tasks if task.work.claimant == query.claimant]
        elif query.state == "claimed":
            tasks = [task for task in tasks if task.work.claimant]
        matching = [task.row() for task in tasks if _matches(task, query)][: limit - len(rows)]
        rows += [row.without_value() for row in matching] if query.omit_values else matching
        batch_size = min(2 * batch_size, MAX_TASK_BATCH)
        if len(rows) < limit:
            yield
    return rows


def _candidate_tasks(state: State, query: queries.Tasks) -> Iterator[Task | None]:
    """Return the tasks that may match a query, mixed with None items that the caller must skip.

    A None item is either a requested id that does not exist, or a separator that ``marked_view`` adds for snapshots.
    The iterator stays valid if log entries are applied during the query, because it reads frozen views of the lists.
    """
    if query.key:
        return iter(state.task_keys.uses(query.queue, query.key))
    if query.schedule is not None and not query.queue:
        schedules = list(state.task_keys.runs_by_schedule.values())
        return chain.from_iterable(list(runs.values()) for runs in schedules)
    if query.schedule is not None:
        runs = state.task_keys.runs_by_schedule.get(schedule_name(query.queue, query.schedule), {})
        return iter(nsmallest(query.limit, runs.values(), key=attrgetter("seq")))
    if query.ids:
        return map(state.tasks.get, query.ids)
    queue = state.queues.get(query.queue)
    return iter(()) if queue is None else _candidates_in(queue, query)


def _candidates_in(queue: Queue, query: queries.Tasks) -> Iterator[Task | None]:
    # ``queue.waiting`` has both the claimed and the delayed tasks. Skip scanning it if the queue's counters show that
    # no task is in the requested state.
    if query.claimant or query.state == "claimed":
        return iter(queue.waiting.view() if queue.held else [])
    if query.state not in ("", "ready"):
        is_indexed = query.state not in ("delayed", "scheduled")
        at_most = (
            len(queue.delayed_by(query.state)) if is_indexed else len(queue.waiting) - queue.held
        )
        return iter(queue.waiting.view() if at_most else [])
    # The ready tasks can change during the query, so read them through a frozen view. If the queue has groups, that
    # would take one view per group, which is too expensive. In that case, copy the first ``limit`` ready tasks instead.
    # Those are enough, because every ready task matches the query.
    ready = (
        queue.ready.marked_view()
        if queue.groups is None
        else list(islice(queue.ready, query.limit))
    )
    return chain(ready, [] if query.state else queue.waiting.view())


def _matches(task: Task, query: queries.Tasks) -> bool:
    if query.queue and task.queue.name != query.queue and not query.key:
        return False
    if query.state and not task.is_in_state(query.state):
        return False
    return not query.claimant or task.holder() == query.claimant


def _dependents(state: State, query: queries.Dependents, _: int) -> list[str]:
    """The list may be incomplete if the tasks have more than ``MAX_SCANNED`` links."""
    waiting = chain.from_iterable(state.links.dependents.get(id_, {}).values() for id_ in query.ids)
    found = [
        task.id
        for task in dict.fromkeys(islice(waiting, MAX_SCANNED))
        if query.grants is None or allows(query.grants, READ, task.queue.name)
    ]
    return found[: query.limit]


def _logs(state: State, query: queries.Logs, _: int) -> LogsRead | None:
    task = state.tasks.get(query.id)
    if task is None or state.prefixes.is_away(task.queue.name):
        return None
    logs = state.logs_of(task.id)
    journal = logs.page(logs.journal, query.journal, query.max_bytes)
    inbox = logs.page(logs.inbox, query.inbox, query.max_bytes)
    stream = logs.page(logs.stream, query.stream, query.max_bytes)
    is_over = (task.has_ended() or task.is_dead_lettered()) and not task.is_held()
    ended_as = state_of(task.row(), state.now_ms) if is_over else ""
    return LogsRead(task.queue.name, logs.status, journal, inbox, stream, ended_as, task.version)


def _statuses(state: State, query: queries.Statuses, _: int) -> list[StatusRow]:
    tasks = [state.tasks.get(id_) for id_ in query.ids]
    found = [task for task in tasks if task is not None and task.queue.name == query.queue]
    rows = [workflow_list.status_of(state, task) for task in found]
    return [row for row in rows if row.status or row.is_cancelling]


# --- docs ----------------------------------------------------------------------------------------


def _docs(state: State, query: queries.Docs, _: int) -> Generator[None, None, list[DocRow]]:
    """List docs as of one moment. Docs and locks are immutable, so changes between batches have no effect."""
    docs = _find_docs(state, query)
    rows: list[DocRow] = []
    for begin in range(0, len(docs), MAX_ROWS):
        if len(docs) > MAX_ROWS:
            # Let other work run before each batch. Do so even before the first batch, which follows the slow call of
            # ``_find_docs``.
            yield
        batch = [
            doc_row(query.namespace, doc, lock) for doc, lock in docs[begin : begin + MAX_ROWS]
        ]
        rows += [row._replace(value=b"") for row in batch] if query.omit_values else batch
    return rows


def _find_docs(state: State, query: queries.Docs) -> list[tuple[Doc, Lock]]:
    """Return the docs that a query asks for, with the locks of their sets."""
    space = state.docs.namespaces.get(query.namespace)
    if space is None:
        return []
    if query.ids:
        docs = [space.docs[id_] for id_ in query.ids if id_ in space.docs]
        return [(doc, space.sets[doc.key].lock) for doc in docs[: query.limit]]
    result: list[tuple[Doc, Lock]] = []
    for doc_set in _selected_sets(space, query):
        result += [
            (doc, doc_set.lock) for doc in islice(doc_set.sorted_docs(), query.limit - len(result))
        ]
        if len(result) >= query.limit:
            break
    return result


def _selected_sets(space: Namespace, query: queries.Docs) -> Iterator[DocSet]:
    """Yield the set with ``query.key``. Without a key, yield the sets in ``[key_start, key_end)``, sorted by key."""
    if query.key is not None:
        if query.key in space.sets:
            yield space.sets[query.key]
        return
    for key in space.sets.since(query.key_start):
        if query.key_end and key >= query.key_end:
            return
        yield space.sets[key]


def _namespaces(
    state: State, query: queries.Namespaces, now_ms: int
) -> Generator[None, None, list[NamespaceStats]]:
    """Return the statistics of the matching namespaces that have docs."""
    now_ms = max(state.now_ms, now_ms)
    rows: list[NamespaceStats] = []
    scanned = 0  # sets scanned in this batch
    names = list(state.docs.namespaces.matching(query.prefixes, query.names))
    for name in state.prefixes.readable(names):
        total = claimed = set_count = 0
        for doc_set in list(state.docs.sets_of(name)):
            if scanned == MAX_ROWS:
                yield
                scanned = 0
            scanned += 1
            if count := len(doc_set.docs):
                total += count
                set_count += 1
                if doc_set.lock.is_held(now_ms):
                    claimed += count
        if total:
            rows.append(NamespaceStats(name, total, claimed, set_count))
            if len(rows) == query.limit:
                break
    return rows


# --- failed tasks --------------------------------------------------------------------------------


def _failures(
    state: State, query: queries.Failures, _: int
) -> Generator[None, None, list[Failure]]:
    def rank(key: ErrorKey) -> int | None:
        found = (
            matches(pattern, key.queue) or matches(pattern, key.origin)
            for pattern in query.patterns
        )
        return 0 if not query.patterns or any(found) else None

    return _top_failures(state, query, rank, query.limit, LISTED_EXAMPLES)


def _one_failure(
    state: State, query: queries.OneFailure, _: int
) -> Generator[None, None, Failure | None]:
    """Return the group of failed tasks whose error contains ``query.error``.

    If several groups match, prefer an exact match of the error, and then the group with the most tasks.
    """

    def rank(key: ErrorKey) -> int | None:
        is_match = query.queue in (key.queue, key.origin) and query.error in key.error
        return int(key.error != query.error) if is_match else None

    rows = yield from _top_failures(state, query, rank, 1, EXAMPLES)
    return rows[0] if rows else None


def _top_failures(
    state: State,
    query: queries.Failures | queries.OneFailure,
    rank: Callable[[ErrorKey], int | None],
    limit: int,
    examples: int,
) -> Generator[None, None, list[Failure]]:
    """Return up to ``limit`` errors from queues that the caller may read, sorted by ``rank``, then by frequency.

    Errors for which ``rank`` returns None are left out.
    """
    table = state.retried_failures if query.retried else state.failures
    keys = list(table.tasks)
    top: list[tuple[int, int, ErrorKey]] = []
    for begin in range(0, len(keys), MAX_SCANNED):
        if begin:
            yield
        for key in keys[begin : begin + MAX_SCANNED]:
            is_listed = key in table.tasks and not state.prefixes.is_away(key.queue)
            position = rank(key) if is_listed else None
            if position is not None and (
                query.grants is None or allows(query.grants, READ, key.queue)
            ):
                top.append((position, -table.tasks[key].size, key))
        # If the query names a task group, errors are ranked by their frequency within that group. That frequency is
        # only calculated below, so keep all errors until then.
        if not query.group:
            top = nsmallest(limit, top)
    sample_size = examples if isinstance(query, queries.OneFailure) else 0
    if query.group:
        keys = [ranked[2] for ranked in top]
        rows = yield from table.rows_of_group(keys, examples, sample_size, query.group)
        top = [(place, -rows[key].tasks, key) for place, _, key in top if key in rows]
        return [rows[key] for _, _, key in nsmallest(limit, top)]
    return [table.row(key, examples, sample_size) for _, _, key in top if key in table.tasks]


def _dead_children(
    state: State, _query: queries.DeadChildren, _: int
) -> Generator[None, None, dict[str, list[TaskRow]]]:
    found: dict[str, list[TaskRow]] = {}
    ids = iter(list(state.failures.children))
    while batch := list(islice(ids, MAX_ROWS)):
        for task in filter(None, map(state.failures.children.get, batch)):
            parent = endings.parent_of(state, task)
            if parent is not None and not state.prefixes.is_away(task.queue.name):
                found.setdefault(parent.queue.name, []).append(task.row().without_value())
        yield
    return found


# --- other queries -------------------------------------------------------------------------------


def dry_run(state: State, query: queries.DryRun, _: int = 0) -> Outcome:
    """Return the outcome that a modification would have, without changing anything."""
    modify = query.modify
    if state.prefixes.closed and (refused := fencing.refusal(state, modify)):
        return refused
    return preview(state, modify)


def _settings(state: State, _query: queries.AllSettings, _: int) -> list[SettingsRow]:
    return [row for row in state.settings.rows() if not state.prefixes.is_away(row.pattern)]


def _queue_settings(state: State, query: queries.QueueSettings, _: int) -> list[SettingsRow]:
    return [queue_controls.settings_of(state, query.queue)]


def _keeping(state: State, query: queries.Keeping, _: int) -> list[queries.KeepingRow]:
    undo_ms = state.settings.resolve(work_queue_of(query.queue)).undo_ms or 0
    return [queries.KeepingRow(can_undo=state.rules >= UNDO.log_format, undo_ms=undo_ms)]


def _time(state: State, _query: queries.Time, now_ms: int) -> int:
    return max(state.now_ms, now_ms)


def _due_queues(state: State, query: queries.DueQueues, _: int) -> tuple[str, ...] | None:
    queues = (state.topic_queues if query.of_topics else state.schedule_queues).values()
    due = (
        queue.name
        for queue in queues
        if not queue.is_closed and queue.claimable_count(state.now_ms)
    )
    return tuple(islice(due, MAX_ROWS)) if queues else None


def _busy_topics(state: State, _query: queries.BusyTopics, _: int) -> dict[str, bool]:
    busy = (
        (queue.name, bool(queue.retrying))
        for queue in state.topic_queues.values()
        if queue.retrying or queue.held or queue.is_closed or queue.claimable_count(state.now_ms)
    )
    return dict(islice(busy, MAX_ROWS))


def _topic_names(state: State, _query: queries.TopicNames, _: int) -> list[str]:
    names = dict.fromkeys([*state.topic_queues, *filter(is_topic, state.docs.functions)])
    return [name for name in names if not state.prefixes.is_closed(name)]


def _digest(state: State, _query: queries.Digest, _: int) -> str:
    """Hash the whole state in one step. That blocks the node, so only tests send this query."""
    return digest(state)


HANDLERS: Final[dict[type, Callable[[State, Any, int], Any]]] = {
    queries.Queues: _queues,
    queries.LargestQueues: _largest_queues,
    queries.StuckQueues: _stuck_queues,
    queries.LargestUses: _largest_uses,
    queries.Tasks: _tasks,
    queries.Dependents: _dependents,
    queries.Keeping: _keeping,
    queries.Logs: _logs,
    queries.Groups: group_stats.largest,
    queries.Docs: _docs,
    queries.Namespaces: _namespaces,
    queries.AllSettings: _settings,
    queries.SharedLimits: limit_rows,
    queries.QueueSettings: _queue_settings,
    queries.Time: _time,
    queries.DryRun: dry_run,
    queries.Collectable: collectable,
    queries.Failures: _failures,
    queries.OneFailure: _one_failure,
    queries.Statuses: _statuses,
    queries.WorkflowFunctions: workflow_list.functions,
    queries.Workflows: workflow_list.workflows,
    queries.DeadChildren: _dead_children,
    queries.DueQueues: _due_queues,
    queries.BusyTopics: _busy_topics,
    queries.TopicNames: _topic_names,
    queries.Digest: _digest,
}
