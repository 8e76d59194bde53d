"""Prune the jobs, workflows and messages that finish in a full store: drop their arguments, journals and inboxes.

A finished workflow is kept for a day by default. With all its data, finishing it would free nothing, and a full store
could not drain. So it keeps only what ``keep`` promises, its key and its result, along with its headers and its stream.
The job history records it before it is pruned. A pruned task cannot be requeued or forked.
"""

from collections.abc import Iterable
from typing import Final

from raftq.wire.names import is_topic
from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers.guards import ceilings
from raftq_cluster.core.handlers.jobs.completions import is_completion
from raftq_cluster.core.log_records import INBOX, JOURNAL
from raftq_cluster.core.rules import FULL_STORE_DRAINS
from raftq_cluster.core.state import State
from raftq_cluster.core.transitions import contents, owned_logs

_NO_VALUE: Final = {op.JSON: b"null", op.BYTES: b""}


def jobs_to_prune(state: State, operation: op.Modify) -> list[str]:
    """Return the ids of the jobs that a modification completes successfully while their storage is full."""
    header = op.header_of(operation)
    if state.rules < FULL_STORE_DRAINS.log_format or header.ceilings is None:
        return []
    completed = [
        change.id for change in operation.changes if is_completion(change) and not change.err
    ]
    jobs = [
        task
        for task in map(state.tasks.get, completed)
        if task
        and (state.is_active_job(task) or is_topic(task.queue.name))
        and not task.is_cancelled()
    ]
    queues = {task.queue.name for task in jobs}
    full = {name for name in queues if ceilings.is_full(state, header, name)}
    return [task.id for task in jobs if task.queue.name in full]


def prune(state: State, ids: Iterable[str]) -> None:
    """Prune those of the completed tasks that are kept."""
    for task in filter(None, map(state.tasks.get, ids)):
        contents.set_value(state, task, _NO_VALUE[task.shared.encoding])
        contents.set_fields(state, task, pruned=True)
        for name in (JOURNAL, INBOX):
            owned_logs.trim_log(state, task, name, state.logs_of(task.id).log(name).end)
