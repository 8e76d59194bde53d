"""Track the ``receive`` calls of a workflow that wait for a signal. No I/O."""

import asyncio
from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from typing import Any, Final

from raftq.wire.journal import entries as wire
from raftq.wire.journal.entries import JournalEntry
from raftq.workflows.loop import BodyLoop

_MAX_AWAITED: Final = 100  # the maximum number of awaited signals that an entry lists


class Receivers:
    """The waiting ``receive`` calls of one workflow, oldest first."""

    def __init__(self, loop: BodyLoop) -> None:
        # Maps the future of each waiting ``receive`` call to the signals that it accepts, as {name: value type}.
        self.waiting: dict[asyncio.Future[Any], Mapping[str, Any]] = {}
        self._loop = loop
        self._new: list[asyncio.Future[Any]] = []  # those that began since the last journal entry
        self._noted_waiting: list[list[str]] = []  # the awaited signal names, as last recorded

    def add(self, types: Mapping[str, Any]) -> asyncio.Future[Any]:
        """Return a future for the next signal named in ``types``. The caller must remove it from ``waiting``."""
        receiver = self._loop.create_future()
        self.waiting[receiver] = types
        self._new.append(receiver)
        return receiver

    def wake(self, names: Collection[str]) -> None:
        """Wake the calls that wait for one of these signals."""
        for receiver, types in self.waiting.items():
            if not (types.keys().isdisjoint(names) or receiver.done()):
                receiver.set_result(None)

    def names(self) -> Iterator[str]:
        """Yield the awaited names, once for each call."""
        return (name for types in self.waiting.values() for name in types)

    def awaited_types(self) -> dict[str, Any]:
        """Return the expected type of each awaited signal, by name.

        If several ``receive`` calls wait for one name, use the type of the oldest call, because that call gets the next
        signal.
        """
        types: dict[str, Any] = {}
        for wanted in self.waiting.values():
            for name, type_ in wanted.items():
                types.setdefault(name, type_)
        return types

    def preview(self, entry: JournalEntry) -> None:
        """Learn what an entry has recorded, before the replay begins."""
        if entry.waiting is not None:
            self._noted_waiting = entry.waiting

    def describe_in(self, entry: JournalEntry, *, is_replaying: bool) -> None:
        for receiver in self._new:
            entry.awaited += self.waiting.get(receiver, ())
        if not is_replaying:
            del entry.awaited[_MAX_AWAITED:]
            receiving = self._receiving()
            entry.waiting = None if receiving == self._noted_waiting else receiving

    def note_stored(self) -> None:
        self._noted_waiting = self._receiving()

    def begin_entry(self) -> None:
        self._new = []

    def _receiving(self) -> list[list[str]]:
        # Sort the names, because the timeline identifies a wait by them, and a replay may have another order.
        waits = (tuple(sorted(types)) for types in self.waiting.values())
        distinct = islice(dict.fromkeys(waits), wire.MAX_NOTED_RECEIVES)
        return [list(names[: wire.MAX_NOTED_NAMES]) for names in distinct]
