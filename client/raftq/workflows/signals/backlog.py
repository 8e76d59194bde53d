"""Decide which signals a workflow still accepts. This module does no I/O.

When too many signals are unread, further signals are refused. Their senders then get an error, and the workflow does
not fail from a full journal.
"""

from collections import Counter
from collections.abc import Iterable
from itertools import chain
from typing import Final

import msgspec

from raftq.wire.journal import entries as wire
from raftq.wire.workflows import ANY_SIGNAL, MAX_NAME_CHARS

# The limit on the total size of unread, dropped and duplicate signals in a journal. Dropped and duplicate signals are
# included because they fill the journal unnoticed. The workflow function never sees them, so it cannot know that it
# should call ``restart`` to get an empty journal.
MAX_UNCONSUMED_BYTES: Final = 8 * 2**20
# The next two limits are for unread signals. A restart copies all unread signals to the new journal in one request, so
# both limits must stay well below the maximum request size.
#
# Signals with a given name are refused if two conditions hold: the unread signals with that name have reached this
# size, and all unread signals together have reached ``MAX_UNREAD_BYTES``.
MAX_BYTES_PER_NAME: Final = wire.MAX_UNREAD_BYTES // 4
# Once the unread signals reach this total size, a new signal is accepted only if the workflow function has tried to
# receive a signal with that name.
MAX_BYTES_OF_ANY_NAMES: Final = 2 * wire.MAX_UNREAD_BYTES


def _size_of(signal: wire.Signal) -> int:
    return wire.SIGNAL_BYTES + len(msgspec.json.encode(signal))


class SignalBacklog:
    """Counts the signals in one journal that the workflow function has not consumed."""

    def __init__(self) -> None:
        self._bytes_by_name = Counter[str]()  # the size of the unread signals of each name
        self._unread_bytes = self._discarded_bytes = 0
        # The signal names that the workflow has tried to receive, as an ordered set. The most recent name comes last.
        self._asked: dict[str, None] = {}

    def add(self, signal: wire.Signal, count: int = 1) -> None:
        """Add a signal's size to the unread totals. With a ``count`` of -1, subtract it."""
        size_bytes = count * _size_of(signal)
        self._bytes_by_name[signal.name] += size_bytes
        self._unread_bytes += size_bytes

    def discard(self, signal: wire.Signal | None) -> None:
        """Count the journal space of a dropped signal. None stands for a duplicate, whose value is not stored."""
        self._discarded_bytes += wire.SIGNAL_BYTES if signal is None else _size_of(signal)

    def note_receive(self, names: Iterable[str]) -> None:
        for name in names:
            self._asked[name] = self._asked.pop(name, None)

    def asked(self) -> list[str]:
        """Return the signal names of the workflow's most recent ``receive`` calls. The newest name comes last.

        Names from before a restart are included.
        """
        return [name for name in self._asked if len(name) <= MAX_NAME_CHARS][-wire.MAX_LISTED :]

    def flooded(self) -> list[str]:
        """Return the signal names to refuse. A name is refused if its unread signals take too many bytes."""
        if self._unread_bytes < wire.MAX_UNREAD_BYTES:
            return []
        return [
            name
            for name, size_bytes in self._bytes_by_name.items()
            if size_bytes >= MAX_BYTES_PER_NAME
        ]

    def accepted(self, awaited: Iterable[str]) -> tuple[str, ...] | None:
        """Return which signal names the node should accept, as for ``Append.only_signals``. None means all.

        With a large backlog, only names that the workflow wants are accepted. These are the names in ``awaited``, and
        the names of earlier ``receive`` calls. The earlier names count because the workflow may be polling for them.
        """
        if self._unread_bytes + self._discarded_bytes >= MAX_UNCONSUMED_BYTES:
            return ()
        flooded = self.flooded()
        if self._unread_bytes < MAX_BYTES_OF_ANY_NAMES:
            return (ANY_SIGNAL, *flooded) if flooded else None
        names = dict.fromkeys(chain(awaited, reversed(self.asked())))
        wanted = [
            name
            for name in names
            if name not in (ANY_SIGNAL, *flooded) and len(name) <= MAX_NAME_CHARS
        ]
        return tuple(wanted[: wire.MAX_LISTED])
