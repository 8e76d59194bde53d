"""Track the signals that a workflow has received: which are unread, read, held or dropped. No I/O."""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import islice, zip_longest
from typing import Any, Final, NamedTuple

import msgspec

from raftq.jobs.serialization.codec import InvalidValue, Memo, Packed, packed, unpack
from raftq.jobs.serialization.decimals import with_digits
from raftq.jobs.serialization.hints import hint_of
from raftq.wire.journal import entries as wire
from raftq.wire.journal.entries import Event, JournalEntry
from raftq.worker.outcomes.error_text import headline
from raftq.workflows.compatibility import Mismatch
from raftq.workflows.loop import BodyLoop, OrderedTask
from raftq.workflows.signals.backlog import SignalBacklog
from raftq.workflows.signals.postponed import PostponedSignals
from raftq.workflows.signals.receivers import Receivers
from raftq.workflows.signals.type_descriptions import name_of_type
from raftq.workflows.signals.updates import Replies

# When a workflow restarts, the ids of its received signals are copied to the new journal in ``Seen`` events. Each event
# has at most this many ids, which keeps it about as small as the largest signal.
_IDS_PER_EVENT: Final = 100
_MAX_DROPPED: Final = 20  # a journal entry stores the errors of at most this many dropped signals
_MAX_REASON_CHARS: Final = 300  # the maximum length of a dropped signal's error


class TakenSignal(NamedTuple):
    """A signal that a ``receive`` has taken.

    ``number`` identifies the signal in the journal, such as "3 approved" for the third signal named "approved".
    ``arrival`` orders it among other events: it is the value of the counter ``BodyLoop.runs`` when the signal arrived.
    """

    signal: wire.Signal
    number: str
    arrival: int
    value: Any


class Signals:
    """The signals of one workflow."""

    def __init__(self, loop: BodyLoop, mismatch: Mismatch) -> None:
        self._loop = loop
        self._mismatch = mismatch
        # The unread signals, oldest first. The key is the value of the counter ``loop.runs`` at the signal's arrival.
        self._unread: dict[int, wire.Signal] = {}
        self.receivers = Receivers(loop)
        self.replies = Replies()
        # The signals taken since the last journal entry: signal number -> "" if read, else why it was dropped.
        self.read: dict[str, str] = {}
        # The asyncio tasks that run nothing but a ``flow.receive`` call, each with the signal that the call has taken.
        self.receiving_tasks: dict[OrderedTask, TakenSignal] = {}
        # For detecting duplicates: maps the ``identity()`` of each known signal to a digest of its value. The most
        # recently used signal comes last.
        self._signal_ids: dict[str, str] = {}
        self._signals_taken = Counter[str]()  # how many signals of each name were read or dropped
        # Whether the workflow accepted each signal in the replayed journal, by signal number. The value is truthy for
        # an accepted signal, and False for a dropped signal.
        self._recorded_signals: dict[str, object] = {}
        # The numbers of the signals that the journal lists as held. A signal is held if a ``receive`` task has taken
        # it, but the workflow function has not awaited that task.
        self._recorded_held: dict[str, bool] = {}
        self._dropped_ids: set[str] = set()
        self.dropped_names: set[str] = set()  # dropped, and not sent again since
        self.backlog = SignalBacklog()
        self.postponed = PostponedSignals()

    # --- events ---------------------------------------------------------------------------------

    def is_duplicate(self, event: Event) -> bool:
        """Return whether an event is a signal that the workflow has seen before."""
        return isinstance(event, wire.Signal) and event.identity() in self._signal_ids

    def add(self, signal: wire.Signal) -> None:
        if signal.id:
            self._signal_ids[signal.identity()] = signal.digest()
        self._unread[self._loop.runs] = signal
        self.backlog.add(signal)
        self.receivers.wake((signal.name,))

    def reread(self) -> None:
        """Let the ``receive`` calls try their postponed signals again."""
        self.receivers.wake(self.postponed.since_ms)

    def on_seen(self, seen: wire.Seen) -> None:
        self._signal_ids |= zip_longest(seen.ids, seen.digests, fillvalue="")
        self._dropped_ids.update(seen.dropped)
        self.replies.earlier.update(zip(seen.ids, seen.replies, strict=False))

    # --- for the body ---------------------------------------------------------------------------

    def take(
        self,
        types: Mapping[str, Any],
        may_wait: Collection[str],
        entry_index: int,
        memo: Callable[[str], Memo],
    ) -> TakenSignal | None:
        """Return the oldest unread signal with a name in ``types``.

        A signal is normally dropped if its value does not have the expected type. It may instead be postponed, so that
        another version of the workflow's code can read it. Postponing requires both of these:

        - The signal's name is in ``may_wait``.
        - No other unread signal has a name in ``types``.

        ``entry_index`` is the index of the journal entry that is being replayed or built. ``memo(number)`` returns the
        store for a signal's validated value.
        """
        self.backlog.note_receive(types)
        while arrival := next(self._arrivals(types), 0):
            signal = self._unread[arrival]
            which = self._next_number(signal.name)
            can_wait = signal.name in may_wait and self._can_wait(signal, types)
            if can_wait and self._postpone_if_unreadable(signal, entry_index):
                return None
            if self._recorded_signals.get(which) is False:
                self._drop(arrival)
                continue
            try:
                value = _value_of(signal, types[signal.name], memo(which))
            except Exception as error:  # noqa: BLE001 - the checks of a type can raise anything
                reason = headline(error).removeprefix("TypeError: ")[:_MAX_REASON_CHARS]
                if can_wait and which not in self._recorded_signals and _may_fit_other_code(error):
                    self.postponed.note_unreadable(which, reason)
                    if self._postpone_if_unreadable(signal, entry_index):
                        return None
                self._note_mismatch(signal, reason)
                self._drop(arrival)
            else:
                # A postponed signal was sent before the code was repaired, so it does not replace a dropped one.
                if signal.name not in self.postponed.since_ms:
                    self.dropped_names.discard(signal.name)
                self._remove_unread(arrival)
                self.read[which] = ""
                return TakenSignal(signal, which, arrival, value)
        return None

    def drop_postponed(self, names: Collection[str]) -> None:
        """Drop the postponed signals with these names. A signal is postponed if the current code cannot decode it.

        Call this when the ``receive`` for these names times out or is cancelled. Otherwise a later ``receive`` could
        get a signal that was meant for the earlier call.
        """
        for name in [name for name in self.postponed.since_ms if name in names]:
            arrival = next(self._arrivals([name]))
            reason = self.postponed.reason_of(self._next_number(name))
            self._note_mismatch(self._unread[arrival], reason)
            self._drop(arrival)

    def _arrivals(self, names: Collection[str]) -> Iterator[int]:
        return (arrival for arrival, signal in self._unread.items() if signal.name in names)

    def _next_number(self, name: str) -> str:
        """Return the journal's label for the oldest unread signal with this name.

        For example, "3 approved" is the third signal named "approved".
        """
        return f"{self._signals_taken[name] + 1} {name}"

    def _can_wait(self, signal: wire.Signal, names: Collection[str]) -> bool:
        """Return whether a signal may be postponed until compatible code can read it.

        All of these must hold:

        - The signal was sent with a typed ``Signal``.
        - The signal has not yet been postponed for the maximum time.
        - No other unread signal has a name in ``names``.
        """
        return (
            isinstance(signal.meta, dict)
            and signal.meta.get("typed") is True
            and not self.postponed.has_expired(signal.name, self._loop.now_ms)
            and len(list(islice(self._arrivals(names), 2))) == 1
        )

    def _postpone_if_unreadable(self, signal: wire.Signal, entry_index: int) -> bool:
        if not self.postponed.is_unreadable(self._next_number(signal.name), entry_index):
            return False
        self.postponed.since_ms.setdefault(signal.name, self._loop.now_ms)
        return True

    def _note_mismatch(self, signal: wire.Signal, reason: str) -> None:
        """Record why a signal is about to be dropped.

        If the journal says that earlier code accepted the signal, also record that the current code is incompatible.
        """
        which = self._next_number(signal.name)
        self.read[which] = reason
        if self._recorded_signals.get(which):
            self._mismatch.note(f"the signal {signal.name}: {reason}")

    def _remove_unread(self, arrival: int) -> wire.Signal:
        signal = self._unread.pop(arrival)
        self._refresh_id(signal)
        self.backlog.add(signal, -1)
        self._signals_taken[signal.name] += 1
        self.postponed.since_ms.pop(signal.name, None)
        return signal

    def _drop(self, arrival: int) -> None:
        signal = self._remove_unread(arrival)
        self._dropped_ids.add(signal.identity())
        self.dropped_names.add(signal.name)
        self.backlog.discard(signal)

    def _refresh_id(self, signal: wire.Signal) -> None:
        if identity := signal.identity():
            self._signal_ids[identity] = self._signal_ids.pop(identity)

    def answer(self, number: str, reply: wire.UpdateReply) -> wire.UpdateReply:
        """Record the answer to an update. Return the reply that counts, which is the stored one if there is one."""
        stored = self.replies.answer(number, reply)
        signal = self.replies.updates[number]
        self._refresh_id(signal)
        if stored.state != reply.state:
            was, now = (
                ("rejected", "accepts") if reply.state == "replied" else ("accepted", "rejects")
            )
            reason = f"the update {signal.name} was {was}, but now the code {now} it"
            self._mismatch.note(reason)
        return stored

    # --- entries --------------------------------------------------------------------------------

    def preview(self, entry: JournalEntry, index: int) -> None:
        """Learn what an entry has recorded, before the replay begins."""
        self._recorded_signals |= entry.read
        if entry.postponed:
            self.postponed.note_stored(entry.postponed, index)
        if entry.replies:
            self.replies.note_stored(entry.replies)
        self.receivers.preview(entry)
        self._note_held(entry.held)

    def describe_in(self, entry: JournalEntry, *, is_replaying: bool) -> None:
        """Add the metadata about signals to an entry. A replay needs only the fields that it compares."""
        self.receivers.describe_in(entry, is_replaying=is_replaying)
        for which, reason in self.read.items():
            entry.read[which] = "update" if which in self.replies.updates else not reason
        if not is_replaying:
            dropped = [item for item in self.read.items() if item[1]]
            entry.dropped = dict(dropped[:_MAX_DROPPED])
            entry.held = self._changes_of_held()
            entry.postponed = self.postponed.unstored

    def note_stored(self, entry: JournalEntry, index: int) -> None:
        self.postponed.note_stored(entry.postponed, index)
        self.replies.note_stored(entry.replies)
        self.receivers.note_stored()
        self._note_held(self._changes_of_held())

    def begin_entry(self) -> None:
        self.receivers.begin_entry()
        self.read = {}
        self.postponed.unstored = {}

    def accepted_names(self) -> tuple[str, ...] | None:
        """Return the signal names that the node should accept for this workflow, or None to accept all names.

        The names are restricted when too many signals pile up; see ``SignalBacklog.accepted``.
        """
        return self.backlog.accepted(self.receivers.names())

    def held(self) -> dict[str, wire.Signal]:
        """Return the *held* signals, by signal number.

        A signal is held if a ``receive`` call that runs as its own asyncio task has taken it, but the workflow function
        has not awaited that task. For example, the function waits for the first of two ``receive`` tasks, and ignores
        the other one.
        """
        tasks = self.receiving_tasks
        self.receiving_tasks = {
            task: taken for task, taken in tasks.items() if not task.is_observed()
        }
        return {taken.number: taken.signal for taken in self.receiving_tasks.values()}

    def _changes_of_held(self) -> dict[str, bool]:
        if not (self.receiving_tasks or self._recorded_held):
            return {}
        held = self.held()
        changes = {number: True for number in held if number not in self._recorded_held}
        for number in self._recorded_held:
            count, _, name = number.partition(" ")
            # A signal can be missing from ``held`` for two reasons:
            # - The workflow has now awaited the signal. Record this change as False.
            # - The replay after a requeue has not yet reached the signal's ``receive`` call. Record nothing.
            if number not in held and int(count) <= self._signals_taken[name]:
                changes[number] = False
        return changes

    def _note_held(self, changes: dict[str, bool]) -> None:
        if changes:
            self._recorded_held = {k: v for k, v in (self._recorded_held | changes).items() if v}

    def carried(self) -> list[Event]:
        """Return the events with which the next journal begins, after a restart."""
        unread = {signal.identity() for signal in self._unread.values()}
        ids = [id_ for id_ in self._signal_ids if id_ not in unread][-wire.MAX_CARRIED_IDS :]
        dropped = self._dropped_ids | {signal.identity() for signal in self.held().values()}
        parts = [ids[at : at + _IDS_PER_EVENT] for at in range(0, len(ids), _IDS_PER_EVENT)]
        digests = self._signal_ids
        replies = self.replies.carried(reversed(ids))
        seen = [
            wire.Seen(
                part,
                [id_ for id_ in part if id_ in dropped],
                [digests[id_] for id_ in part],
                [replies.get(id_) for id_ in part],
            )
            for part in parts
        ]
        asked = self.backlog.asked()
        return [*self._unread.values(), *seen, *([wire.Asked(asked)] if asked else [])]


def _value_of(signal: wire.Signal, type_: Any, memo: Memo) -> Any:
    stored = packed(msgspec.json.decode(signal.value), signal.meta)
    # Do not trust the "validated" flag, because any sender could set it to skip validation.
    stored.meta.pop("validated", None)
    stored.meta.pop("typed", None)
    stored.meta.pop("digest", None)
    try:
        if (hint := hint_of(type_)).has_decimal:
            stored = Packed(with_digits(stored.json, hint, (signal.value,)), stored.meta)
        return unpack(stored, hint, "value", memo=memo)
    except TypeError as error:
        is_invalid = isinstance(error, InvalidValue)
        problem = "is invalid" if is_invalid else f"does not have the type {name_of_type(type_)}"
        raise TypeError(f"its value {problem}{str(error).removeprefix('value')}") from error


def _may_fit_other_code(error: Exception) -> bool:
    """Return whether ``_value_of`` has failed because of the value's type, rather than a validator's refusal."""
    return isinstance(error, TypeError) and not isinstance(error.__cause__, InvalidValue)
