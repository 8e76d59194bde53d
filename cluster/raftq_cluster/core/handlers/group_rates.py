"""Enforce the setting ``rate_per_group``, which limits the rate of claims for each group of a queue.

Each group has a token bucket (``tables/rates``), which is stored in ``State.rate_limits``. A bucket is one timestamp,
``spent_us``: the tokens that were generated up to that time are used. It is 0 if no used token is remembered.

A group without a token *rests*: its tasks cannot be claimed until the next token is available. To *settle* a group is
to decide whether it rests, from its used tokens, the settings and the log time. A group's *key* is "QUEUE GROUP"; the
names contain no spaces.

If very many groups get a token or a new rate at the same time, each log entry settles only some of them. A snapshot has
a ``LATE`` record for each group that is still to be settled. Queues that wait for a token of their own ``rate`` can be
late in the same way, so ``restore`` rebuilds those too.
"""

from collections.abc import Container, Iterable
from itertools import islice
from sys import maxsize

from raftq_cluster.core.state import MachineError, State
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.tables.rate_tokens import Late, group_key, is_group_key, wake_ms
from raftq_cluster.core.tables.rates import parse_rate


def available_tokens(state: State, queue: Queue, group: str) -> int:
    """Return how many tasks of a group may be handed out now."""
    rate = queue.rate_per_group
    if rate is None or not group:
        return maxsize
    return rate.tokens(state.rate_limits.spent_us(group_key(queue.name, group)), state.now_ms)


def next_claim_at(state: State, queue: Queue, group: str) -> int:
    """Return the time from which a group's rate allows the next claim, or 0 if the group has used no token."""
    spent_us = state.rate_limits.spent_us(group_key(queue.name, group))
    return queue.rate_per_group.next_ms(spent_us) if queue.rate_per_group and spent_us else 0


def spend(state: State, queue: Queue, group: str) -> None:
    """Use one token of a group, and make the group rest if it has none left."""
    rate = queue.rate_per_group
    if rate is None or not group:
        return
    key = group_key(queue.name, group)
    # Cap at the current time, because a group that is not settled after a rate change may have had no token to use.
    spent_us = min(rate.spend(state.rate_limits.spent_us(key), state.now_ms), state.now_ms * 1_000)
    state.rate_limits.store_spent(key, spent_us, rate.full_ms(spent_us))
    settle(state, key)


def settle(state: State, key: str) -> None:
    """Make a group rest until its next token, or wake it if it has a token."""
    queue_name, _, _ = key.partition(" ")
    rate = state.settings.resolve(queue_name).rate_per_group
    due_ms = 0 if rate is None else wake_ms(parse_rate(rate), state.rate_limits.spent_us(key))
    state.rate_limits.unsettled.pop(key, None)
    _set_resting(state, key, due_ms if due_ms > state.now_ms else 0)


def _set_resting(state: State, key: str, due_ms: int) -> None:
    """Make a group rest until ``due_ms``, or wake it if ``due_ms`` is 0."""
    if due_ms:
        state.rate_limits.resting.put(key, due_ms)
    else:
        state.rate_limits.resting.remove(key)
    name, group = key.split(" ", 1)
    queue = state.queues.get(name)
    if queue is not None and queue.groups is not None:
        state.save_queue(queue)
        queue.groups.set_resting(group, due_ms > 0)


def settle_all(state: State, excluded: Container[str] = ()) -> None:
    """Settle all groups that have used tokens, except those in ``excluded``."""
    for key in state.rate_limits.groups():
        if key not in excluded:
            settle(state, key)


def restore(state: State, late: Iterable[Late]) -> None:
    """Rebuild which groups and queues wait for a token, after loading a snapshot.

    That follows from their used tokens, except for those that the original machine had not processed yet. ``late``
    lists these, as ``RateLimits.late`` does. They wait as they did there, so that both machines continue alike.
    """
    late_groups: dict[str, int] = {}  # key -> the time until which the group rests
    late_queues: dict[str, int] = {}  # name -> the time until which the queue waits
    unsettled: dict[str, None] = {}
    for item in late:
        if is_group_key(item.name):
            late_groups[item.name] = item.due_ms
            if item.is_unsettled:
                unsettled[item.name] = None
        elif item.name in state.queues:
            late_queues[item.name] = item.due_ms
        else:
            raise MachineError("the snapshot has a token of a queue that it does not have")
    settle_all(state, excluded=late_groups)
    if state.has_limits():
        for queue in state.queues.values():
            state.rate_limits.watch(queue, state.now_ms)
    for key, due_ms in late_groups.items():
        _set_resting(state, key, due_ms)
    for name, due_ms in late_queues.items():
        state.rate_limits.set_waiting(name, due_ms)
    state.rate_limits.unsettled = unsettled


def mark_unsettled(state: State, pattern: str) -> None:
    """Mark the groups of the queues that match a pattern as unsettled, because their rate has changed."""
    prefix = pattern[:-1] if pattern.endswith("*") else group_key(pattern, "")
    changed = [key for key in state.rate_limits.groups() if key.startswith(prefix)]
    state.rate_limits.unsettled |= dict.fromkeys(changed)


def settle_changed(state: State, limit: int) -> dict[str, None]:
    """Settle up to ``limit`` groups whose rate has changed, and return the names of their queues."""
    return _settle_some(state, list(islice(state.rate_limits.unsettled, limit)))


def wake(state: State, limit: int) -> dict[str, None]:
    """Settle up to ``limit`` resting groups whose next token is due, and return the names of their queues."""
    resting = state.rate_limits.resting
    return _settle_some(state, list(resting.due(state.now_ms, limit, len(resting))))


def _settle_some(state: State, keys: list[str]) -> dict[str, None]:
    """Settle groups, and return the names of their queues. They are keys of a dict, because a set has no order."""
    queue_names: dict[str, None] = {}
    for key in keys:
        settle(state, key)
        queue_name, _, _ = key.partition(" ")
        queue_names[queue_name] = None
    return queue_names
