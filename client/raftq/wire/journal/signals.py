"""Decide from a journal whether each signal is consumed, unread or dropped. Pure.

Timelines, the job history and senders that wait all use this rule. The body reads the signals of one name in order, so
an entry's notes can name one by its number: "2 paid" is the second with that name.
"""

from collections import Counter
from collections.abc import Iterable
from itertools import zip_longest
from typing import Any, Final, Literal, TypeAlias

from msgspec import Raw, Struct

from raftq.wire.journal.entries import Entry, Seen, Signal
from raftq.wire.task_logs import LogRecord

SignalState: TypeAlias = Literal["consumed", "unread", "dropped"]

_ENDED: Final = "the workflow has ended without reading it"
_FAILED: Final = "the workflow has failed without reading it"
_AWAITS_REQUEUE: Final = "the workflow has failed, and can read it only after a requeue"
_WRONG_TYPE: Final = "its value does not have the expected type"
_HELD: Final = "it went to a receive that the workflow has not waited for"
_BEFORE_RESTART: Final = "the workflow has discarded it, and has restarted since"


class ReceivedSignal(Struct, kw_only=True):
    """A signal, with the time at which it entered the journal, or else the inbox.

    ``sender`` is the name of the sender's token, or its claimant on a node without tokens. ``by`` is the person for whom
    it has acted, which nothing verifies. ``consumed`` means that the body has received the value. A ``dropped`` signal
    will never be received, and ``reason`` says why. An ``unread`` one can have a reason too.
    """

    name: str
    value: Any
    id: str
    sender: str
    by: str = ""
    at: int
    state: SignalState = "unread"
    reason: str = ""


def event_of(record: LogRecord) -> Signal:
    """Return the event for a signal in an inbox."""
    value = record.value or Raw(b"null")
    return Signal(record.name, value, record.id, record.sender, record.text)


def received(event: Signal, at: int) -> ReceivedSignal:
    """Return the document of an unread signal. Its value stays ``Raw``."""
    return ReceivedSignal(
        name=event.name, value=event.value, id=event.id, sender=event.sender, by=event.by, at=at
    )


class SignalLog:
    """The signals of one journal, oldest first, without duplicates. Give it the entries in order.

    With ``only``, it keeps nothing but the signal with that identity, so its size does not grow with the journal.
    """

    def __init__(self, entries: Iterable[Entry] = (), only: Signal | None = None) -> None:
        self._only = only
        self.signals: list[ReceivedSignal] = []
        self.by_identity: dict[str, ReceivedSignal] = {}
        self.earlier: dict[str, tuple[SignalState, str]] = {}
        """By identity, the state and the reason of the signals that were read before the last restart."""
        self.digest = ""
        """That of the value which ``only`` has in the journal, or had before the last restart."""
        self.carried_ids = 0
        """How many identities the last restart has kept."""
        self._by_number: dict[str, ReceivedSignal] = {}
        self._counts = Counter[str]()
        for entry in entries:
            self.add_entry(entry)

    def add_entry(self, entry: Entry) -> None:
        """Add the signals of an entry, and apply its notes."""
        for event in entry.events:
            if isinstance(event, Signal):
                self.add_signal(event, entry.time)
            elif isinstance(event, Seen):
                self._add_seen(event)
        for number, has_type in entry.read.items():
            if not has_type:
                self._mark(number, "dropped", entry.dropped.get(number, _WRONG_TYPE))
            elif number in self._by_number and self._by_number[number].reason != _HELD:
                self._mark(number, "consumed")
        for number, is_held in entry.held.items():
            self._mark(number, "unread" if is_held else "consumed", _HELD if is_held else "")

    def _add_seen(self, seen: Seen) -> None:
        self.carried_ids += len(seen.ids)
        dropped = set(seen.dropped)
        only = None if self._only is None else self._only.identity()
        for identity, digest in zip_longest(seen.ids, seen.digests, fillvalue=""):
            if identity == only:
                self.digest = digest
            if only in (None, identity) and identity not in self.by_identity:
                is_dropped = identity in dropped
                self.earlier[identity] = (
                    ("dropped", _BEFORE_RESTART) if is_dropped else ("consumed", "")
                )

    def _mark(self, number: str, state: SignalState, reason: str = "") -> None:
        if signal := self._by_number.get(number):
            signal.state, signal.reason = state, reason

    def add_signal(self, event: Signal, at: int) -> None:
        """Add an unread signal, unless it is a duplicate."""
        identity, only = event.identity(), self._only
        is_duplicate = identity in self.by_identity or identity in self.earlier
        if is_duplicate or (only is not None and event.name != only.name):
            return
        self._counts[event.name] += 1
        if only is not None:
            if event.id != only.id:
                return
            # A ``Raw`` would keep the text of its whole entry.
            self.digest, event = event.digest(), only
        signal = received(event, at)
        self.signals.append(signal)
        self._by_number[f"{self._counts[event.name]} {event.name}"] = signal
        if identity:
            self.by_identity[identity] = signal


def settle(signals: Iterable[ReceivedSignal], state: str, *, can_requeue: bool) -> None:
    """Drop the unread signals that a workflow in this ``state`` will never read. They must be from its whole journal."""
    if state not in ("finished", "cancelled", "failed"):
        return
    for signal in signals:
        if signal.state != "unread":
            continue
        if state == "failed" and can_requeue:
            signal.reason = _AWAITS_REQUEUE
        else:
            signal.state = "dropped"
            signal.reason = signal.reason or (_FAILED if state == "failed" else _ENDED)
