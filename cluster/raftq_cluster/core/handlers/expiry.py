"""Expire tasks that no worker has claimed within their ``expires_ms``.

When a task that was never claimed becomes ready, its queue adds the task's deadline to ``State.expiring``. The queue
removes the deadline when the task stops being ready, so each deadline there belongs to a ready task.
"""

from typing import Final

from raftq_cluster.core import operations as op
from raftq_cluster.core.events import Event
from raftq_cluster.core.field_types import RareFields
from raftq_cluster.core.handlers import modification
from raftq_cluster.core.patterns import FINISHED, companion_queue
from raftq_cluster.core.state import State

EXPIRED_TASKS_MAX: Final = 600  # tasks that one entry expires at most (a few milliseconds of work)
REASON: Final = "no worker has begun it in time"


def expire_tasks(state: State) -> None:
    """Delete the tasks whose deadline has passed, or keep them for their ``keep_ms``.

    A kept task moves to ``QUEUE/done/gc=0`` with that delay. There, ``queue_gc`` deletes it once it is ready.
    """
    for id_ in state.expiring.take_due(state.now_ms, EXPIRED_TASKS_MAX):
        task = state.tasks[id_]
        keep_ms = RareFields(*task.traits.rare).keep_ms
        if keep_ms:
            finished_queue = companion_queue(task.queue.name, FINISHED)
            change = op.Change(id_, task.version, finished_queue, op.DELAY, keep_ms)
            modification.commit_change(state, change, claimant="")
        else:
            state.delete(task, "")
        # Both ways have appended one event. Give it the reason, and name no client.
        state.events[-1] = Event(*state.events[-1])._replace(by="", error=REASON)
