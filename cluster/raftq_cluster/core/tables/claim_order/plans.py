"""Store plans. A plan gives one group of a queue its own limits, which override the queue's per-group limits.

A plan exists whether or not its group has tasks. Limits are not copied into tasks, so a changed plan applies to the
waiting tasks at once.
"""

from collections.abc import Iterator
from typing import Final

from raftq.wire.names import prefix_of
from raftq_cluster.core.outcomes import Plan

MAX_PLANS: Final = 100_000
MAX_PREFIX_PLANS: Final = 10_000
NO_PLANS: Final[dict[str, Plan]] = {}  # shared by all queues without plans, and never changed


class PlanTable:
    """All plans (custom limits of single groups). ``queue_controls.set_plan`` changes one, and updates its queue."""

    __slots__ = ("_count_by_prefix", "by_queue", "size")

    def __init__(self) -> None:
        self.by_queue: dict[str, dict[str, Plan]] = {}  # queue -> group -> plan
        self.size = 0
        self._count_by_prefix: dict[str, int] = {}

    def of_queue(self, queue: str) -> dict[str, Plan]:
        """Return a queue's plans (custom limits), by group. The caller must not change the dict."""
        return self.by_queue.get(queue, NO_PLANS)

    def queues_of(self, group: str) -> Iterator[str]:
        """Yield the queues in which a group has a plan."""
        for queue, plans in self.by_queue.items():
            if group in plans:
                yield queue

    def has_room_for(self, plan: Plan) -> bool:
        """Return whether ``put`` would stay within the limits."""
        if not plan.has_limits or plan.group in self.of_queue(plan.queue):
            return True
        of_prefix = self._count_by_prefix.get(prefix_of(plan.queue), 0)
        return self.size < MAX_PLANS and of_prefix < MAX_PREFIX_PLANS

    def put(self, plan: Plan) -> None:
        """Store a group's plan (its custom limits). If ``plan`` has no limits, delete the group's stored plan."""
        plans = self.by_queue.setdefault(plan.queue, {})
        before = len(plans)
        if plan.has_limits:
            plans[plan.group] = plan
        else:
            plans.pop(plan.group, None)
        if not plans:
            del self.by_queue[plan.queue]
        added = len(plans) - before
        prefix = prefix_of(plan.queue)
        self.size += added
        if count := self._count_by_prefix.pop(prefix, 0) + added:
            self._count_by_prefix[prefix] = count

    def rows(self) -> list[Plan]:
        """Return all plans, in an order that can differ between nodes."""
        return [plan for plans in self.by_queue.values() for plan in plans.values()]

    def of_prefix(self, prefix: str) -> list[Plan]:
        """Return the plans of all queues whose first path segment is ``prefix``, sorted by queue and group."""
        own = [plans for queue, plans in self.by_queue.items() if prefix_of(queue) == prefix]
        return sorted([plan for plans in own for plan in plans.values()])
