"""Collect a *history event* whenever a log entry ends an attempt or a task.

Events are collected only for queues that keep a history. The retention period is the queue's setting ``history_ms``. If
that is not set, the declaration of the queue's job function provides the period (see ``functions``). An app can thus
turn on the history without the ``admin`` permission that settings require.

History events are output of the state machine, not part of its state. So no operation reads them, and snapshots and the
applied hash do not include them. ``raftq_cluster.history`` stores them.
"""

from typing import Final

from raftq_cluster.core.events import CHANGED, EXPIRED, RELEASED, RETRIED
from raftq_cluster.core.outcomes import LogPage, TaskRow
from raftq_cluster.core.structs import Frozen
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.tables.task_logs import TaskLogs

MAX_JOURNAL_BYTES: Final = 4 * 2**20  # the most journal data that one history event carries
ENDED_ROLES: Final = ("done", "dead_letter")  # of the queues whose tasks already have a record
_ENDS_ATTEMPT_ONLY: Final = frozenset({EXPIRED, RELEASED, RETRIED})


class HistoryEvent(Frozen, frozen=True):
    """The end of an attempt or of a task.

    - ``kind`` is an event kind from ``core.events``, and ``by`` is the client that caused the event.
    - ``before`` and ``after`` are the task before and after the event. ``after`` is None if the task was deleted or did
      not change.
    - ``started`` is the log time of the last claim. It is 0 if the task has no lease, or if the claim is older than the
      snapshot from which this node started.
    - ``result``, ``log`` and ``status`` are what the modification reported (see ``ChangeOptions``).
    - ``journal`` is the beginning of the journal of a workflow that has ended. The event carries this copy because the
      same log entry may delete the journal.
    - ``token`` is as in ``core.events``.
    - ``action`` is set if the event ends nothing, but says what a token has done to a task that had failed or ended.
    """

    kind: int
    by: str
    retention_ms: int
    started: int
    before: TaskRow
    after: TaskRow | None
    result: bytes = b""
    journal: LogPage | None = None
    log: bytes = b""
    status: bytes = b""
    token: str = ""
    action: str = ""


class HistoryEvents:
    """The history events of the current entry, and the times at which the running tasks were claimed."""

    __slots__ = ("claimed_at", "events")

    def __init__(self) -> None:
        self.events: list[HistoryEvent] = []
        self.claimed_at: dict[str, int] = {}  # by task id

    def add(
        self, kind: int, task: Task, by: str, after: TaskRow | None, retention_ms: int, token: str
    ) -> None:
        """Record an event that takes a task from its holder or out of its queue. Call this before the task changes.

        Hot paths may skip this call if the queue keeps no history and ``claimed_at`` is empty. Checking only the queue
        is not enough: if its history was turned off while the task ran, this call must still remove the task from
        ``claimed_at``.
        """
        if kind == CHANGED:
            return
        queue = task.queue
        # Keep the claim time when a lease expires, because the worker may still finish the task afterwards.
        started = self.claimed_at.get(task.id, 0)
        if started and kind != EXPIRED:
            del self.claimed_at[task.id]
        # Skip tasks in a done or dead-letter queue: their history event was recorded when they were moved there.
        if retention_ms and queue.role not in ENDED_ROLES:
            self.events.append(
                HistoryEvent(kind, by, retention_ms, started, task.row(), after, token=token)
            )

    def attach_journal(self, logs: TaskLogs) -> None:
        """Attach a workflow's journal to the last event, if that event ends the workflow and not just one attempt."""
        event = self.events[-1]
        if logs.journal.end and event.kind not in _ENDS_ATTEMPT_ONLY:
            self.events[-1] = event._replace(journal=logs.page(logs.journal, 0, MAX_JOURNAL_BYTES))
