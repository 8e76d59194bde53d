"""Answer the query ``Groups`` from the counts that each group keeps, without reading a task."""

from collections.abc import Generator
from heapq import nsmallest
from typing import Final

from raftq_cluster.core import queries
from raftq_cluster.core.handlers.limits import group_rates
from raftq_cluster.core.handlers.queries.limit_waits import group_wait_of
from raftq_cluster.core.outcomes import GroupStats
from raftq_cluster.core.state import State

# A query ranks this many groups (1 to 2 ms of work) before it yields to other work.
MAX_SCANNED: Final = 2_000


def largest(
    state: State, query: queries.Groups, now_ms: int
) -> Generator[None, None, list[GroupStats]]:
    """Return the statistics of the groups that have the most ready or retrying tasks.

    Other work runs while the groups are being ranked, and the statistics are read only at the end. So the order may not
    match the returned counts exactly.
    """
    if query.group is not None:
        return [_stats(state, query.queue, query.group, now_ms)]
    queue = state.queues.get(query.queue)
    own = [] if queue is None else queue.group_names()
    paused = [pause.group for pause in state.pauses.by_queue.get(query.queue, {}).values()]
    names = list(dict.fromkeys(own + [group for group in paused if group is not None]))

    def rank(name: str) -> tuple[int, int, str]:
        if queue is None:
            return 0, 0, name
        retrying = queue.retrying_in(name) if query.by_retrying else 0
        return -retrying, -queue.ready_in(name), name

    top: list[tuple[int, int, str]] = []
    for begin in range(0, len(names), MAX_SCANNED):
        batch = names[begin : begin + MAX_SCANNED]
        top += map(rank, batch)
        top = nsmallest(query.limit, top)
        yield
    # Groups that have custom limits (a plan) but no tasks come last. There can be thousands, and they must not push
    # active or paused groups off the list.
    planned = nsmallest(query.limit, state.settings.plans.of_queue(query.queue))
    listed = list(dict.fromkeys([name for *_, name in top] + planned))
    return [_stats(state, query.queue, name, now_ms) for name in listed[: query.limit]]


def _stats(state: State, name: str, group: str, now_ms: int) -> GroupStats:
    queue = state.queues.get(name)
    stats = GroupStats(group) if queue is None else queue.group_stats(group)
    next_claim_at = 0 if queue is None else group_rates.next_claim_at(state, queue, group)
    return stats._replace(
        limit_wait=None if queue is None else group_wait_of(state, queue, group, now_ms),
        next_claim_at=next_claim_at,
        pause=state.pauses.blocking(name, group),
        plan=state.settings.plans.of_queue(name).get(group),
    )
