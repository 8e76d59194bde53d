"""Decide which signals a workflow still accepts, so that a limit refuses their sender instead of failing it. Pure."""

from collections import Counter
from collections.abc import Iterable
from itertools import chain, islice
from typing import Final

import msgspec

from raftq.wire.journal import entries as wire
from raftq.wire.workflows import MAX_NAME_CHARS

# A body does not see dropped and duplicate signals, so it cannot restart because of them.
MAX_UNCONSUMED_BYTES: Final = wire.MAX_JOURNAL_BYTES // 2


def _size_of(signal: wire.Signal) -> int:
    return wire.SIGNAL_BYTES + len(msgspec.json.encode(signal))


class SignalBacklog:
    """Counts the signals in one journal that the body has not consumed."""

    def __init__(self) -> None:
        self._unread = Counter[str]()  # by name
        self._unread_bytes = self._discarded_bytes = 0
        self._asked: dict[str, None] = {}

    def add(self, signal: wire.Signal, count: int = 1) -> None:
        """Count an unread signal; with a ``count`` of -1, undo that."""
        self._unread[signal.name] += count
        self._unread_bytes += count * _size_of(signal)

    def discard(self, signal: wire.Signal | None) -> None:
        """Count a dropped signal, or a duplicate if it is None."""
        self._discarded_bytes += wire.SIGNAL_BYTES if signal is None else _size_of(signal)

    def note_receive(self, names: Iterable[str]) -> None:
        self._asked |= dict.fromkeys(names)

    def accepted(self, awaited: Iterable[str]) -> tuple[str, ...] | None:
        """Return the names for ``Append.only_signals``. Earlier receives count too, because a body may poll."""
        if self._unread_bytes + self._discarded_bytes >= MAX_UNCONSUMED_BYTES:
            return ()
        if self._unread_bytes < wire.MAX_UNREAD_BYTES:
            return None
        names = dict.fromkeys(chain(awaited, islice(reversed(self._asked), wire.MAX_LISTED)))
        wanted = [it for it in names if not self._unread[it] and len(it) <= MAX_NAME_CHARS]
        return tuple(wanted[: wire.MAX_LISTED])
