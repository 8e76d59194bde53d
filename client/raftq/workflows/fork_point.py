"""Find the *fork point*: the moment in a fork's replay when the body stops repeating the original's decisions. Pure.

The body passes the fork point when it has asked for the last command that the fork reuses, and has given the last
answer to an update that the fork keeps. That may be in the middle of an entry. The patches from there up to the event
``Forked`` are recorded in that event's entry. :mod:`raftq.wire.journal.forks` builds the fork's journal.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final, Generic

from raftq.wire.journal.entries import Forked, JournalEntry, Row
from raftq.wire.journal.forks import answered_in
from raftq.workflows.matching import C, is_optional

_ANSWER: Final = "answer"  # the kind under which answers to updates are counted, like commands


class ForkPoint(Generic[C]):
    """Tracks the fork point during a replay, and calls ``on_pass`` with its entry when the body passes it.

    ``pending`` returns the commands not yet recorded. ``is_answered`` takes the number of an update.
    """

    def __init__(
        self,
        on_pass: Callable[[JournalEntry], None],
        pending: Callable[[], Iterable[C]],
        is_answered: Callable[[str], bool],
    ) -> None:
        self.is_passed = False
        """Whether the body is between the fork point and ``Forked``."""
        self.asked: list[C] = []
        """The commands that were pending at the fork point, if that is in the current entry."""
        self._on_pass = on_pass
        self._pending = pending
        self._is_answered = is_answered
        # The rest of the journal while the fork point is ahead, and otherwise empty.
        self._entries: Sequence[JournalEntry] = ()
        # The commands and answers that are still to come before the fork point. They are counted by kind and name,
        # which no compatible code change alters.
        self._missing = Counter[tuple[str, str]]()
        self._recorded_patches: list[str] | None = None

    def look_in(self, entries: Sequence[JournalEntry], index: int) -> None:
        """Start to watch for the fork point if it is in ``entries[index]``. Call this before each entry's replay."""
        self.asked = []
        if entries[index].fork:
            self._expect(entries[index:])

    def _expect(self, entries: Sequence[JournalEntry]) -> None:
        self._entries = entries
        # If an earlier fork point still awaits its ``Forked``, ``leave`` calls this method again then.
        if entries and not self.is_passed:
            rows = [row for row in entries[0].commands if not is_optional(row)]
            self._missing = Counter((row.kind, row.name) for row in rows)
            answers = [
                number for number in answered_in(entries[0]) if not self._is_answered(number)
            ]
            self._missing.update((_ANSWER, number) for number in answers)
            self.note(*[command.row for command in self._pending() if not is_optional(command.row)])

    def note(self, *rows: Row) -> None:
        """Count commands that the body has asked for."""
        self._count((row.kind, row.name) for row in rows)

    def note_answer(self, number: str) -> None:
        """Count the answer to an update."""
        self._count([(_ANSWER, number)])

    def _count(self, keys: Iterable[tuple[str, str]]) -> None:
        if self._entries and not self.is_passed:
            self._missing -= Counter(keys)
            if not self._missing:
                self.reach()

    def reach(self) -> None:
        """Pass the fork point, if one is expected. At the latest, that happens at the end of its entry."""
        if entries := self._entries:
            forked = (
                entry for entry in entries[1:] if any(isinstance(e, Forked) for e in entry.events)
            )
            self._recorded_patches = next((entry.patches for entry in forked), None)
            self._entries = ()
            self.is_passed = True
            self.asked = list(self._pending())
            self._on_pass(entries[0])

    def patched(self, name: str) -> bool:
        """Return whether the code of the fork's first worker has this patch."""
        return self._recorded_patches is None or name in self._recorded_patches

    def leave(self) -> None:
        """Handle the event ``Forked``, and watch for the next fork point, if there is one."""
        self.is_passed = False
        self._expect(self._entries)
