"""Keep shared limits up to date, and check the settings ``shared`` and ``uses``; see ``tables/limits``."""

from raftq.wire.names import prefix_of, role_of
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Refused
from raftq_cluster.core.permissions import ADMIN, allows
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.settings import SettingsRow
from raftq_cluster.core.tables.shared_limit import MAX_MEMBERS


def settle(state: State) -> None:
    """Update the groups and turns of the limits that this entry has touched. Call this before choosing a task."""
    for limit in state.touched_limits:
        limit.update_groups(state.save_queue)
        if state.import_progress is None:
            limit.update_turn(state.prng, state.now_ms)
        for queue in limit.members:  # the end of the entry counts their claimable tasks
            state.claims_to_wake.setdefault(queue.name, 0)
    state.touched_limits.clear()


def end_entry(state: State) -> None:
    """Settle the limits that the entry has touched, and those whose members have changed."""
    for name in [*state.claims_to_wake, *[event.queue for event in state.events]]:
        if (queue := state.queues.get(name)) is not None and queue.limit is not None:
            queue.limit.touch()
    settle(state)


def refusal(state: State, operation: op.Configure, before: SettingsRow) -> Refused | None:
    """Return a refusal if new settings would break a rule of shared limits."""
    row = SettingsRow.of(operation)
    name, uses = row.pattern, row.uses
    if (row.shared, uses) == (before.shared, before.uses):
        return None
    users = [it.pattern for it in state.settings.rows() if it.uses == (uses or name)]
    grants = op.header_of(operation).grants
    if (row.shared or uses) and (name.endswith("*") or role_of(name) != "work"):
        detail = "shared and uses are for one work queue or limit, not for a pattern"
    elif row.shared and (uses or name in state.docs.functions or name in state.queues):
        detail = f"{name} is a queue: give the limit a name of its own"
    elif before.shared and not row.shared and (users or uses):
        detail = f"{name} is a limit, and may still be used: remove uses from its queues first"
    elif uses and not (prefix_of(uses) == prefix_of(name) and state.settings.get(uses).shared):
        detail = f"{uses} is not a limit below /{prefix_of(name)}: give it the setting shared first"
    elif uses and grants is not None and not allows(grants, ADMIN, uses):
        detail = f"using the limit {uses} needs the admin permission on it"
    elif uses and len(users) >= MAX_MEMBERS:
        detail = f"at most {MAX_MEMBERS} queues can use one limit"
    else:
        return None
    return Refused("invalid", detail)
