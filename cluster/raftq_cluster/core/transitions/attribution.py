"""Decide which access token an event names when a task is cancelled.

A cancellation often takes effect through a later request: the worker gives up the job, ends the workflow, or cancels
its children. So a task remembers its ``canceller`` until it ends. The state machine cannot tell a worker from a client
that uses the worker's name, so it never drops the sender of that later request, but names both (see ``events.VIA``).
"""

from raftq_cluster.core import operations as op
from raftq_cluster.core.events import VIA
from raftq_cluster.core.field_types import canceller_of
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.transitions import endings


def new_canceller(state: State, task: Task, operation: op.Modify) -> str:
    """Return the ``canceller`` of a task that a modification cancels."""
    is_carried_out = state.logs_of(task.id).cancel_end and operation.is_from(task.last_claimant())
    if is_carried_out or task.is_cancelled():
        return canceller_of(task.shared.optional)
    sender = op.header_of(operation).token_name
    parent = endings.parent_of(state, task)
    origin = canceller_of(parent.shared.optional).partition(VIA)[0] if parent else ""
    return _joined(origin or sender, sender)


def carried_out_by(task: Task, sender: str) -> str:
    """Return the token of the event in which ``sender`` carries out a task's cancellation."""
    canceller = canceller_of(task.shared.optional)
    return canceller if VIA in canceller else _joined(canceller, sender)


def _joined(origin: str, sender: str) -> str:
    return origin if sender in ("", origin) else origin + VIA + sender
