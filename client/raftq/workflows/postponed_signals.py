"""Track the signals that wait for compatible code. Pure.

A value that matched its sender's type, but does not match the receiver's, probably comes from another release. So the
``receive`` *postpones* it: the signal stays unread, and the ``receive`` waits as if none had arrived. A postponed
signal must not block the workflow, so it is dropped when the ``receive`` times out, is cancelled or gets another
signal.

Only a new claim can bring other code. So each claim begins with the event ``Reread``, and the workflow is suspended
only until :meth:`PostponedSignals.reread_at`. This takes no command, so the numbers of steps do not depend on it.

Newer code could read the signal earlier in a replay, and might then take another path. So each entry names the signals
that its worker could not read, and replay postpones them up to the last such entry, without decoding them.
"""

from collections.abc import Mapping
from typing import Final

MAX_WAIT_MS: Final = 24 * 3_600_000
MAX_POSTPONED: Final = 100  # the most postponed signals in one entry, to bound its size
_MIN_PAUSE_MS: Final = 60_000
_MAX_PAUSE_MS: Final = 3_600_000


class PostponedSignals:
    """The signals of one workflow that stay unread until a worker's code can decode them.

    A ``number`` identifies a signal, such as "3 approved" for the third signal named "approved".
    """

    def __init__(self) -> None:
        self.since_ms: dict[str, int] = {}
        """When each signal was first postponed, by its name. At most one signal per name is postponed."""
        self.unstored: dict[str, str] = {}
        """The unreadable signals that the next journal entry will list: the reason for each, by its number."""
        self._reasons: dict[str, str] = {}  # why each signal could not be read, by its number
        # By signal number: the index of the last journal entry that lists the signal as unreadable.
        self._last_entries: dict[str, int] = {}

    def note_stored(self, reasons: Mapping[str, str], entry_index: int) -> None:
        for number, reason in reasons.items():
            self._reasons[number] = reason
            self._last_entries[number] = entry_index

    def note_unreadable(self, number: str, reason: str) -> None:
        """Have the next entry say that this code cannot read a signal, unless that entry is full."""
        if len(self.unstored) < MAX_POSTPONED:
            self.unstored[number] = self._reasons[number] = reason

    def is_unreadable(self, number: str, entry_index: int) -> bool:
        """Return whether a signal is listed as unreadable in the journal entry at ``entry_index`` or a later one."""
        return number in self.unstored or entry_index <= self._last_entries.get(number, -1)

    def reason_of(self, number: str) -> str:
        return self._reasons[number]

    def new_reasons(self) -> dict[str, str]:
        """Return why each newly postponed signal is unreadable, by its number. No stored entry names these yet."""
        return {k: v for k, v in self.unstored.items() if k not in self._last_entries}

    def has_expired(self, name: str, now_ms: int) -> bool:
        return now_ms - self.since_ms.get(name, now_ms) >= MAX_WAIT_MS

    def reread_at(self, now_ms: int) -> list[int]:
        """Return when a worker should next try each signal. The pauses double from a minute to an hour."""
        times = []
        for since_ms in self.since_ms.values():
            pause_ms = min(max(now_ms - since_ms, _MIN_PAUSE_MS), _MAX_PAUSE_MS)
            times.append(min(now_ms + pause_ms, since_ms + MAX_WAIT_MS))
        return times
