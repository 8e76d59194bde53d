"""Keep the results of steps that the body cannot get until their functions have a return type hint. No I/O.

Such a step has done its work, so its result must be stored, or each try of the workflow would repeat it. But as an
event, the result would count as given to the body. So an entry stores it as metadata, and the step stays open. Code
with a hint then gets the result as if the step had just ended.
"""

from collections.abc import Callable

from raftq.jobs.serialization.codec import Memo
from raftq.wire.journal.entries import Done, JournalEntry
from raftq.workflows.commands import Commands
from raftq.workflows.compatibility import CodeChanged


class Withheld:
    """The withheld results of one workflow."""

    def __init__(self, commands: Commands, memo: Callable[[str], Memo]) -> None:
        self.unstored: list[Done] = []
        self._stored: list[Done] = []
        self._commands = commands
        self._memo = memo

    def take(self, done: Done) -> bool:
        """Keep the result of an open command if the body cannot get it. Return whether it is kept."""
        command = self._commands.open[done.number]
        if command.kind != "step" or not done.meta or "needs_hint" not in done.meta:
            return False
        command.known_result = None
        try:
            command.result_in(done, self._memo)
        except CodeChanged:
            self.unstored.append(done)
            return True
        return False

    def note_stored(self, entry: JournalEntry) -> None:
        if entry.withheld:
            self._stored += entry.withheld
            self.unstored = []

    def waiting(self) -> list[Done]:
        """Return the stored results that the body has not got yet."""
        self._stored = [done for done in self._stored if done.number in self._commands.open]
        return self._stored

    def check(self) -> None:
        """Raise CodeChanged if the body cannot get one of the waiting results."""
        for done in self.waiting():
            step = self._commands.open[done.number]
            step.result_in(done, self._memo)
            step.check_can_skip(done)
