"""Give new insertion numbers to a changed task that begins to wait for others, and to its dependents.

A task's link to a dependency stores only the dependency's id, and ids can be reused. So ``unblocking`` also compares
insertion numbers (``seq``). Suppose that a task waits for the id "a", but the current task "a" has a higher number. The
link is then taken to mean an earlier "a", which has ended. So a dependent must get a higher number than the tasks that
it waits for.

A newly inserted task has the highest number anyway. But if a change makes task 3 wait for task 8, then task 3 is
renumbered to the next free number, say 9. Now the numbers of its own dependents are too low, so they are renumbered
too, and so are theirs. The same happens when a task is replaced and its dependents start to wait for the replacement
(``task_keys``).

One log entry must not take long. So a transaction is refused if the cost of renumbering is above ``MAX_COST``. A task
costs 1, plus 1 for each of its links.
"""

from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from raftq_cluster.core import operations as op
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.task import Task

MAX_COST: Final = 1_000


def renumber(state: State, task: Task) -> None:
    """Give a blocked task the next insertion number. The timers and the lists of dependents stay sorted by number."""
    state.touched.append(task.seq)  # for the hash with which replicas detect divergence
    state.save(task)  # snapshots in progress need the task as it was
    state.timers.remove(task)
    state.seq = task.seq = state.seq + 1
    state.timers.add(task)
    for id_ in task.shared.after or ():
        dependents = state.links.dependents[id_]
        # The task now has the highest number, so move it to the end to keep the dict sorted.
        dependents[task.id] = dependents.pop(task.id)


def with_dependents(state: State, tasks: Sequence[Task]) -> list[Task]:
    """Return ``tasks`` plus their direct and indirect dependents, in the order in which to renumber them.

    If the number of tasks and links found exceeds ``MAX_COST``, the search stops early, and the result is incomplete.
    That cannot happen in a transaction that has passed ``is_too_costly``.
    """
    by_id = {task.id: task for task in tasks}
    to_visit = list(tasks)
    # A rough cost is enough to limit the search, so count each starting task as 1 and ignore its dependencies.
    cost = len(tasks)
    while to_visit:
        awaited = to_visit.pop()
        for dependent in state.links.dependents.get(awaited.id, {}).values():
            if cost > MAX_COST:
                return list(by_id.values())
            # Skip a dependent whose insertion number is lower than that of ``awaited``: it waits for an earlier task
            # that had the same id.
            if dependent.seq > awaited.seq and dependent.id not in by_id:
                by_id[dependent.id] = dependent
                to_visit.append(dependent)
                cost += _cost(dependent)
    return sorted(by_id.values(), key=attrgetter("seq"))


def is_too_costly(
    state: State,
    insert_count: int,
    changes: Sequence[op.Change],
    links: Sequence[tuple[int, tuple[str, ...]]],
) -> bool:
    """Return whether a transaction adds dependencies that would require renumbering too many tasks.

    ``links`` lists the new dependencies as pairs: a task's position in the transaction, and the ids that the task will
    wait for. Positions count the transaction's inserts first, and then its changes.

    The cost is estimated from two parts:

    - Each changed task is renumbered, together with its existing dependents.
    - The transaction itself can add dependents. If one pair makes B wait for C, and a later pair makes C wait for D,
      then B is renumbered with C. So if an earlier pair waits for a task that is renumbered, the cost of all earlier
      pairs is added too.

    The estimate can be too low: in the example, B's dependents are renumbered twice but counted once. The error is
    bounded, because a chain of n such pairs costs about n * n, so ``MAX_COST`` allows only about 30 pairs in a chain.
    """
    cost = 0
    cost_of_earlier_items = 0
    awaited_by_earlier_items: set[str] = set()
    for position, ids in links:
        is_change = position >= insert_count
        task = state.tasks.get(changes[position - insert_count].id) if is_change else None
        if task is not None:  # inserted and missing tasks are not renumbered
            renumbered = with_dependents(state, [task])
            cost += cost_of(renumbered)
            gets_dependents = not awaited_by_earlier_items.isdisjoint(
                [other.id for other in renumbered]
            )
            if gets_dependents:
                cost += cost_of_earlier_items
        awaited_by_earlier_items.update(ids)
        cost_of_earlier_items += 1 + len(ids)
    return cost > MAX_COST


def cost_of(tasks: Sequence[Task]) -> int:
    """Return the work of giving these tasks new insertion numbers: 1 per task, plus 1 per id that it waits for."""
    return sum(map(_cost, tasks))


def _cost(task: Task) -> int:
    return 1 + len(task.shared.after or ())
