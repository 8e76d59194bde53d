"""What a worker knows about one task that it holds: its version, its expiry and its unwritten value."""

import logging
import math
from collections.abc import Callable
from typing import Final, Literal

import msgspec

from raftq.errors import RaftqError
from raftq.model.tasks import Task
from raftq.model.values import encode_json, encode_value
from raftq.worker.calls.handlers import UNCHANGED, Contents, Context, channel_of

RENEW_LATEST: Final = 1 / 2  # a renewal starts once this fraction of any lease has passed

# "lost": the worker no longer holds the task. "drain": the worker stops, and the time for finishing tasks is over.
EndReason = Literal["lost", "drain"]

_log = logging.getLogger("raftq.worker")


class Lease:
    """One claimed task. ``task`` is its newest version. ``end_reason`` says why its handler must stop early."""

    __slots__ = (
        "channel",
        "context",
        "end_reason",
        "expires_at",
        "follows_changes",
        "granted_s",
        "is_cancelled",
        "is_commit_repeatable",
        "is_in_fallback",
        "is_in_request",
        "is_pinned",
        "on_cancelled",
        "on_end",
        "task",
        "written",
        "written_at",
        "written_status",
    )

    def __init__(self, task: Task, now: float, wake_writer: Callable[[], object]) -> None:
        self.task = task
        self.context = Context(task, wake_writer)
        self.channel = channel_of(self.context)
        self.end_reason: EndReason | None = None
        # The lease of a cancelled task is still renewed, but the values that its handler sets are no longer written.
        self.is_cancelled = False

        # ``granted_s`` is the length of the lease at the claim or the last renewal. ``expires_at`` is a time on the
        # worker's monotonic clock.
        self.granted_s = remaining_s(task)
        self.expires_at = now + self.granted_s

        # The next three flags show which kind of request is in progress for the task. Each request changes the task's
        # version, so the event loop starts no other renewal or write while a flag is set. The exception is
        # ``UploadQueue.upload``, which renews the lease before it sends a large request.
        self.is_pinned = False  # a commit waits or is in progress
        self.is_in_request = False  # a renewal or a write is in progress
        self.is_in_fallback = False  # the fallback thread is renewing the lease
        self.is_commit_repeatable = False
        """Whether the fallback thread may renew the lease during a commit.

        Such a renewal changes the task's version, which can make the commit fail. Code that sets this flag must be
        prepared to send the commit again.
        """

        # These fields record the last write of the handler's data, so that nothing is sent twice. ``written`` holds the
        # value and the job header. Data that the node has permanently refused also counts as written.
        self.written = UNCHANGED
        self.written_status: object = None  # the last status that was written or refused
        self.written_at = -math.inf

        # The ``TaskRun`` that runs this task sets the next three fields.
        self.on_end: Callable[[], None] | None = None  # called by ``end``
        self.on_cancelled: Callable[[], None] | None = None  # called by ``check_cancelled``
        # Whether the handler continues if another client changes the task. If False, the lease then counts as lost.
        self.follows_changes = False

    def check_cancelled(self) -> None:
        """Call ``on_cancelled`` once if the task was cancelled after its claim.

        If that callback is not set, end the lease as lost instead.
        """
        if self.task.cancelled and not (self.is_cancelled or self.context.task.cancelled):
            self.is_cancelled = True
            if self.on_cancelled is None:
                self.end("lost")
            else:
                self.on_cancelled()

    def end(self, end_reason: EndReason) -> None:
        """Tell the handler to stop early. Only the first call has an effect."""
        if self.end_reason is None:
            self.end_reason = end_reason
            self.channel.stop()
            if self.on_end is not None:
                self.on_end()

    def is_idle(self) -> bool:
        """Return whether a renewal or a write may start now."""
        return not (self.is_pinned or self.is_in_request or self.is_in_fallback or self.end_reason)

    def due_at(self, fraction: float) -> float:
        """Return the time at which ``fraction`` of the lease has passed."""
        return self.expires_at - self.granted_s * (1 - fraction)

    def newest_task(self) -> Task:
        """Return the task with the latest value or job header that its handler has set.

        If that value or header cannot be encoded, log a warning, and return the task as it is stored.
        """
        contents = self.unwritten()
        if contents is UNCHANGED:
            return self.task
        try:
            if contents.job_header is not None:
                header = encode_json(contents.job_header)
                return msgspec.structs.replace(self.task, job_header_json=header)
            text, data = encode_value(contents.value)
        except RaftqError as error:
            _log.warning("the new value of task %s was refused: %s", self.task.id, error)
            self.written = contents
            return self.task
        return msgspec.structs.replace(self.task, value_json=text, value_bytes=data)

    def unwritten(self) -> Contents:
        """Return the value or job header that the handler has set, or ``UNCHANGED`` if nothing is left to write."""
        contents = self.channel.latest_contents
        return UNCHANGED if contents is self.written or self.is_cancelled else contents

    def has_unwritten(self) -> bool:
        """Return whether the handler has set a value or a status that still has to be written."""
        has_status = self.channel.latest_status is not self.written_status and not self.is_cancelled
        return has_status or self.unwritten() is not UNCHANGED


def remaining_s(task: Task) -> float:
    """Return how many seconds of its lease a task had left when the node last modified it."""
    return max(0.001, (task.at - task.modified) / 1_000)
