"""Decide who may use the headroom of a storage limit, so that a full store finishes the work that it has accepted.

Work often needs more space before it frees any: a job inserts follow-ups, and a workflow fills its journal or starts
children. Nobody knows in advance how much. If all work shared the headroom, all of it could stop halfway, and none
would ever free its space. A *run* is a task together with all tasks that it inserts, directly or indirectly.

**One run of each prefix leads.** The others share the first half of the headroom. The leading run may also use the next
quarter, so it can always finish if it fits there. A task whose write is refused takes the lead if the previous run has
ended. It gets the mark ``OptionalFields.leads``, which the tasks that it inserts inherit. They are also claimed first,
because the older tasks of their queue would only be refused.

A leading run that only waits, for a timer or for a worker, must not stop the others. So they can take the lead from it,
with a write that needs at most an eighth more than their level. That bound keeps waiting runs from filling the reserve.
A group that a pause or a long debt holds back anywhere in the prefix takes no lead. Its runs are likely to wait, and
would fill that eighth, which stops all other groups.

The leading runs of all prefixes share a store's reserve, and could all stop halfway in it. So the first that needs its
last eighth takes the lead from the others. While it leads, they can take theirs back only below that eighth.

The lead guarantees progress, but for only one run at a time. To keep many runs going, the shared half is not spent on
tasks that would only wait: inserts into a queue that has a backlog get the lowest level.

A job that finishes in a full store keeps only its key and its result; see ``handlers/guards/pruning``.
"""

from collections.abc import Container, Iterable, Sequence
from copy import copy
from operator import attrgetter
from typing import Final, NamedTuple

from raftq.wire.names import is_topic, prefix_of
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import OptionalFields, is_suspended, leads_of
from raftq_cluster.core.handlers.guards import ceilings, pruning
from raftq_cluster.core.handlers.guards.growth import (
    BEGIN,
    CONTINUE,
    END,
    NEW,
    UNDO,
    Growth,
    growth_of,
)
from raftq_cluster.core.handlers.workflows import inbox
from raftq_cluster.core.outcomes import STORE_FULL, Modified, Refused
from raftq_cluster.core.request_header import Ceilings
from raftq_cluster.core.rules import FULL_STORE_DRAINS
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.claim_order import budgets
from raftq_cluster.core.tables.claim_order.task_lists import PRIORITY
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.transitions import contents, endings, placement

# The level of a commit that adds to a backlog. It is above that of new work, which could otherwise starve the commit.
INTO_BACKLOG: Final = NEW + 1
# A task of the leading run that has been ready for this long waits for a worker, or for a limit.
MAX_READY_MS: Final = 60_000
_FIRST_PLACE: Final = 1  # in the claim order; 0 would mean the task's arrival time


class Admission(NamedTuple):
    """Whether a modification fits, and what :func:`commit` must do after it.

    Attributes:
        refusal: why it does not fit, or None.
        pruned: the ids of the jobs that it finishes in a full store.
        leads: if the modification belongs to a leading run, the mark of that run.
        new_leader: the task that takes the lead with this modification.
        leads_alone: whether the runs of other prefixes lose their lead.
    """

    refusal: Refused | None
    pruned: Sequence[str] = ()
    leads: str = ""
    new_leader: Task | None = None
    leads_alone: bool = False


def admission(
    state: State, requested: op.Modify, operation: op.Modify, duplicates: Container[int]
) -> Admission:
    """Check a modification that has storage limits. ``operation`` is ``requested`` with its completions resolved."""
    if state.rules < FULL_STORE_DRAINS.log_format or op.starts_work(operation):
        return Admission(
            ceilings.refusal(state, operation, growth_of(state, operation, duplicates))
        )
    pruned = pruning.jobs_to_prune(state, requested)
    growth = growth_of(state, operation, duplicates, pruned)
    writers = _writers(state, operation)
    growth.level = _shared_level(state, operation, growth.level, writers)
    growth.journal_bytes = 0  # the lead replaces this allowance
    leads = _common_mark(state, operation, writers)
    if leads:
        growth.level = max(growth.level, END)
        _spare_errors(state, growth)
    refusal = ceilings.refusal(state, operation, growth)
    if leads:
        return Admission(refusal, pruned, leads, leads_alone=_needs_last_eighth(operation, growth))
    if not (refusal and refusal.code == STORE_FULL and _may_lead(growth.level, writers)):
        return Admission(refusal, pruned)

    (task,) = writers
    leads = f"/{prefix_of(task.queue.name)}"
    previous = state.leading_runs.get(leads, {})
    if _is_held_back(state, task) or _is_advancing(state, previous.values()):
        return Admission(refusal)
    _spare_errors(state, growth)
    if state.leading_runs and _needs_last_eighth(operation, growth):
        return Admission(refusal)
    growth.level = max(growth.level, BEGIN) + 1 if previous else END
    return Admission(ceilings.refusal(state, operation, growth), pruned, leads, task)


def _spare_errors(state: State, growth: Growth) -> None:
    growth.spared_bytes = state.error_bytes
    for prefix in growth.by_prefix.keys() & state.usage_by_prefix.keys():
        growth.by_prefix[prefix].spared_bytes = state.usage_by_prefix[prefix].error_bytes


def _needs_last_eighth(operation: op.Modify, growth: Growth) -> bool:
    """Return whether a modification reaches the last eighth that a leading run has of a store-wide limit's headroom."""
    below = copy(growth)
    below.level = END - 1
    limits = (op.header_of(operation).ceilings or Ceilings()).limits
    return ceilings.exceeded(below, Ceilings(limits=limits), is_operator=True) is not None


def _writers(state: State, operation: op.Modify) -> list[Task]:
    """Return the tasks whose work a modification continues. A signal continues the workflow that it wakes."""
    more = op.more_of(operation)
    parts: list[op.Change | op.Delete | op.Emit] = [
        *operation.changes,
        *operation.deletes,
        *more.emits,
    ]
    ids = [append.id for append in more.appends] or [part.id for part in parts]
    if ids:
        return [*filter(None, map(state.tasks.get, dict.fromkeys(ids)))]
    recipients = [inbox.recipient(state, post) for post in more.posts]
    return [task for task in recipients if task and is_suspended(task.shared.optional)]


def _is_at_work(task: Task) -> bool:
    """Return whether a task is held by a worker, is a workflow that waits for its inbox, or is a message."""
    return task.is_held() or is_suspended(task.shared.optional) or is_topic(task.queue.name)


def _is_advancing(state: State, run: Iterable[Task]) -> bool:
    """Return whether a task of a run is held by a worker, or is likely to be claimed soon."""
    held_back: set[tuple[str, str]] = set()
    for task in run:
        if task.is_held():
            return True
        group = prefix_of(task.queue.name), task.shared.group
        if group not in held_back and state.now_ms - MAX_READY_MS < task.at <= state.now_ms:
            if not _is_held_back(state, task):
                return True
            held_back.add(group)
    return False


def _is_held_back(state: State, task: Task) -> bool:
    """Return whether a task's group is paused somewhere in its prefix, or has a debt of over ``MAX_READY_MS``."""
    prefix, group = prefix_of(task.queue.name), task.shared.group
    if state.pauses.is_paused_in(prefix, group):
        return True
    names = [name for name in state.settings.limits_by_budget if prefix_of(name) == prefix]
    soon_us = (state.now_ms + MAX_READY_MS) * 1_000
    return budgets.latest_us(state.rate_limits, names, group) > soon_us


def _shared_level(state: State, operation: op.Modify, level: int, writers: Sequence[Task]) -> int:
    """Return the level of a modification outside the leading run. ``level`` is what ``growth`` has calculated."""
    if level in (NEW, UNDO):
        return level
    if not any(map(_is_at_work, writers)):
        return min(level, CONTINUE)
    queues = [state.queues.get(insert.queue) for insert in operation.inserts]
    if any(queue is not None and queue.has_backlog() for queue in queues):
        return INTO_BACKLOG
    are_under_way = all(
        state.has_journal(task) or endings.parent_of(state, task) for task in writers
    )
    return BEGIN if level == BEGIN and not are_under_way else CONTINUE


def _common_mark(state: State, operation: op.Modify, writers: Sequence[Task]) -> str:
    """Return the mark of the leading run to which all writers belong, or "". No run leads in a store that has room."""
    marks = {leads_of(task.shared.optional) for task in writers}
    if len(marks) != 1 or marks == {""}:
        return ""
    names = {part.queue for part in operation.inserts} | {task.queue.name for task in writers}
    header = op.header_of(operation)
    is_full = any(ceilings.is_full(state, header, name, tasks=1) for name in names)
    return marks.pop() if is_full else ""


def _may_lead(level: int, writers: Sequence[Task]) -> bool:
    return NEW < level < END and len(writers) == 1 and _is_at_work(writers[0])


def commit(state: State, admitted: Admission, outcome: Modified) -> None:
    """Prune the finished jobs, and mark the tasks of the leading run. Call this after the modification."""
    pruning.prune(state, admitted.pruned)
    if not admitted.leads:
        return
    if admitted.leads_alone:
        for mark in sorted(state.leading_runs.keys() - {admitted.leads}):
            _end_lead(state, mark)
    if (leader := admitted.new_leader) is not None:
        _end_lead(state, admitted.leads)
        if state.tasks.get(leader.id) is leader:
            contents.set_fields(state, leader, leads=admitted.leads)
    for row in outcome.inserted:
        task = state.tasks.get(row.id)
        if task is not None and not OptionalFields(*row.optional).duplicate:
            contents.set_fields(state, task, leads=admitted.leads)
            # Only jobs may overtake, and only in their default order, which promises none among equal priorities.
            if task.queue.order.name == PRIORITY and state.is_active_job(task):
                placement.reorder(state, task, _FIRST_PLACE, task.seq)


def _end_lead(state: State, mark: str) -> None:
    # The applied hash covers the order of the changes, and a restored node has the members in another order.
    for member in sorted(state.leading_runs.get(mark, {}).values(), key=attrgetter("seq")):
        contents.set_fields(state, member, leads="")
