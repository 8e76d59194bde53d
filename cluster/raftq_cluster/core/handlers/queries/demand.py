"""Estimate how many tasks of a queue could be claimed now, and how long they have waited. Only queries use this.

The count is usually exact. But if groups have their own rates, custom limits (*plans*) or batches, each group must be
examined separately. Only the next ``MAX_GROUPS`` waiting groups are examined, and the total is extrapolated from them.
Expired tasks are counted until they are removed.

The waiting time is meant to show a lack of workers, not a backlog that a limit has caused. So it starts when a task
becomes due, and restarts whenever a limit holds the task back.

A rate limit makes only about one second's worth of tasks claimable at a time. That is too few to make an autoscaler add
workers. So while a queue runs below its rate limit, ``demand_of`` assumes that the limit allows 50% more tasks than are
running. That overestimates the needed worker slots by at most 50%.

What a shared limit allows is divided among its members with waiting tasks, so that their demands add up to the limit's.
"""

from sys import maxsize
from typing import Final, TypeAlias

from raftq_cluster.core.state import State
from raftq_cluster.core.tables.claim_order.groups import Group, GroupedReady, due_ms
from raftq_cluster.core.tables.claim_order.rates import Rate
from raftq_cluster.core.tables.indexes.rate_tokens import group_key, rate_of
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.tables.shared_limit import Limit
from raftq_cluster.core.tables.task import Task

MAX_GROUPS: Final = 64  # the maximum number of groups that are examined in one queue

# A number of claimable tasks, and the time in ms since which the oldest of them has waited for a worker.
_Work: TypeAlias = tuple[int, int]


def demand_of(state: State, queue: Queue, now_ms: int, claimable: int) -> int:
    """Return how many worker slots a queue needs: one for each running task and each claimable task."""
    if claimable and (queue.rate or queue.effective.rate_per_group or queue.plans or queue.limit):
        claimable, _ = claimable_work(state, queue, now_ms, queue.held // queue.batch_size // 2)
    return queue.held + claimable


def claimable_work(
    state: State, queue: Queue, now_ms: int, headroom: int = 0
) -> tuple[int, int | None]:
    """Return the number of claimable tasks, and the time since which the oldest has waited, to about a second.

    The time is None if no task is claimable.

    ``headroom`` raises the estimate for autoscalers. If a rate limit is not fully used, assume that it lets at least
    ``headroom`` more tasks start, even if fewer rate tokens are available right now.
    """
    if queue.paused or queue.is_snoozed or queue.role == "schedules" or not queue.eligible_count():
        return 0, None
    # ``state.now_ms`` advances only with log entries, so it can be stale while no worker is waiting. Use the current
    # time if it is later, so that the result includes the rate tokens and batches that have become due since.
    now_ms = max(now_ms, state.now_ms)
    count, since = _new_work(state, queue, now_ms, headroom)
    if queue.groups is not None and queue.woken():
        count += queue.woken()
        since = min(
            [since, *[twin.waiting_since(0) for twin in queue.groups.next_twins(MAX_GROUPS)]]
        )
    return count, (min(since, now_ms) if count else None)


def _new_work(state: State, queue: Queue, now_ms: int, headroom: int) -> _Work:
    """Return how many tasks are claimable, and since when they have waited. Started workflows do not count."""
    starts = min(queue.free_slots(), _tokens(queue.rate, queue.empty_at_us, now_ms, headroom))
    rates = [(queue.rate, queue.empty_at_us)]
    if queue.limit is not None:
        starts = min(starts, _share_of(queue.limit, now_ms, headroom))
        rates.append((queue.limit.rate, queue.limit.empty_at_us()))
    count = queue.eligible_count() - queue.woken()
    wait_ms = _batch_wait_ms(queue)
    if starts <= 0 or not count or (wait_ms and (queue.batch_due_ms() or 0) > now_ms):
        return 0, now_ms
    if queue.groups is None:
        since = (queue.oldest_ready_at() or 0) + wait_ms
    else:
        count, since = _work_of_groups(state, queue, queue.groups, now_ms, headroom)
    for rate, empty_at_us in rates:
        if rate is not None and rate.is_bottleneck(empty_at_us, now_ms):
            since = max(since, rate.next_ms(empty_at_us))
    return min(count, starts * queue.batch_size), max(since, queue.held_back_at)


def _tokens(rate: Rate | None, empty_at_us: int, now_ms: int, headroom: int) -> int:
    """Return how many tasks a rate lets start: at least ``headroom``, if the rate is not fully used."""
    if rate is None:
        return maxsize
    at_least = headroom if rate.is_underused(empty_at_us, now_ms) else 0
    return max(at_least, rate.tokens(empty_at_us, now_ms))


def _share_of(limit: Limit[Queue], now_ms: int, headroom: int) -> int:
    """Return a waiting member's share of the starts that a limit allows, rounded up. Turns are too short to count."""
    if limit.is_paused() or limit.repaid_ms() > now_ms:
        return 0
    waiting = sum([1 for queue in limit.members if queue.eligible_count() and not queue.paused])
    starts = min(
        limit.free_slots(), _tokens(limit.rate, limit.empty_at_us(), now_ms, headroom * waiting)
    )
    return (starts + waiting - 1) // waiting


def _batch_wait_ms(queue: Queue) -> int:
    return (queue.effective.batch_wait_ms or 0) if queue.batch_size > 1 else 0


def _work_of_groups(
    state: State, queue: Queue, groups: GroupedReady[Task], now_ms: int, headroom: int
) -> _Work:
    """Return how many tasks can start within their groups' limits, and since when those tasks have waited.

    The caller applies the limits of the whole queue.
    """
    sample, group_count = groups.next_open_groups(MAX_GROUPS)
    count = 0
    since = now_ms
    wait_ms = _batch_wait_ms(queue)
    for group in sample:
        if own := _claimable_in(state, queue, group, now_ms, min(headroom, group.held // 2)):
            count += own
            since = min(since, group.waiting_since(wait_ms))
    if len(sample) == group_count:
        return count, since
    eligible = queue.eligible_count() - queue.woken()
    if queue.effective.rate_per_group or queue.plans or queue.batch_per_group or queue.limit:
        most = min(eligible * queue.batch_size, len(groups) - queue.woken())
        return max(1, min(count * group_count // len(sample), most)), since
    if queue.eligible_count() == len(groups):  # no group's limit blocks a ready task
        since = (queue.oldest_ready_at() or 0) + wait_ms
    return eligible, since


def _claimable_in(
    state: State, queue: Queue, group: Group[Task], now_ms: int, headroom: int
) -> int:
    """Return how many tasks can be claimed from a group that is neither throttled nor at its limit."""
    ready = len(group.ready)
    size = queue.batch_size_of(group.name)
    if queue.batch_per_group and due_ms(group.ready, ready, size, _batch_wait_ms(queue)) > now_ms:
        return 0
    starts = min(ready, queue.group_free_slots(group.name))
    rates = {group_key(queue.name, group.name): queue.group_rate(group.name)}
    if queue.limit is not None:
        starts = min(starts, queue.limit.group_free_slots(group.name))
        key = group_key(queue.limit.name, group.name)
        rates[key] = rate_of(state.settings, key)
    for key, rate in rates.items():
        tokens = _tokens(rate, state.rate_limits.empty_at_us(key), now_ms, headroom)
        starts = min(starts, max(1, tokens))
    return min(ready, starts * size)
