"""Decide from a journal whether each signal is consumed, unread or dropped. Pure.

Timelines, the job history and senders that wait all use this rule. The body reads the signals of one name in order, so
an entry's notes can name one by its number: "2 paid" is the second with that name, not counting duplicates.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Any, Final, Literal, TypeAlias

from msgspec import Raw, Struct, json

from raftq.wire.task_logs import LogRecord
from raftq.wire.workflows import Entry, Seen, Signal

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
    """Return the document of an unread signal."""
    value = json.decode(event.value)
    return ReceivedSignal(
        name=event.name, value=value, id=event.id, sender=event.sender, by=event.by, at=at
    )


class SignalLog:
    """The signals of one journal, oldest first, without duplicates. Give it the entries in order.

    Its methods raise ``MsgspecError`` or ``RecursionError`` for a value that cannot be decoded.
    """

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        self.signals: list[ReceivedSignal] = []
        self.by_identity: dict[str, ReceivedSignal] = {}
        self.earlier: dict[str, tuple[SignalState, str]] = {}
        """By identity, the state and the reason of the signals that were read before the last restart."""
        self.digests: dict[str, str] = {}
        """By identity, the digests of the values, also from before the last restart."""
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
                self.carried_ids += len(event.ids)
                self.digests |= zip(event.ids, event.digests, strict=False)
                read = [it for it in event.ids if it not in self.by_identity]
                self.earlier |= dict.fromkeys(read, ("consumed", ""))
                self.earlier |= dict.fromkeys(event.dropped, ("dropped", _BEFORE_RESTART))
        for number, has_type in entry.read.items():
            if not has_type:
                self._mark(number, "dropped", entry.dropped.get(number, _WRONG_TYPE))
            elif number in self._by_number and self._by_number[number].reason != _HELD:
                self._mark(number, "consumed")
        for number, is_held in entry.held.items():
            self._mark(number, "unread" if is_held else "consumed", _HELD if is_held else "")

    def _mark(self, number: str, state: SignalState, reason: str = "") -> None:
        if signal := self._by_number.get(number):
            signal.state, signal.reason = state, reason

    def add_signal(self, event: Signal, at: int) -> None:
        """Add an unread signal, unless it is a duplicate."""
        identity = event.identity()
        if identity in self.by_identity or identity in self.earlier:
            return
        signal = received(event, at)
        self.signals.append(signal)
        self._counts[event.name] += 1
        self._by_number[f"{self._counts[event.name]} {event.name}"] = signal
        if identity:
            self.by_identity[identity], self.digests[identity] = signal, event.digest()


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
