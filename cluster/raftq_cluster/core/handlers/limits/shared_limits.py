"""Keep shared limits up to date, and check their settings and those of budgets; see ``tables/shared_limit``."""

from typing import Final

from raftq.wire.names import prefix_of, role_of
from raftq_cluster.core.field_types import WORKFLOW
from raftq_cluster.core.outcomes import Refused
from raftq_cluster.core.rules import COUNTS_MEMBERS, PRIORITY_IN_LIMITS
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.settings import SettingsRow
from raftq_cluster.core.tables.shared_limit import MAX_MEMBERS

# The settings that mean something for a limit.
_OF_LIMITS: Final = (
    "pattern", "shared", "paused", "rate", "max_running", "rate_per_group", "max_running_per_group", "burst",
    "budgets",
)  # fmt: skip
_OF_BUDGETS: Final = ("pattern", "shared", "unit", "rate", "rate_per_group")


def settle(state: State) -> None:
    """Update the groups and turns of the limits that this entry has touched. Call this before choosing a task."""
    for limit in state.touched_limits:
        limit.update_groups(state.save_queue)
        limit.update_held_back(state.now_ms)
        if state.import_progress is None:
            by_priority = state.rules >= PRIORITY_IN_LIMITS.log_format
            limit.update_turn(state.prng, state.now_ms, by_priority=by_priority)
        for queue in limit.members:  # the end of the entry counts their claimable tasks
            state.claims_to_wake.setdefault(queue.name, 0)
    state.touched_limits.clear()


def end_entry(state: State) -> None:
    """Settle the limits that the entry has touched, and those whose members have changed."""
    for name in [*state.claims_to_wake, *[event.queue for event in state.events]]:
        if (queue := state.queues.get(name)) is not None and queue.limit is not None:
            queue.limit.touch()
    settle(state)


def refusal(state: State, row: SettingsRow, before: SettingsRow) -> Refused | None:
    """Return a refusal if replacing the settings ``before`` with ``row`` would break a rule of shared limits."""
    detail = ""
    if (row.shared or row.uses) and (row.pattern.endswith("*") or role_of(row.pattern) != "work"):
        detail = "shared and uses need the exact name of a limit or of a work queue"
    elif (row.unit or row.budgets) and not row.shared:
        detail = "unit and budgets need the setting shared"
    elif row.shared:
        detail = _why_no_limit(state, row, is_new=not before.shared) or _why_no_budgets(
            state, row, before
        )
        if not detail and bool(row.unit) != bool(before.unit):
            detail = _why_still_needed(state, row.pattern) or _why_no_budget(state, row)
    elif before.shared:
        detail = _why_still_needed(state, row.pattern)
    if not detail and row.uses and row.uses != before.uses:
        detail = _why_no_member(state, row.pattern, row.uses)
    return Refused("invalid", detail) if detail else None


def _why_no_limit(state: State, row: SettingsRow, *, is_new: bool) -> str:
    name = row.pattern
    if is_new and (name in state.docs.functions or name in state.queues):
        return f"{name} is a queue: give the limit a name of its own"
    kind, allowed = ("budget", _OF_BUDGETS) if row.unit else ("limit", _OF_LIMITS)
    others = [
        field for field in row._fields if field not in allowed and getattr(row, field) is not None
    ]
    owner = "a limit or a queue" if row.unit else "a queue"
    return (
        f"{name} is a {kind}, so it cannot have {others[0]}: set that for {owner}" if others else ""
    )


def _why_no_budgets(state: State, row: SettingsRow, before: SettingsRow) -> str:
    """Return why a limit cannot draw on the budgets that it names."""
    prefix = prefix_of(row.pattern)
    for name in [name for name in row.budget_names if name not in before.budget_names]:
        if prefix_of(name) != prefix:
            return f"{row.pattern} can use only budgets below /{prefix}, because shards divide queues by prefix"
        if name == row.pattern or not state.settings.get(name).unit:
            return f"there is no budget {name}: create it with the settings shared and unit"
        if len(state.settings.limits_of(name)) >= MAX_MEMBERS:
            return f"at most {MAX_MEMBERS} limits can use one budget"
    return ""


def _why_no_budget(state: State, row: SettingsRow) -> str:
    """Return why a name cannot become a budget, which would ignore what is set for its groups."""
    name = row.pattern
    has_slots = any(plan.max_running for plan in state.settings.plans.of_queue(name).values())
    if row.unit and (has_slots or name in state.pauses.by_queue):
        return f"a budget cannot have the pauses or the plans with max_running of {name}: first remove them"
    return ""


def _why_still_needed(state: State, name: str) -> str:
    if limits := state.settings.limits_of(name):
        return f"the budget {name} is in use: first remove it from the budgets of its limits ({len(limits)})"
    if members := _members_of(state, name):
        # The limit's owner may lack the permission to see these queues.
        counted = f"the queues that share it ({len(members)})"
        which = counted if state.rules >= COUNTS_MEMBERS.log_format else ", ".join(members)
        return f"the limit {name} is in use: first remove uses from {which}"
    return (
        f"the limit {name} has tasks of its own: first remove them" if name in state.queues else ""
    )


def _why_no_member(state: State, name: str, limit: str) -> str:
    function = state.docs.functions.get(name)
    if limit == name:
        return f"{name} cannot use itself"
    if prefix_of(limit) != prefix_of(name):
        return f"{name} can use only a limit below /{prefix_of(name)}, because shards divide queues by prefix"
    if not (row := state.settings.get(limit)).shared or row.unit:
        of_budget = f"{limit} is a budget: name it in the setting budgets of a limit"
        return (
            of_budget
            if row.unit
            else f"there is no limit {limit}: create it with the setting shared"
        )
    if function is not None and function.kind == WORKFLOW:
        return f"{name} is a workflow: give the limit to the jobs that it runs with flow.child"
    if len(_members_of(state, limit)) >= MAX_MEMBERS:
        return f"at most {MAX_MEMBERS} queues can use one limit"
    return ""


def _members_of(state: State, limit: str) -> list[str]:
    return [row.pattern for row in state.settings.rows() if row.uses == limit]
