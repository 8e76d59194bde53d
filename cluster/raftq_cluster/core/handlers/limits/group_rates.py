"""Limit the rate of claims for each group of a queue.

A group can have a custom rate (in its *plan*). All other groups use the queue's setting ``rate_per_group``.

Each group has a token bucket (``tables/claim_order/rates``), which is stored in ``State.rate_limits``. A bucket is one
timestamp, ``empty_at_us``. The group has used all tokens that were generated up to that time, and may use the later
ones. A group without a stored bucket has the timestamp 0, which means a full bucket.

A group without a token is throttled: its tasks cannot be claimed until the next token is available. ``reevaluate``
decides whether a group is throttled, from its ``empty_at_us``, the settings and the log time. A group's key is
``group_key(queue, group)``.

A group is reevaluated when it uses a token (``consume``), when its next token is due (``wake_due``), and when its rate
has changed (``apply_changed_rates``). The last two can affect very many groups at once, so each log entry reevaluates
only some of them. The others keep their previous state.
"""

from collections.abc import Iterable
from itertools import islice
from sys import maxsize

from raftq_cluster.core.handlers.limits import debts
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.claim_order import budgets
from raftq_cluster.core.tables.claim_order.rates import Rate
from raftq_cluster.core.tables.indexes.rate_tokens import group_key, rate_of
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.transitions import queue_controls


def available_tokens(state: State, queue: Queue, group: str) -> int:
    """Return how many tasks of a group may be handed out now."""
    rate = queue.group_rate(group)
    if rate is None:
        return maxsize
    return rate.tokens(state.rate_limits.empty_at_us(group_key(queue.name, group)), state.now_ms)


def next_claim_at(state: State, queue: Queue, group: str) -> int:
    """Return the time from which a group's rate allows the next claim, or 0 if the group has used no token."""
    empty_at_us = state.rate_limits.empty_at_us(group_key(queue.name, group))
    rate = queue.group_rate(group)
    return rate.next_ms(empty_at_us) if rate is not None and empty_at_us else 0


def consume(state: State, queue: Queue, group: str) -> None:
    """Use one token of a group, and throttle the group if it has none left. Also charge the queue's shared limit."""
    limit = queue.limit
    # A queue that has the name of its limit has the same buckets and plans, so charge it only as a member.
    if (rate := queue.group_rate(group)) is not None and (
        limit is None or limit.name != queue.name
    ):
        _consume(state, group_key(queue.name, group), rate)
    if limit is not None:
        limit.note_start(queue, state.now_ms)
        key = group_key(limit.name, group)
        if (rate := rate_of(state.settings, key)) is not None:
            _consume(state, key, rate)


def _consume(state: State, key: str, rate: Rate) -> None:
    # Right after a rate change, a group with an empty bucket may not be throttled yet, so a claim can get through.
    # ``rate.consume`` then returns a future time, which would use up a token that has not been generated yet. To
    # prevent that, cap ``empty_at_us`` at the current time.
    empty_at_us = min(
        rate.consume(state.rate_limits.empty_at_us(key), state.now_ms), state.now_ms * 1_000
    )
    state.rate_limits.store_bucket(key, empty_at_us, rate.full_ms(empty_at_us))
    reevaluate(state, key)


def reevaluate(state: State, key: str) -> None:
    """Throttle a group until its rate and its debt allow the next claim, or unthrottle it if they do so now."""
    rate = rate_of(state.settings, key)
    due_ms = 0 if rate is None else rate.wake_ms(state.rate_limits.empty_at_us(key))
    if state.settings.limits_by_budget:
        name, _, group = key.partition(" ")
        names = state.settings.get(name).budgets
        due_ms = max(due_ms, budgets.repaid_ms(state.rate_limits, name, names, group))
    state.rate_limits.rate_changed.pop(key, None)
    _set_throttled(state, key, due_ms if due_ms > state.now_ms else 0)


def _set_throttled(state: State, key: str, due_ms: int) -> None:
    """Keep a group's tasks from being claimed until ``due_ms``. A ``due_ms`` of 0 ends the throttling."""
    if due_ms:
        state.rate_limits.throttled.put(key, due_ms)
    else:
        state.rate_limits.throttled.remove(key)
    queue_name, _, group = key.partition(" ")
    queue_controls.touch_limit(state, queue_name, group)
    queue = state.queues.get(queue_name)
    if queue is not None:
        state.save_queue(queue)
        queue.use_groups().set_throttled(group, due_ms > 0)


def mark_rate_changed(state: State, pattern: str) -> None:
    """Mark the groups of all queues that match ``pattern``, so that ``apply_changed_rates`` reevaluates them."""
    prefix = pattern[:-1] if pattern.endswith("*") else group_key(pattern, "")
    # ``groups()`` lists only the groups that have a stored bucket, so add the throttled groups. A bucket is dropped
    # when it is full again, but its group can stay throttled for up to ``WAKE_MS`` longer.
    keys = [*state.rate_limits.groups(), *[key for key, _ in state.rate_limits.throttled.items()]]
    changed = [key for key in keys if key.startswith(prefix)]
    state.rate_limits.rate_changed |= dict.fromkeys(changed)


def apply_changed_rates(state: State, limit: int) -> Iterable[str]:
    """Reevaluate up to ``limit`` groups whose rate has changed, and return the names of their queues."""
    return _reevaluate_all(state, list(islice(state.rate_limits.rate_changed, limit)))


def wake_due(state: State, limit: int) -> Iterable[str]:
    """Reevaluate up to ``limit`` throttled groups whose next token is due, and return the names of their queues."""
    return _reevaluate_all(state, list(state.rate_limits.throttled.take_due(state.now_ms, limit)))


def _reevaluate_all(state: State, keys: list[str]) -> Iterable[str]:
    """Reevaluate groups, and return the names of their queues, each name once."""
    queue_names: dict[str, None] = {}  # not a set, whose order differs between nodes
    for key in keys:
        if key.endswith(budgets.SUFFIX):
            debts.cancel_marked(state, key)
        else:
            reevaluate(state, key)
        queue_name, _, _ = key.partition(" ")
        queue_names[queue_name] = None
    return queue_names
