"""Record the outcome of validating a journal's values, so that each replay gets the same values. No I/O.

Some values in a journal must be validated before the workflow can use them: JSON as a producer has sent it, and results
that were written with an older version of the application's classes. A validator may return something different each
time. So the validated value is stored in ``JournalEntry.decoded``, before any work that may depend on it begins. If a
later release changes the classes, the value is validated and stored again.

:mod:`raftq.jobs.serialization.codec` encodes and decodes the stored values.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import Raw

from raftq.errors import InvalidRequest, TooLarge
from raftq.jobs.serialization.arguments import Result
from raftq.jobs.serialization.codec import InvalidValue
from raftq.jobs.serialization.hints import hint_of
from raftq.wire.journal.entries import Done, Event
from raftq.workflows.calls.values import to_raw

# Validated values are added to a journal entry only up to this total size, which includes the entry's events. A single
# value that is larger gets an entry of its own.
MAX_ENTRY_BYTES: Final = 600 * 1024
# Validation adds defaults and metadata to a value, so a validated value may exceed ``max_value_bytes`` by this much.
_MARGIN_BYTES: Final = 256 * 1024

# Maps ``(owner, path)`` to a validated value as JSON. ``owner`` names the journal event that contains the value, and
# ``path`` locates the value within that event.
_Items = dict[tuple[str, str], Raw]


class _ItemTooLarge(InvalidValue):
    """Validation has enlarged a value, for example by adding defaults, so that it no longer fits into the journal."""


class Decoded:
    """The validated values of one workflow: those already stored in its journal, and those still to be stored."""

    def __init__(self) -> None:
        self.unstored: _Items = {}
        self._stored: _Items = {}

    def get(self, key: tuple[str, str]) -> Any:
        """Return a copy of the validated value with this key, or None if none is recorded."""
        text = self.unstored.get(key) or self._stored.get(key)
        return None if text is None else msgspec.json.decode(text)

    def note_stored(self, items: Mapping[str, Mapping[str, Raw]]) -> None:
        for owner, by_path in items.items():
            for path, text in by_path.items():
                self._stored[owner, path] = text
                self.unstored.pop((owner, path), None)

    def for_entry(self, events: Sequence[Event]) -> dict[str, dict[str, Raw]]:
        """Return the validated values that are not stored yet, as many as fit into a journal entry with ``events``."""
        items: dict[str, dict[str, Raw]] = {}
        for owner, path in self._fitting(events):
            items.setdefault(owner, {})[path] = self.unstored[owner, path]
        return items

    def fit(self, events: Sequence[Event]) -> bool:
        """Return whether a journal entry with ``events`` has room for all validated values not yet stored."""
        return not self.unstored or len(list(self._fitting(events))) == len(self.unstored)

    def _fitting(self, events: Sequence[Event]) -> Iterator[tuple[str, str]]:
        """Yield the keys of the unstored validated values that fit into a journal entry with ``events``.

        The newest values come first, so that they are stored in the same entry as their event. Otherwise a replay after
        a crash would have to validate the event again, which could fail.
        """
        room_bytes = MAX_ENTRY_BYTES - len(msgspec.json.encode(events)) if self.unstored else 0
        for count, (key, text) in enumerate(reversed(self.unstored.items())):
            room_bytes -= len(msgspec.json.encode(key)) + len(text)
            if room_bytes < 0 and (events or count):
                return
            yield key


class OwnMemo(NamedTuple):
    """Reads and records the validated values of one journal event, which ``owner`` names.

    It implements the codec's ``Memo`` protocol.
    """

    decoded: Decoded
    owner: str
    max_value_bytes: int
    prefix: str = ""

    def get(self, path: str) -> Any:
        return self.decoded.get((self.owner, self.prefix + path))

    def within(self, prefix: str) -> "OwnMemo":
        return self._replace(prefix=self.prefix + prefix)

    def put(self, path: str, item: Any) -> None:
        """Record a validated value.

        If it is too large to store, raise ``InvalidValue``. Skipping it would be unsafe, because replays must get the
        same value.
        """
        path = self.prefix + path
        try:
            text = to_raw(item, sys.maxsize)
            size_bytes = len(to_raw(path, sys.maxsize)) + len(text)
        except InvalidRequest:
            # The value cannot be stored as JSON, for example because a field defaults to infinity. Skip it, so that
            # each replay validates it again.
            return
        if size_bytes > self.max_value_bytes + _MARGIN_BYTES:
            raise _ItemTooLarge(
                f"{path[:100]} has {size_bytes} bytes once it is validated;"
                f" the limit max_value_bytes is {self.max_value_bytes}"
            )
        self.decoded.unstored[self.owner, path] = text


def check_validated_size(codec: Result, done: Done, max_value_bytes: int) -> None:
    """Raise ``TooLarge`` if a result still needs validation, and the validated value is too large for the journal."""
    if (done.meta or {}).get("validated") or hint_of(codec.result_type).is_plain:
        return
    memo = OwnMemo(Decoded(), "", max_value_bytes)
    try:
        codec.decode_result(msgspec.json.decode(done.result), done.meta, memo)
    except _ItemTooLarge as error:
        raise TooLarge(str(error)) from None
    except TypeError:  # ignore a type mismatch here; ``WorkflowMachine`` reports it later
        return
