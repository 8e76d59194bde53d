"""Track the signals that this worker cannot decode, so that another release of the app can read them. Does no I/O.

If a signal's value matched the type in the sender's code, but does not match the type in this worker's code, the sender
probably runs another release. So the ``receive`` call *postpones* the signal: the signal stays unread, and the call
waits as if no signal had arrived. A postponed signal must not block the workflow, so the signal is dropped when the
call times out, is cancelled or gets another signal.

To reach a worker that runs another release, the workflow must be claimed again. So the workflow wakes up at the times
that :meth:`PostponedSignals.reread_at` returns. Each claim begins with a ``Reread`` event, which retries the decoding.
No timer is recorded for this wait, so the numbering of the workflow's steps is not affected.

In a replay, newer code could decode the signal earlier than the original run did, and then take another path. To
prevent that, each journal entry lists the signals that its worker could not decode. A replay keeps a signal postponed
up to the last entry that lists it.
"""

from collections.abc import Mapping
from typing import Final

MAX_WAIT_MS: Final = 24 * 3_600_000
# The most postponed signals that one journal entry lists. This keeps the entry small.
MAX_POSTPONED: Final = 100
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
        """The unreadable signals that the next journal entry will list, as {signal number: decoding error}."""
        self._reasons: dict[str, str] = {}  # why each signal could not be read, by its number
        # By signal number: the index of the last journal entry that lists the signal as unreadable.
        self._last_entries: dict[str, int] = {}

    def note_stored(self, reasons: Mapping[str, str], entry_index: int) -> None:
        for number, reason in reasons.items():
            self._reasons[number] = reason
            self._last_entries[number] = entry_index

    def note_unreadable(self, number: str, reason: str) -> None:
        """Record for the next journal entry that a signal cannot be decoded. At most ``MAX_POSTPONED`` are recorded."""
        if len(self.unstored) < MAX_POSTPONED:
            self.unstored[number] = self._reasons[number] = reason

    def is_unreadable(self, number: str, entry_index: int) -> bool:
        """Return whether a signal is listed as unreadable in the journal entry at ``entry_index`` or a later one."""
        return number in self.unstored or entry_index <= self._last_entries.get(number, -1)

    def reason_of(self, number: str) -> str:
        return self._reasons[number]

    def new_reasons(self) -> dict[str, str]:
        """Return {signal number: decoding error} for the postponed signals that no journal entry lists yet."""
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
