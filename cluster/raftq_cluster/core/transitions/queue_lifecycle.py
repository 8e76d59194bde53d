"""Create a queue for its first task, and delete it after its last.

A queue's settings, plans, pauses and rate tokens outlive it, so a new ``Queue`` takes them from the state's tables.
"""

from raftq.wire.names import is_topic, prefix_of
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.indexes.rate_tokens import group_key
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.tables.settings import SettingsRow
from raftq_cluster.core.transitions import queue_controls


def queue_for(
    state: State, name: str, made_by_taskq: bool = False, effective: SettingsRow | None = None
) -> Queue:
    """Return a queue, creating it if needed. ``effective`` overrides the settings of a new queue."""
    queue = state.queues.get(name)
    if queue is None:
        next_serial, made_by_taskq = state.numbered_queues.take(name, made_by_taskq)
        effective = effective or queue_controls.settings_of(state, name)
        queue = Queue(
            name, made_by_taskq, effective, state.epoch, state.expiring, state.overhead, state.clock
        )
        queue.set_closed(state.prefixes.is_closed(name))
        if name in state.settings.plans.by_queue:
            queue.set_plans(state.settings.plans.of_queue(name))
        queue.next_serial = next_serial
        queue.usage = state.usage_by_prefix.setdefault(prefix_of(name), queue.usage)
        state.queues[name] = queue
        if queue.role == "schedules":
            state.schedule_queues[name] = queue
        elif is_topic(name):
            state.topic_queues[name] = queue
        state.rate_limits.resume_queue(queue)
        if effective.uses:
            queue_controls.set_limit(state, queue, effective.uses)
        if name in state.pauses.by_queue or group_key(name, "") in state.rate_limits.throttled:
            queue.is_snoozed = state.pauses.blocking(name, None) is not None
            prepare_group(state, queue, "")
        if queue.deletable_from_ms is not None:
            state.gc_index.add(name, queue.deletable_from_ms)
    return queue


def prepare_group(state: State, queue: Queue, group: str) -> None:
    """Prepare a queue for a task of ``group``: enable grouping, and mark the group if it is throttled or paused."""
    groups = queue.use_groups()
    if state.rate_limits.throttled:  # a shortcut: usually no group is throttled
        groups.set_throttled(group, group_key(queue.name, group) in state.rate_limits.throttled)
    if state.pauses.size:
        groups.set_paused(group, state.pauses.blocking(queue.name, group) is not None)
    if queue.limit is not None:
        queue.limit.update_group(group, state.save_queue)


def delete_queue(state: State, queue: Queue) -> None:
    """Delete an empty queue.

    Its next integer task id and its used rate tokens are remembered, in case the queue is created again.
    """
    del state.queues[queue.name]
    if queue.role == "schedules":
        del state.schedule_queues[queue.name]
    state.topic_queues.pop(queue.name, None)
    if queue.limit is not None:
        queue_controls.set_limit(state, queue, None)
    if queue.groups is not None:
        state.overhead.size_bytes -= queue.groups.overhead_bytes()
    if not queue.usage.tasks:
        del state.usage_by_prefix[prefix_of(queue.name)]
    if state.has_limits():
        state.rate_limits.remember_queue(queue)
    if queue.next_serial > 1:
        state.numbered_queues.keep(queue.name, queue.next_serial, queue.made_by_taskq)
    if queue.deletable_from_ms is not None:
        state.gc_index.remove(queue.name, queue.deletable_from_ms)
