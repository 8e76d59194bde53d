"""A reference model of shared limits, for the model of claims in ``scheduling``.

It recounts the leases from the tasks, and reads the rate tokens and the turns from the machine. ``guarantees`` checks
the tokens, and ``tests/unit/core/handlers/limits`` that turns are fair.
"""

from sys import maxsize

from raftq_cluster.core.machine import Machine
from raftq_cluster.core.tables.claim_order.budgets import key_of
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.tables.settings import SettingsRow
from raftq_cluster.core.tables.task import Task
from tests.swarm.live_limits import count_running
from tests.swarm.steps import require


def settings_of_limit(machine: Machine, name: str) -> SettingsRow:
    """Return the settings of a limit. A forged import can name a limit that does not exist."""
    row = machine.settings.get(name)
    return row._replace(burst=row.burst or 1) if row.shared else SettingsRow()


def budgets_of(machine: Machine, limit: str) -> list[SettingsRow]:
    """Return the settings of a limit's budgets. A forged import can name budgets that do not exist."""
    rows = map(machine.settings.get, settings_of_limit(machine, limit).budget_names)
    return [row for row in rows if row.unit]


def _leased(machine: Machine, limit: str) -> list[Task]:
    tasks = machine.tasks.values()
    return [task for task in tasks if task.queue.effective.uses == limit and task.is_held()]


def spare_tokens(machine: Machine, queue: Queue) -> tuple[int, int] | None:
    """Return the tokens that a queue's limit has generated since it was empty, and how many it can keep."""
    name = queue.effective.uses
    if not name or (rate := settings_of_limit(machine, name).queue_rate()) is None:
        return None
    unused_us = machine.now_ms * 1_000 - machine.rate_limits.empty_at_us(name)
    return unused_us // rate.spacing_us, rate.capacity


def allows_start(machine: Machine, queue: Queue) -> bool:
    """Return whether a queue's limit, if it has one, lets it start a task of an open group."""
    if not (name := queue.effective.uses):
        return True
    row = settings_of_limit(machine, name)
    if row.paused or machine.pauses.blocking(name, None):
        return False
    slots = (row.max_running or maxsize) - count_running(_leased(machine, name))
    starts = min([slots, *(spare_tokens(machine, queue) or ())])
    if budgets_of(machine, name):  # ``budgets`` checks the debt
        is_repaid = machine.rate_limits.empty_at_us(key_of(name, None)) <= machine.now_ms * 1_000
        starts = min(starts, is_repaid)
    limit = machine.limits[name]
    is_absent = limit.absent_until.get(queue.name, 0) > machine.now_ms
    if limit.turn in (None, queue) or limit.turn_until <= machine.now_ms or is_absent:
        return starts > 0
    has_plans = machine.settings.plans.of_queue(name)
    return starts > 1 and not (row.rate_per_group or row.max_running_per_group or has_plans)


def is_group_open(machine: Machine, queue: Queue, group: str) -> bool:
    """Return whether a queue's limit, if it has one, lets a group start a task."""
    if not (name := queue.effective.uses):
        return True
    if f"{name} {group}" in machine.rate_limits.throttled or machine.pauses.blocking(name, group):
        return False
    plan = machine.settings.plans.of_queue(name).get(group)
    most = (plan and plan.max_running) or settings_of_limit(machine, name).max_running_per_group
    own = [task for task in _leased(machine, name) if task.shared.group == group]
    return count_running(own) < (most or maxsize)


def check_limits(machine: Machine) -> None:
    """Compare the index of limits with a recount. Call this between entries."""
    members: dict[str, list[Queue]] = {}
    for _, queue in sorted(machine.queues.items()):
        require(queue.limit is machine.limits.get(queue.effective.uses or ""), "a limit is stale")
        if queue.effective.uses:
            members.setdefault(queue.effective.uses, []).append(queue)
    stored = {name: (limit.members, limit.running) for name, limit in machine.limits.items()}
    recounted = {name: (members[name], count_running(_leased(machine, name))) for name in members}
    require(stored == recounted, "recount differs: shared limits", stored, recounted)
    require(not machine.touched_limits, "a limit is not settled")


def copy_turns(source: Machine, target: Machine) -> None:
    """Give an imported machine the turns of the limits and the causes of waits, which an export does not have."""
    for name, cause in source.rate_limits.causes.items():
        target.rate_limits.store_cause(name, cause)
    for name, limit in target.limits.items():
        old = source.limits[name]
        limit.turn = old.turn and target.queues[old.turn.name]
        limit.turn_until, limit.absent_until = old.turn_until, dict(old.absent_until)
        for queue in limit.members:
            target.rate_limits.update_waiting(queue, target.now_ms)
