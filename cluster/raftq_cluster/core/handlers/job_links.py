"""Make tasks wait for other tasks, and unblock them when those have ended.

A *link* says that one task, the *follower*, waits for another task. A task with links is *blocked*: its arrival time is
``BLOCKED_FROM_MS``, in the year 9900, plus the delay that begins once it is unblocked. A task has *ended* when it is
deleted, or when it is in a queue with ``gc=0``, such as ``/shop/report/done/gc=0``. Every other task is *live*, also
one in an error queue.

If a task has very many followers, it takes several log entries to remove their links, and a new task can get the same
id meanwhile. Insertion numbers (``seq``) tell the two apart, because a follower always has a higher number than the
task that it waits for. If task "a" has the number 7, then follower 9 waits for it, and follower 5 for an earlier "a".
To keep that true, a task that gets links in a change is *renumbered*, together with all its followers. The followers
of an id stay sorted by number, so those of an ended task come first.

A transaction calls ``refusal`` to check its ``links``, ``block_linked_tasks`` to set the arrival times, and
``add_links`` once the tasks are written. Each item of ``links`` is ``(position, ids)``: the task at that position is to
wait for the tasks with these ids. Positions count the inserted tasks first, then the changed tasks, and the service
lists them in ascending order. Links that could form a cycle are ignored.

At the end of each entry, ``Machine`` calls ``delete_abandoned_questions`` and ``remove_ended_links``.
"""

from collections.abc import Container, Sequence
from itertools import islice
from operator import attrgetter
from sys import maxsize
from typing import Final, TypeAlias

from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core.events import RELEASED
from raftq_cluster.core.outcomes import Refused, TaskRow
from raftq_cluster.core.patterns import QUESTION
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.job_links import BLOCKED_FROM_MS, LINK_BYTES
from raftq_cluster.core.tables.queue import Task
from raftq_cluster.core.tables.task_fields import traits_of

# The refusal of rules 1 and 2, which cannot be reworded, because a refusal is stored with its idempotency key.
_BAD_POSITION_OF_INSERT: Final = Refused(
    "invalid", "links begin at a task that is not inserted, or twice at one that is"
)
_BAD_POSITION: Final = Refused(
    "invalid", "each item of links must have the position of a different insert or change"
)
_TOO_MANY: Final = Refused(
    "too_large",
    "a changed task cannot wait for others while so many tasks wait for it:"
    " these tasks and the ids in their field after can be 1,000 together",
)
_HIDDEN: Final = Refused(
    "forbidden", "this needs the right read on the queues of the tasks to wait for"
)

RENUMBERED_MAX: Final = 1_000  # tasks plus links that one modification may renumber

Links: TypeAlias = Sequence[tuple[int, tuple[str, ...]]]


def block_linked_tasks(modify: op.Modify, links: Links, now_ms: int) -> op.Modify:
    """Return the modification with the arrival time of each task that has links moved to the year 9900."""
    kind, key, mark, claimant, old_inserts, old_changes, deletes, depends = modify
    inserts, changes = list(old_inserts), list(old_changes)
    for position, _ in links:
        if position < len(inserts):
            insert = op.Insert(*inserts[position])  # it is a plain tuple, if it was decoded
            at_ms = _blocked_at_ms(insert.arrival, insert.ms, now_ms)
            inserts[position] = insert._replace(arrival=op.AT, ms=at_ms)
        else:
            change = op.Change(*changes[position - len(inserts)])
            at_ms = _blocked_at_ms(change.arrival, change.ms, now_ms)
            # Not ``AT``, because that mode would keep the old links and delay of a task that is blocked already.
            changes[position - len(inserts)] = change._replace(arrival=op.DELAY, ms=at_ms - now_ms)
    return op.Modify(kind, key, mark, claimant, inserts, changes, deletes, depends)


def _blocked_at_ms(arrival: int, ms: int, now_ms: int) -> int:
    """Return the arrival time of a blocked task: ``BLOCKED_FROM_MS`` plus the delay that the client asks for."""
    delay_ms = ms - now_ms if arrival in (op.AT, dialect.HOLD_UNTIL) else ms
    return BLOCKED_FROM_MS + max(delay_ms, 0)


def _unblocked_at_ms(blocked_at_ms: int, now_ms: int) -> int:
    """Return the arrival time of a blocked task that is unblocked now: now plus its delay."""
    return now_ms + max(blocked_at_ms - BLOCKED_FROM_MS, 0)


def add_links(
    state: State, inserted: Sequence[TaskRow], changed: Sequence[TaskRow], links: Links
) -> tuple[tuple[TaskRow, ...], tuple[TaskRow, ...]]:
    """Add the links once the result of ``block_linked_tasks`` is committed. Return the updated rows."""
    rows = [*inserted, *changed]
    insert_count = len(inserted)
    for position, ids in links:
        task = state.tasks[rows[position].id]
        if position < insert_count:
            _link_inserted(state, task, ids, this_and_later=inserted[position:])
        else:
            _link_changed(state, task, ids)
        rows[position] = task.row()
    return tuple(rows[:insert_count]), tuple(rows[insert_count:])


def _link_inserted(
    state: State, task: Task, ids: Sequence[str], this_and_later: Sequence[TaskRow]
) -> None:
    """Make an inserted task wait for ``ids``, but not for itself or for the later inserts of its modification."""
    after = " ".join(_live_ids(state, ids, {row.id for row in this_and_later}))
    if after:
        _set_after(state, task, after)
    else:
        _unblock(state, task)


def _link_changed(state: State, task: Task, ids: Sequence[str]) -> None:
    """Make a changed task wait for ``ids``, but not for itself or for its followers."""
    task_and_followers = _with_followers(state, task)
    after = " ".join(_live_ids(state, ids, {other.id for other in task_and_followers}))
    if not after:
        _unblock(state, task)
        return
    # Remove the links to ended tasks first, because with the new numbers they would refer to tasks that reuse the ids.
    for other in task_and_followers:
        for id_ in list(other.traits.after or ()):
            if other.seq < _ended_below(state, id_):
                _remove_link(state, id_, other)
    _set_after(state, task, after)
    for other in task_and_followers:
        if other.traits.after:  # a follower that has just lost its last link keeps its number
            _renumber(state, other)


def _set_after(state: State, task: Task, after: str) -> None:
    task.traits = traits_of(task.row()._replace(after=after))
    state.add_links(task)


def _with_followers(state: State, task: Task) -> list[Task]:
    """Return a task and its direct and indirect followers, sorted by insertion number.

    The search stops early, with an unsorted result, once it has found more than ``RENUMBERED_MAX`` tasks and links.
    Only ``refusal`` sees such a result, because it refuses the transaction then.
    """
    by_id = {task.id: task}
    to_visit = [task]
    cost = 1
    while to_visit:
        awaited = to_visit.pop()
        for follower in state.links.followers.get(awaited.id, {}).values():
            if cost > RENUMBERED_MAX:
                return list(by_id.values())
            # A follower with a lower number waits for an earlier task that had the same id.
            if follower.seq > awaited.seq and follower.id not in by_id:
                by_id[follower.id] = follower
                to_visit.append(follower)
                cost += _renumbering_cost(follower)
    return sorted(by_id.values(), key=attrgetter("seq"))


def _renumbering_cost(task: Task) -> int:
    """Count a task and its links."""
    return 1 + len(task.traits.after or ())


def _renumber(state: State, task: Task) -> None:
    """Give a blocked task the next insertion number, and move it to the end of the follower lists that contain it."""
    state.touched.append(task.seq)
    state.save(task)
    state.timers.remove(task)
    state.seq = task.seq = state.seq + 1
    state.timers.add(task)
    for id_ in task.traits.after or ():
        followers = state.links.followers[id_]
        followers[task.id] = followers.pop(task.id)


def preview(
    state: State, inserted: Sequence[TaskRow], changed: Sequence[TaskRow], links: Links
) -> tuple[tuple[TaskRow, ...], tuple[TaskRow, ...]]:
    """Return the rows that ``add_links`` would return, without changing anything.

    This reads the state from before the transaction. So it shows a link that ``add_links`` ignores, if the transaction
    itself ends the awaited task, or if its other links close a cycle.
    """
    rows = [*inserted, *changed]
    insert_count = len(inserted)
    for position, ids in links:
        row = rows[position]
        ignored = {other.id for other in inserted}
        if position >= insert_count:  # as in ``_link_changed``
            ignored |= {task.id for task in _with_followers(state, state.tasks[row.id])}
        # The inserted tasks are not in the state yet. Those before this task count as live.
        earlier_inserts = [other.id for other in inserted[:position]]
        live = {*_live_ids(state, ids, ignored), *earlier_inserts}
        after = " ".join([id_ for id_ in dict.fromkeys(ids) if id_ in live])
        at = row.at if after else _unblocked_at_ms(row.at, state.now_ms)
        rows[position] = row._replace(after=after, at=at)
    return tuple(rows[:insert_count]), tuple(rows[insert_count:])


def without_hidden_links(
    rows: Sequence[TaskRow], hidden: Container[str], now_ms: int
) -> tuple[TaskRow, ...]:
    """Return the rows as if the ``hidden`` tasks had ended, because the caller may not learn that these exist."""
    visible_rows = []
    for row in rows:
        after = " ".join([id_ for id_ in row.after.split() if id_ not in hidden])
        looks_unblocked = row.after and not after
        at = _unblocked_at_ms(row.at, now_ms) if looks_unblocked else row.at
        visible_rows.append(row._replace(after=after, at=at))
    return tuple(visible_rows)


def refusal(
    state: State, modify: op.Modify, links: Links, hidden: Container[str]
) -> Refused | None:
    """Return a refusal if a modification's links are invalid or renumber too much.

    Only version 1 of the rules refuses links to ``hidden`` tasks, which the caller may not read; see ``authorization``.
    """
    positions = {position for position, _ in links}
    can_change = state.rules >= 3  # whether changed tasks can get links, not only inserted ones
    _, _, _, _, inserts, changes, _, _ = modify
    count = len(inserts) + (len(changes) if can_change else 0)
    if len(positions) < len(links) or max(positions, default=-1) >= count:
        return _BAD_POSITION if can_change else _BAD_POSITION_OF_INSERT
    if changes and _total_renumbering_cost(state, len(inserts), changes, links) > RENUMBERED_MAX:
        return _TOO_MANY
    if state.rules < 2 and any(awaited in hidden for _, ids in links for awaited in ids):
        return _HIDDEN
    return None


def _total_renumbering_cost(
    state: State, insert_count: int, changes: Sequence[op.Change], links: Links
) -> int:
    """Return an upper bound for the tasks and links that ``add_links`` has to renumber."""
    total = earlier_cost = 0
    awaited_earlier: set[str] = set()
    for position, ids in links:
        task = (
            state.tasks.get(changes[position - insert_count][0])
            if position >= insert_count
            else None
        )
        if task is not None:
            renumbered = _with_followers(state, task)
            total += sum(map(_renumbering_cost, renumbered))
            # The earlier items of ``links`` can add followers, which the state does not have yet.
            if not awaited_earlier.isdisjoint([other.id for other in renumbered]):
                total += earlier_cost
        awaited_earlier.update(ids)
        earlier_cost += 1 + len(ids)
    return total


def delete_abandoned_questions(state: State) -> None:
    """Delete the questions that have lost their last follower, because the job was cancelled or no longer waits.

    A *question* is a task in a queue with ``/ask=`` in its name, on which a job waits for an answer.
    """
    ids, state.links.lost_follower = state.links.lost_follower, []
    if state.rules < 3:
        return
    for id_ in ids:
        task = state.tasks.get(id_)
        if task is None or id_ in state.links.followers:
            continue
        if QUESTION in task.queue.name and not task.has_ended():
            state.delete(task, "")


def remove_ended_links(state: State, limit: int) -> None:
    """Remove up to ``limit`` links to tasks that have ended, and unblock the followers that have no link left."""
    links = state.links
    while (id_ := links.first_ended()) is not None:
        limit -= _remove_ended_links_to(state, id_, limit)
        if limit <= 0:
            return
        links.ended.discard(id_)  # any remaining followers wait for a newer task with this id


def _remove_ended_links_to(state: State, id_: str, limit: int) -> int:
    """Remove up to ``limit`` links to an ended task with this id, and return how many."""
    ended_below = _ended_below(state, id_)
    candidates = islice(state.links.followers[id_].values(), limit)
    followers = [task for task in candidates if task.seq < ended_below]
    for task in followers:
        _remove_link(state, id_, task)
    return len(followers)


def _remove_link(state: State, id_: str, task: Task) -> None:
    """Remove a task's link to ``id_``, and unblock the task if that was its last link."""
    after = task.traits.after
    assert after is not None
    state.touched.append(task.seq)
    state.save(task)
    state.links.remove(id_, task)
    del after[id_]
    state.value_bytes -= LINK_BYTES
    if not after:
        task.traits.after = None
        _unblock(state, task)


def _unblock(state: State, task: Task) -> None:
    """Set the real arrival time of a task that has no links left."""
    state.take_out(task)
    task.at = _unblocked_at_ms(task.at, state.now_ms)
    due_ms = task.at if task.at > state.now_ms else 0
    state.events.append((RELEASED, task.queue.name, task.id, task.version, "", due_ms))
    state.place(task)


def restore(state: State) -> None:
    """Rebuild the set of ended tasks that still have followers, after loading a snapshot or an import."""
    links = state.links
    links.sort()
    for id_, followers in links.followers.items():
        oldest = next(iter(followers.values()))
        if oldest.seq < _ended_below(state, id_):
            links.end(id_)


def _ended_below(state: State, id_: str) -> int:
    """Return the insertion number below which the followers of an id wait for a task that has ended.

    That is the number of the live task with this id. If there is none, it is ``maxsize``, which covers all followers.
    """
    task = state.tasks.get(id_)
    return maxsize if task is None or task.has_ended() else task.seq


def _live_ids(state: State, ids: Sequence[str], ignored: Container[str]) -> list[str]:
    """Return the ids of live tasks, without the ``ignored`` ids, which could form a cycle."""
    tasks = state.tasks
    existing = [id_ for id_ in dict.fromkeys(ids) if id_ in tasks and id_ not in ignored]
    return [id_ for id_ in existing if not tasks[id_].has_ended()]
