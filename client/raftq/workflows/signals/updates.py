"""Typed signals and updates. An update is a signal that gets a reply. This module does no I/O.

Sending a reply is not a workflow step: the workflow does not wait for it. The reply is stored as metadata of a journal
entry.

During a replay, the workflow function calls ``reply`` again. The new value is ignored in favour of the stored reply,
because the sender may already have received that reply.
"""

import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, Generic, NamedTuple, Never, TypeGuard, TypeVar, overload

import msgspec

from raftq.errors import MisuseError
from raftq.jobs.serialization.codec import InvalidValue, pack_validated
from raftq.jobs.serialization.json_types import check_hint, encode
from raftq.wire.journal import entries as wire
from raftq.wire.journal.entries import MAX_REPLY_BYTES, UpdateReply
from raftq.workflows.calls.values import to_raw

V = TypeVar("V")
R = TypeVar("R")

# The maximum length of the reason that a workflow gives when it rejects an update.
MAX_REASON_CHARS: Final = 1_000


class SignalTypes(NamedTuple):
    """The type hints of a signal's value and reply. ``reply`` is ``Never`` for a signal that expects no reply."""

    value: Any
    reply: Any

    @property
    def is_update(self) -> bool:
        return self.reply is not Never


class Signal(Generic[V, R]):
    """The name of a signal and the type of its value, which a workflow shares with its senders.

    To declare an *update*, a signal that gets a reply, pass the reply's type as ``reply``. Then ``flow.receive``
    returns an :class:`UpdateRequest`, and senders call :meth:`WorkflowHandle.update`.

    Type checkers can infer the types if they are plain classes. Otherwise, give the type parameters explicitly:
    ``Signal[int | None, str]("limit", int | None, reply=str)``.

    Raises:
        TypeError: ``type_`` or ``reply`` is a type that raftq cannot decode.
    """

    # fmt: off
    @overload
    def __init__(self: "Signal[None, Never]", name: str, type_: None) -> None: ...
    @overload
    def __init__(self: "Signal[V, Never]", name: str, type_: type[V]) -> None: ...
    @overload
    def __init__(self: "Signal[None, R]", name: str, type_: None, *, reply: type[R]) -> None: ...
    @overload
    def __init__(self: "Signal[V, None]", name: str, type_: type[V], *, reply: None) -> None: ...
    @overload
    def __init__(self, name: str, type_: type[V], *, reply: type[R]) -> None: ...
    @overload
    def __init__(self, name: str, type_: object, *, reply: object = ...) -> None: ...
    # fmt: on
    def __init__(self, name: str, type_: Any, *, reply: Any = Never) -> None:
        self.name = name
        self._types = SignalTypes(type_, reply)
        for hint in (type_, reply) if self._types.is_update else (type_,):
            check_hint(hint, f"the signal {name}")

    def __repr__(self) -> str:
        return f"Signal({self.name!r})"

    def matches(self, request: object) -> "TypeGuard[UpdateRequest[V, R]]":
        """Return whether a value from ``receive_any`` is an ``UpdateRequest`` for this signal.

        If so, type checkers narrow ``request`` to this signal's value and reply types.
        """
        return isinstance(request, UpdateRequest) and _name_of(request) == self.name


def types_of(signal: Signal[Any, Any]) -> SignalTypes:
    """Return the type hints with which a signal was declared."""
    return signal._types  # noqa: SLF001 - the accessor


def _name_of(request: "UpdateRequest[Any, Any]") -> str:
    return request._signal.name  # noqa: SLF001 - the accessor


def signal_of(name: str | Signal[Any, Any], type_: Any = Any) -> Signal[Any, Any]:
    """Convert a name and a type to a ``Signal``. If ``name`` already is a ``Signal``, return it unchanged.

    Raises TypeError if the arguments are invalid.
    """
    if isinstance(name, str):
        return Signal(name, type_)
    if not isinstance(name, Signal) or type_ is not Any:
        raise TypeError("a signal's name is a string, or a raftq.Signal, which has its own type")
    return name


class UpdateRequest(Generic[V, R]):
    """An update that a workflow has received. Answer it once, now or later, from any asyncio task of the workflow.

    Once the answer is durable, the sender gets it, together with the ``flow.progress`` of that moment. The sender gets
    ``UpdateUnanswered`` instead if the workflow function ends, restarts or drops its last reference to this request
    before answering.
    """

    def __init__(
        self,
        signal: Signal[V, R],
        value: V,
        answer: Callable[[UpdateReply], None],
        stored: Callable[[], UpdateReply | None],
    ) -> None:
        self.value = value
        """What the sender has passed."""
        self._signal = signal
        self._answer = answer
        self._stored = stored

    def reply(self, value: R) -> None:
        """Make the sender's ``update`` return a copy of this value.

        Raises:
            TypeError: ``value`` does not match the ``reply`` type of the :class:`Signal`.
            ValueError: ``value`` is larger than 64 KiB as JSON.
            MisuseError: the request is already answered, or the caller is a step.
        """
        try:
            json, meta = pack_validated(value, types_of(self._signal).reply, "the reply")
        except InvalidValue:
            # Ignore the validation error if the journal already has this same reply. During replay, a validator that
            # reads the clock may refuse a value that it once accepted.
            json = encode(value, "the reply")
            meta = {}
            stored = self._stored()
            if stored is None or (stored.state, stored.value) != ("replied", to_raw(json)):
                raise
        text = to_raw(json)
        if (size_bytes := len(text) + (size_of(meta) if meta else 0)) > MAX_REPLY_BYTES:
            raise ValueError(f"the reply has {size_bytes} bytes; the limit is {MAX_REPLY_BYTES}")
        self._answer(UpdateReply("replied", text, meta=meta or None))

    def reject(self, reason: str) -> None:
        """Make the sender's ``update`` raise ``UpdateRejected``, with up to 1,000 characters of ``reason``.

        This undoes nothing, so check a request before you act on it. Raises MisuseError as :meth:`reply` does.
        """
        text = str(reason)[:MAX_REASON_CHARS].encode(errors="replace").decode()
        self._answer(UpdateReply("rejected", reason=text))


def size_of(value: object) -> int:
    """Return the size of a value as JSON, which is the space that it takes in a journal."""
    return len(msgspec.json.encode(value))


class Replies:
    """Tracks the updates (signals that expect a reply) of one workflow, and their replies.

    A ``number`` identifies an update, such as "3 approve" for the third update named "approve".
    """

    def __init__(self) -> None:
        self.updates: dict[str, wire.Signal] = {}  # the updates that the workflow has received
        self.unstored: dict[str, UpdateReply] = {}
        # The replies from before the workflow's last restart. Each key is the answered update's ``Signal.identity()``.
        self.earlier: dict[str, UpdateReply | None] = {}
        self._stored: dict[str, UpdateReply] = {}
        self._open: dict[str, weakref.ref[object]] = {}

    def open(self, number: str, signal: wire.Signal, request: object) -> None:
        self.updates[number] = signal
        self._open[number] = weakref.ref(request)

    def stored(self, number: str) -> UpdateReply | None:
        return self._stored.get(number)

    def answer(self, number: str, reply: UpdateReply) -> UpdateReply:
        """Mark an update as answered, and return the reply that counts.

        If the journal already has an answer, as during replay, that answer is returned instead of ``reply``.
        """
        if self._open.pop(number, None) is None:
            raise MisuseError(f"the update {self.updates[number].name} is already answered")
        stored = self._stored.get(number)
        # Keep a reply that is already stored. Only the state "unanswered" may be overwritten, because the workflow can
        # still answer after it is requeued.
        if stored is not None and stored.state != "unanswered":
            return stored
        self.unstored[number] = reply
        return reply

    def is_closed(self, number: str) -> bool:
        """Return whether the workflow has received this update, and has since answered or abandoned it."""
        return number in self.updates and number not in self._open

    def abandon(self, reason: str, *, only_unreferenced: bool = False) -> None:
        """Mark the updates that still wait for an answer as "unanswered".

        With ``only_unreferenced``, mark only the updates whose request object has been freed. The workflow function
        needs that object to answer. The time at which an object is freed can differ in a replay. That is harmless,
        because the workflow function cannot observe the mark.
        """
        for number, request in list(self._open.items()):
            if not only_unreferenced or request() is None:
                del self._open[number]
                self._leave_unanswered(number, reason)

    def drop_larger(self, max_bytes: int, reason: str) -> None:
        """Drop the unstored replies that exceed ``max_bytes``, and mark their updates as unanswered."""
        for number in [
            number for number, reply in self.unstored.items() if size_of(reply) > max_bytes
        ]:
            del self.unstored[number]
            self._leave_unanswered(number, reason)

    def _leave_unanswered(self, number: str, reason: str) -> None:
        if number not in self._stored:
            self.unstored[number] = UpdateReply("unanswered", reason=reason)

    def for_entry(self) -> dict[str, UpdateReply]:
        """Return the oldest unstored replies that fit into one entry."""
        batch = dict[str, UpdateReply]()
        size_bytes = 0
        for number, reply in self.unstored.items():
            size_bytes += size_of((number, reply))
            if batch and size_bytes > MAX_REPLY_BYTES:
                break
            batch[number] = reply
        return batch

    def note_stored(self, replies: Mapping[str, UpdateReply]) -> None:
        self._stored.update(replies)
        for number in replies:
            self.unstored.pop(number, None)

    def carried(self, identities: Iterable[str]) -> dict[str, UpdateReply]:
        """Return the replies to these updates, to be carried over a restart.

        Once their total size exceeds ``MAX_CARRIED_REPLY_BYTES``, the remaining replies are replaced by "expired".
        """
        known = dict(self.earlier)
        for number, signal in self.updates.items():
            known[signal.identity()] = self._stored.get(number, UpdateReply("unanswered"))
        kept = dict[str, UpdateReply]()
        room_bytes = wire.MAX_CARRIED_REPLY_BYTES
        for identity in identities:
            if (found := known.get(identity)) is not None:
                room_bytes -= size_of(found)
                kept[identity] = found if room_bytes >= 0 else UpdateReply("expired")
        return kept
