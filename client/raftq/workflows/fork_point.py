"""Find the *fork point*: the moment in a fork's replay when it stops repeating the original workflow. Pure.

A fork is a new workflow that reuses the beginning of another workflow's journal (:mod:`raftq.wire.journal.forks`). It
passes the fork point, possibly in the middle of a journal entry, as soon as its body has done both of these:

- It has asked for all reused commands, such as steps and timers.
- It has answered all updates whose answers the fork keeps.

A later journal entry has the event ``Forked``. That entry records the ``flow.patched`` calls that the body makes
between the fork point and the event.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final, Generic

from raftq.wire.journal.entries import Forked, JournalEntry, Row
from raftq.wire.journal.forks import answered_in
from raftq.workflows.calls.matching import C, is_optional

# ``ForkPoint`` identifies a command by ``(kind, name)``, and a workflow's answer to an update by ``(_ANSWER, number)``.
_ANSWER: Final = "answer"


class ForkPoint(Generic[C]):
    """Detects when the replay of a forked workflow reaches the fork point.

    At the fork point, the replay has repeated everything that the fork reuses from the original workflow.

    The constructor takes three callbacks:

    - ``on_pass(entry)`` is called at the fork point, with the current journal entry.
    - ``pending()`` returns the commands that the workflow has asked for, but that are not in the journal yet.
    - ``is_answered(number)`` returns whether the workflow has answered the update with that number.
    """

    def __init__(
        self,
        on_pass: Callable[[JournalEntry], None],
        pending: Callable[[], Iterable[C]],
        is_answered: Callable[[str], bool],
    ) -> None:
        self.is_passed = False
        """True from when the replay passes the fork point until the workflow gets the journal's ``Forked`` event."""
        self.asked: list[C] = []
        """The commands that were pending (not yet in the journal) at the fork point. ``look_in`` clears the list."""
        self._on_pass = on_pass
        self._pending = pending
        self._is_answered = is_answered
        # The journal entry that contains the next fork point, and all later entries. This is empty unless the replay is
        # watching for a fork point.
        self._entries: Sequence[JournalEntry] = ()
        # The commands and answers that are still to come before the fork point. They are counted by kind and name,
        # because those stay the same in all code that can replay the journal.
        self._missing = Counter[tuple[str, str]]()
        self._recorded_patches: list[str] | None = None

    def look_in(self, entries: Sequence[JournalEntry], index: int) -> None:
        """Start to watch for the fork point if it is in ``entries[index]``. Call this before each entry's replay."""
        self.asked = []
        if entries[index].fork:
            self._expect(entries[index:])

    def _expect(self, entries: Sequence[JournalEntry]) -> None:
        self._entries = entries
        # A fork of a fork has several fork points. If ``is_passed`` is set, the replay has passed the previous fork
        # point, but has not reached its ``Forked`` event. Do nothing yet in that case, because ``leave`` calls this
        # method again at that event.
        if entries and not self.is_passed:
            rows = [row for row in entries[0].commands if not is_optional(row)]
            self._missing = Counter((row.kind, row.name) for row in rows)
            answers = [
                number for number in answered_in(entries[0]) if not self._is_answered(number)
            ]
            self._missing.update((_ANSWER, number) for number in answers)
            self.note(*[command.row for command in self._pending() if not is_optional(command.row)])

    def note(self, *rows: Row) -> None:
        """Note that the workflow has just asked for these commands.

        If the replay was waiting only for these commands, it has now reached the fork point.
        """
        self._count((row.kind, row.name) for row in rows)

    def note_answer(self, number: str) -> None:
        """Note that the workflow has answered the update with this number.

        If the replay was waiting only for this answer, it has now reached the fork point.
        """
        self._count([(_ANSWER, number)])

    def _count(self, keys: Iterable[tuple[str, str]]) -> None:
        if self._entries and not self.is_passed:
            self._missing -= Counter(keys)
            if not self._missing:
                self.reach()

    def reach(self) -> None:
        """Mark the fork point as reached, and call ``on_pass``. The fork has now replayed all that it reuses.

        It is safe to call this after every replayed journal entry. The call does nothing if the entry has no fork
        point, or if its fork point was already reached.
        """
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
        """Return the result of ``flow.patched(name)`` just after the fork point.

        On the fork's first run, the result is always True, and the journal records the name. In later replays, the
        result is True only for the recorded names.
        """
        return self._recorded_patches is None or name in self._recorded_patches

    def leave(self) -> None:
        """Handle the event ``Forked``, and watch for the next fork point, if there is one."""
        self.is_passed = False
        self._expect(self._entries)
