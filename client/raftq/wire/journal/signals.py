"""Decide from a journal whether each signal is consumed, unread or dropped, and how an update was answered. Pure.

Timelines, the job history and senders that wait all use this rule. The body reads the signals of one name in order, so
an entry's metadata can name one by its number: "2 paid" is the second with that name.
"""

from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final, Literal, TypeAlias

from msgspec import MsgspecError, Raw, Struct, field, json
from msgspec.structs import replace

from raftq.wire.journal.entries import JournalEntry, Seen, Signal, UpdateReply
from raftq.wire.names import FROM_TOKEN
from raftq.wire.open_sets import Open
from raftq.wire.task_logs import LogRecord

SignalState: TypeAlias = Literal[
    "consumed", "unread", "dropped", "pending", "replied", "rejected", "unanswered"
]

UNAWAITED: Final = "unawaited-"
"""Begins the id that a client generates for a signal which is sent with neither an id nor a wait."""

_ENDED: Final = "the workflow has ended without reading it"
_FAILED: Final = "the workflow has failed without reading it"
_AWAITS_REQUEUE: Final = "the workflow has failed, and can read it only after a requeue or a fork"
_WRONG_TYPE: Final = "its value does not have the expected type"
_HELD: Final = "flow.receive() took the signal, but the workflow never awaited that call"
_BEFORE_RESTART: Final = "the workflow has discarded it, and has restarted since"
_RESTARTED: Final = "the workflow has restarted without replying"
_EXPIRED: Final = "the workflow has restarted, and no longer has the reply"
_NO_REPLY: Final = {  # by the state of the workflow
    "finished": "the workflow has finished without replying",
    "cancelled": "the workflow was cancelled before it replied",
    "failed": "the workflow has failed before it replied",
}


class ReceivedSignal(Struct, kw_only=True):
    """A signal, with the time at which it entered the journal, or else the inbox.

    ``sender`` is the name of the sender's token, or its claimant unless ``has_token``. ``by`` is the person for whom
    it has acted, which nothing verifies. ``consumed`` means that the body has received the value. A ``dropped`` signal
    will never be received, and ``reason`` says why. An ``unread`` one can have a reason too.

    An update that the body has received is not ``consumed`` but ``pending``. It then becomes ``replied``, with the
    ``reply``, or else ``rejected`` or ``unanswered``, with a ``reason``.
    """

    name: str
    value: Any
    id: str
    sender: str
    by: str = ""
    has_token: bool = False
    at: int
    state: Open[SignalState] = "unread"
    reason: str = ""
    reply: Any = None


def may_be_awaited(signal: ReceivedSignal) -> bool:
    """Return whether the sender of a signal can have been told its state. Waiting for that needs its id."""
    return bool(signal.id) and not signal.id.startswith(UNAWAITED)


class _Envelope(Struct, forbid_unknown_fields=True):
    """The value of an inbox message for a signal with a ``meta``."""

    meta: Any = field(name="#meta")
    value: Raw


_ENVELOPE_START: Final = b'{"#meta":'


def _may_be_envelope(value: Raw) -> bool:
    return bytes(memoryview(value)[: len(_ENVELOPE_START)]) == _ENVELOPE_START


def message_value(value: Raw, meta: object) -> Raw:
    """Return the value of the inbox message for a signal: its own, unless that would lose ``meta`` or be misread."""
    is_plain = not (meta or _may_be_envelope(value))
    return value if is_plain else Raw(json.encode(_Envelope(meta or None, value)))


def event_of(record: LogRecord) -> Signal:
    """Return the event for a signal in an inbox."""
    value = record.value or Raw(b"null")
    has_token = record.reason_code == FROM_TOKEN
    event = Signal(record.name, value, record.id, record.sender, record.text, has_token)
    if _may_be_envelope(event.value):
        with suppress(MsgspecError, RecursionError):  # a plain post can have any value
            envelope = json.decode(event.value, type=_Envelope)
            event.value, event.meta = envelope.value, envelope.meta
    return event


def received(event: Signal, at: int) -> ReceivedSignal:
    """Return the document of an unread signal. Its value stays ``Raw``."""
    return ReceivedSignal(
        name=event.name,
        value=event.value,
        id=event.id,
        sender=event.sender,
        by=event.by,
        has_token=event.has_token,
        at=at,
    )


class SignalLog:
    """The signals of one journal, oldest first, without duplicates. Give it the entries in order.

    With ``only``, it keeps the signals with the identities of those, without values. Of the others
    it keeps just a hash, so that it can be told to :meth:`follow` new signals later.
    """

    def __init__(self, entries: Iterable[JournalEntry] = (), only: Iterable[Signal] = ()) -> None:
        self._only = {signal.identity(): signal for signal in only}
        self.signals: list[ReceivedSignal] = []
        self.events: list[Signal] = []
        """The event of each of ``signals``."""
        self.reply_metas: dict[tuple[str, str, str], Any] = {}
        """By the name, the id and the sender of a signal."""
        self.by_identity: dict[str, ReceivedSignal] = {}
        """With ``only``, it has those signals even if they were read before the last restart."""
        self.digests: dict[str, str] = {}
        """By identity, those of the values which ``only`` have in the journal, or had before the last restart."""
        self.carried_ids = 0
        """How many identities the last restart has kept."""
        self.by_number: dict[str, ReceivedSignal] = {}
        """The same as ``signals``, by the numbers that ``JournalEntry.read`` uses."""
        self._earlier: set[str] = set()  # the identities from before the last restart
        self._updates: set[str] = set()  # by number
        self._counts = Counter[str]()
        self._hashes: set[int] = set()  # with ``only``, of all identities
        for entry in entries:
            self.add_entry(entry)

    @property
    def count(self) -> int:
        """With ``only``, the number of hashes and names that it keeps."""
        return len(self._hashes) + len(self._counts)

    def follow(self, only: Iterable[Signal]) -> bool:
        """Replace ``only``, and empty ``signals``.

        Return False instead if the earlier entries would be needed again.
        """
        wanted = {signal.identity(): signal for signal in only}
        if any(hash(identity) in self._hashes for identity in wanted.keys() - self._only.keys()):
            return False
        self._only = wanted
        self.by_identity = {
            identity: signal for identity, signal in self.by_identity.items() if identity in wanted
        }
        self.digests = {
            identity: digest for identity, digest in self.digests.items() if identity in wanted
        }
        kept = {(signal.name, signal.id, signal.sender) for signal in self.by_identity.values()}
        self.reply_metas = {key: meta for key, meta in self.reply_metas.items() if key in kept}
        self.by_number = {
            number: signal
            for number, signal in self.by_number.items()
            if (signal.name, signal.id, signal.sender) in kept
        }
        self._updates &= self.by_number.keys()
        self.signals, self.events = [], []
        return True

    def add_entry(self, entry: JournalEntry) -> None:
        """Add the signals of an entry, and apply its metadata."""
        for event in entry.events:
            if isinstance(event, Signal):
                self.add_signal(event, entry.time)
            elif isinstance(event, Seen):
                self._add_seen(event)
        self._apply_metadata(entry)

    def _apply_metadata(self, entry: JournalEntry) -> None:
        for number, reason in entry.postponed.items():
            self._mark(number, "unread", reason)
        for number, has_type in entry.read.items():
            if number not in self.by_number:
                continue
            if has_type == "update":
                self._updates.add(number)
            if not has_type:
                self._mark(number, "dropped", entry.dropped.get(number, _WRONG_TYPE))
            elif self.by_number[number].reason != _HELD:
                self._mark(number, "consumed")
        for number, is_held in entry.held.items():
            self._mark(number, "unread" if is_held else "consumed", _HELD if is_held else "")
        for number, reply in entry.replies.items():
            signal = self.by_number.get(number)
            if signal and (reply.state != "unanswered" or signal.state == "pending"):
                _answer(signal, reply)
                self.reply_metas[signal.name, signal.id, signal.sender] = reply.meta

    def _add_seen(self, seen: Seen) -> None:
        self.carried_ids += len(seen.ids)
        if self._only:
            self._hashes.update(map(hash, seen.ids))
        else:
            self._earlier.update(seen.ids)
        dropped = set(seen.dropped)
        for at, identity in enumerate(seen.ids):
            if identity not in self._only:
                continue
            signal = self.by_identity[identity] = received(self._only[identity], 0)
            signal.state = "consumed"
            self.digests[identity] = seen.digests[at] if at < len(seen.digests) else ""
            if identity in dropped:
                signal.state, signal.reason = "dropped", _BEFORE_RESTART
            elif at < len(seen.replies) and (reply := seen.replies[at]):
                _answer(signal, reply)
                self.reply_metas[signal.name, signal.id, signal.sender] = reply.meta

    def _mark(self, number: str, state: SignalState, reason: str = "") -> None:
        """After a requeue, an entry repeats earlier metadata, which must not take an answer back."""
        signal = self.by_number.get(number)
        if signal and signal.state not in ("replied", "rejected"):
            is_pending = state == "consumed" and number in self._updates
            signal.state, signal.reason = "pending" if is_pending else state, reason

    def add_signal(self, event: Signal, at: int) -> bool:
        """Add an unread signal and return True, unless it is a duplicate."""
        identity, only = event.identity(), self._only
        if identity in self.by_identity or identity in self._earlier:
            return False
        self._counts[event.name] += 1
        if only:
            self._hashes.add(hash(identity))
            if identity not in only:
                return False
            # A ``Raw`` would keep the text of its whole entry.
            self.digests[identity], event = event.digest(), replace(event, value=Raw(), meta=None)
        signal = received(event, at)
        self.signals.append(signal)
        self.events.append(event)
        self.by_number[f"{self._counts[event.name]} {event.name}"] = signal
        if identity:
            self.by_identity[identity] = signal
        return True


def _answer(signal: ReceivedSignal, reply: UpdateReply) -> None:
    signal.state = "unanswered" if reply.state == "expired" else reply.state
    signal.reason = reply.reason or {"unanswered": _RESTARTED, "expired": _EXPIRED}.get(
        reply.state, ""
    )
    signal.reply = reply.value.copy() if reply.state == "replied" else None


def settle(signals: Iterable[ReceivedSignal], state: str, *, can_requeue: bool) -> None:
    """Mark the signals that a workflow in this ``state`` will not read or answer.

    They must be from its whole journal.
    """
    if state not in _NO_REPLY:
        return
    for signal in signals:
        if signal.state == "pending":
            signal.state, signal.reason = "unanswered", _NO_REPLY[state]
        if signal.state != "unread":
            continue
        if state == "failed" and can_requeue:
            signal.reason = _AWAITS_REQUEUE
        else:
            signal.state = "dropped"
            signal.reason = signal.reason or (_FAILED if state == "failed" else _ENDED)
