"""Undo the steps and children of a workflow that have succeeded. No I/O: each undo is a command."""

from typing import Any

from raftq.workflows.commands import Command, Commands
from raftq.workflows.failures import Failures


class Compensation:
    """The work of one workflow that can still be undone."""

    def __init__(self, commands: Commands, failures: Failures) -> None:
        self.undos: dict[Command, Any] = {}  # maps each step that can be undone to its result
        self._commands = commands
        self._failures = failures

    async def run(self, *, only_dropped: bool = False) -> None:
        """Undo the steps that have succeeded, newest first.

        With ``only_dropped``, undo a step only if the workflow function cancelled it and it succeeded anyway.
        """
        commands = self._commands
        await commands.loop.until(
            lambda: not any(command.undo for command in commands.unfinished())
        )
        for command, result in reversed(list(self.undos.items())):
            if only_dropped and not command.cancelled():
                continue
            undoing = command.undoing
            if undoing is None or self._failures.is_final(undoing):
                assert command.undo is not None
                key = undoing.key if undoing else ""
                undoing = command.undo(result)
                command.undoing = undoing
                undoing.key = key
                undoing.decode = None  # nothing reads the result
                undoing.row.undoes = command.first_number
            await undoing
            self.undos.pop(command, None)
