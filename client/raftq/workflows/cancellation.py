"""Track the cancellation of a workflow, whether by a client, by its timeout or by a full journal. No I/O.

A cancellation is *held* back from the body until all running work has ended, and the body has received the results.
Otherwise a payment could succeed while the body believes that there is nothing to refund. Even if the body has returned
by then, the workflow ends as cancelled, because the cancellation was already confirmed to the client.
"""

import asyncio
from typing import Any

from raftq.wire.journal import entries as wire
from raftq.wire.journal.entries import Row
from raftq.worker.exceptions import Reject
from raftq.workflows.commands import CHILD_KINDS, Command, Commands


class Cancellation:
    """Whether and why a workflow is to be cancelled. The machine delivers the cancellation to the body."""

    def __init__(self, commands: Commands) -> None:
        self.is_requested = self.is_delivered = self.has_timed_out = False
        self.reason = ""
        self.overflow: Reject | None = None  # set when the journal has reached its size limit
        self.deadline: Command | None = None  # the timer of the workflow's timeout
        self.timeout_ms = 0  # 0 if the workflow has no timeout
        self.stopped: list[Command] = []  # futures to cancel when the body is cancelled
        self.commands_before = 0  # how many commands the journal had at the request
        self._commands = commands

    def is_held(self) -> bool:
        """Return whether a requested cancellation has yet to be delivered to the workflow function.

        The delivery waits until running work has ended.
        """
        return self.is_requested and not self.is_delivered

    def request(self) -> None:
        if not self.is_requested:
            self.is_requested = True
            self.commands_before = self._commands.count
            for command in self._commands.open.values():
                command.must_stop |= command.kind in CHILD_KINDS and not command.row.undoes

    def on_cancel(self, cancel: wire.Cancel) -> None:
        self.reason = self.reason or cancel.reason
        for command in self._commands.open.values():
            if command.kind == "step" and 0 < cancel.at < command.at:
                # This step's retry must not start, because the cancellation was sent before the retry was due. So keep
                # the retry time, ``command.at``, in the future. A step whose retry time has come would count as
                # running, and delay the cancellation.
                command.at = max(command.at, self._commands.loop.now_ms + 1)
        self.request()

    def start_deadline(self) -> None:
        """Start the timer of the workflow's timeout, if it has one."""
        if self.timeout_ms:
            at_ms = self._commands.loop.now_ms + self.timeout_ms
            self.deadline = Command(self._commands, Row("timer", "timeout", at_ms))
            self.deadline.add_done_callback(self._on_deadline)

    def timeout_at(self) -> int:
        """Return the time of the workflow's timeout in ms, or 0. It stays the same when the timer is cancelled."""
        return 0 if self.deadline is None else self.deadline.row.arguments

    def _on_deadline(self, deadline: asyncio.Future[Any]) -> None:
        if not (deadline.cancelled() or self.is_requested):
            self.has_timed_out = True
            self.request()
