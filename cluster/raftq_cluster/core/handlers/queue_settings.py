"""Change settings, and apply them to the queues that they match.

Each queue caches its effective settings; a queue *follows* a change when that cache is updated. If a pattern matches
very many queues, each log entry updates only ``FOLLOWED_MAX`` of them, in the order of their names. An operation that
names a queue or one of its tasks updates that queue first, so clients never see the old settings.
"""

from itertools import islice
from typing import Any, Final

from raftq_cluster.core import operations as op
from raftq_cluster.core.events import CONFIGURED, PAUSED, RESUMED
from raftq_cluster.core.handlers import group_rates
from raftq_cluster.core.outcomes import Done, Outcome, QueueStats, Refused, store_full
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.tables.settings import LEASES, PATTERNS_MAX, SettingsRow, contradiction_in

FOLLOWED_MAX: Final = 500  # queues that one entry updates at most (a few milliseconds of work)
_SETTINGS_IN_STATS: Final = [name for name in SettingsRow._fields if name in QueueStats._fields]
# A pseudo-pattern in ``State.outdated``: report all queues to waiting claims.
_ANNOUNCE_ALL: Final = ""
_DONE: Final = Done()
_TOO_MANY: Final = store_full("settings_max", PATTERNS_MAX)


def configure(state: State, operation: op.Configure) -> Outcome:
    """Replace the settings of a pattern."""
    row = SettingsRow.of(operation)
    pattern, before = row.pattern, state.settings.get(row.pattern)
    if not state.settings.put(row):
        return _TOO_MANY
    is_pause_unchanged = bool(row.paused) == bool(before.paused)
    kind = CONFIGURED if is_pause_unchanged else PAUSED if row.paused else RESUMED
    state.events.append((kind, pattern, "", 0, operation[op.SET_BY]))
    mark_outdated(state, pattern)
    if row.rate_per_group != before.rate_per_group:
        group_rates.mark_unsettled(state, pattern)
    return _DONE


def change(state: State, operation: op.ChangeSettings) -> Outcome:
    """Change some settings of a pattern."""
    fields = operation[3]  # ChangeSettings.fields
    settings: Any = operation[4]  # a ``Configure``, as a plain tuple
    new = SettingsRow.of(settings)
    updates = {name: getattr(new, name) for name in fields}
    row = state.settings.get(new.pattern)._replace(**updates)
    contradiction = None if LEASES.isdisjoint(fields) else contradiction_in(row)
    if contradiction is not None:
        return Refused("invalid", contradiction[1])
    return configure(state, row.operation(settings[op.SET_BY]))


def mark_outdated(state: State, pattern: str) -> None:
    """Apply a pattern's changed settings: at once for a single queue, and through ``follow`` for a prefix."""
    if pattern.endswith("*"):
        state.outdated[pattern] = ""
    elif pattern in state.queues:
        state.follow_settings(state.queues[pattern])


def announce_all(state: State) -> None:
    """Schedule all queues to be reported to waiting claims after an import. ``follow`` does that in steps."""
    state.outdated[_ANNOUNCE_ALL] = ""


def follow(state: State) -> None:
    """Update the next ``FOLLOWED_MAX`` queues that may have old settings."""
    remaining = FOLLOWED_MAX
    while state.outdated and remaining:
        pattern, since = next(iter(state.outdated.items()))
        names = list(islice(state.queues.beginning_with(pattern[:-1], since), remaining + 1))
        for name in names[:remaining]:
            state.follow_settings(state.queues[name])
            if pattern == _ANNOUNCE_ALL:
                state.announce(state.queues[name])
        if len(names) > remaining:
            state.outdated[pattern] = names[remaining]
            return
        del state.outdated[pattern]
        remaining -= len(names)


def follow_named(state: State, part: Any) -> None:
    """Update every queue whose name, or one of whose task ids, appears anywhere in an operation."""
    if isinstance(part, str):
        task, queue = state.tasks.get(part), state.queues.get(part)
        if task is not None:
            state.follow_settings(task.queue)
        if queue is not None:
            state.follow_settings(queue)
    elif isinstance(part, tuple | list):
        for inner in part:
            follow_named(state, inner)


def current_stats(state: State, queue: Queue) -> QueueStats:
    """Return a queue's statistics with the current settings, even if the queue has not been updated yet."""
    stats = queue.stats()
    if not state.outdated:
        return stats
    new = Queue(queue.name, queue.made_by_taskq, state.settings.resolve(queue.name)).stats()
    return stats._replace(**{name: getattr(new, name) for name in _SETTINGS_IN_STATS})
