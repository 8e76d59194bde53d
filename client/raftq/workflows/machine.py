"""Compute the state of a workflow from its journal, without any I/O.

The body, which is the user's workflow function, is given one event at a time, and runs until all its asyncio tasks
wait. Each step, timer or child that it asks for meanwhile is a :class:`Command`. A command is *pending* until a journal
entry records and numbers it. From then on the command is *open*, and may have effects.

For each entry, a replay checks that the code has asked for exactly the entry's commands, and has done what the entry's
metadata says (:mod:`raftq.workflows.compatibility`). Only the timeouts of waits may differ:

- If the code has a timeout that the journal lacks, the timeout is dropped.
- If the journal has a timeout that the code lacks, a *placeholder* timer stands in for it.

A cancellation is *held* back from the body until all running work has ended, and the body has received the results.
Otherwise a payment could succeed while the body believes that there is nothing to refund. Even if the body has returned
by then, the workflow ends as cancelled, because the cancellation was already confirmed to the client.
"""

import asyncio
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import chain, islice, zip_longest
from random import Random
from typing import Any, Final, Literal, NamedTuple, TypeAlias

import msgspec

from raftq.errors import MisuseError
from raftq.jobs.serialization.codec import InvalidValue, Memo, packed, unpack
from raftq.jobs.serialization.records import copy_of
from raftq.jobs.serialization.stored_errors import load_error
from raftq.wire.journal import entries as wire
from raftq.wire.journal.entries import Event, JournalEntry, Row
from raftq.wire.sizes import MAX_VALUE_BYTES
from raftq.worker.exceptions import Reject, only_error
from raftq.worker.logs.attempt_logs import AttemptLog
from raftq.worker.outcomes.error_text import headline
from raftq.workflows import matching
from raftq.workflows.body_output import BodyOutput
from raftq.workflows.child_counts import ChildCounts
from raftq.workflows.compatibility import CodeChanged, difference, for_replay
from raftq.workflows.decoded import Decoded, OwnMemo
from raftq.workflows.fork_point import ForkPoint
from raftq.workflows.loop import BodyLoop, OrderedFuture, OrderedTask
from raftq.workflows.matching import describe, is_optional
from raftq.workflows.postponed_signals import PostponedSignals
from raftq.workflows.signal_backlog import SignalBacklog
from raftq.workflows.signal_types import name_of_type
from raftq.workflows.updates import Replies, size_of

# When a workflow restarts, the ids of its received signals are copied to the new journal in ``Seen`` events. Each event
# has at most this many ids, which keeps it about as small as the largest signal.
_IDS_PER_EVENT: Final = 100
_MAX_AWAITED: Final = 100  # the maximum number of awaited signals that an entry lists
_MAX_DROPPED: Final = 20  # a journal entry stores the errors of at most this many dropped signals
_MAX_REASON_CHARS: Final = 300  # the maximum length of a dropped signal's error
CHILD_KINDS: Final = ("job", "workflow")  # the kinds of commands that run as child tasks

# Decodes the result of a step or child. Its arguments are the JSON value, the value's metadata, and a ``Memo``, which
# stores the validated value for later replays.
Decode: TypeAlias = Callable[[Any, Any, Memo], Any]
Body: TypeAlias = Callable[["WorkflowMachine", wire.Start], Callable[[], Awaitable[Any]]]
"""Decodes a workflow's arguments, and returns a function that begins its body. It can raise CodeChanged."""


class ChildCancelled(Exception):  # noqa: N818 - public name
    """A child job or workflow has expired, or someone else has cancelled or deleted it."""


class Restart(BaseException):
    """Ends the workflow function, so that it restarts with an empty journal.

    ``args[0]`` is an ``Insert`` with the new arguments.
    """


class Outcome(NamedTuple):
    """How the workflow function has ended.

    Depending on ``state``, ``value`` is the encoded result, the exception, or the ``Insert`` for the restart.
    """

    state: Literal["finished", "failed", "cancelled", "restarted"]
    value: Any = None


class Failure(NamedTuple):
    """Why a workflow has failed, and whether a requeue or only a fork can continue it."""

    redo: wire.Redo  # the journal's final event, with the work to retry after a requeue
    source: str  # the name of the step or child that raised the workflow's error, or ""
    child: str  # the id of the child that caused the workflow's error, or ""
    # Whether only a fork can continue the workflow, because a requeue would have no step to retry.
    needs_fork: bool
    has_undo_failed: bool
    has_final_child: bool  # a child workflow has failed, and cannot be resumed


class TakenSignal(NamedTuple):
    """A signal that a ``receive`` has taken.

    ``number`` identifies the signal in the journal, such as "3 approved" for the third signal named "approved".
    ``arrival`` orders it among other events: it is the value of the counter ``BodyLoop.runs`` when the signal arrived.
    """

    signal: wire.Signal
    number: str
    arrival: int
    value: Any


class Command(OrderedFuture):
    """The future of a step, timer or child that the workflow's body has asked for.

    ``action`` describes the work, for the runner that carries it out.
    """

    number = 0
    # The command's first number in the journal. It stays the same when a requeue assigns a new ``number``.
    first_number = 0
    key = ""  # the idempotency key
    # The JSON of a step's result and its decoded value, so that the worker that ran the step need not decode it again.
    known_result: tuple[msgspec.Raw, Any] | None = None
    # For a timer, the time at which it fires. For a step, the time of its next attempt.
    at = 0
    failures = 0
    last_error = snooze_reason = ""
    crashes = 0
    must_stop = False
    # The node's error, if the node has refused to insert this child. Reset to None once the error is in the journal.
    refusal: wire.StoredError | None = None
    # Whether this command is a failed child workflow that a requeue of its parent can continue.
    can_resume = False
    resumes = ""  # the id of the failed child that this command resumes after a requeue
    # Whether this step has failed because its result could not be stored, and was therefore undone at once.
    was_undone = False
    # Whether this timer is for an absolute date. A fork of the workflow keeps that date. Any other timer restarts in
    # the fork, with its remaining time.
    is_fixed = False
    # Whether this timer stands in for a timeout that the current code does not set. A replay creates such timers,
    # because the journal may contain timeouts from an older version of the code.
    is_placeholder = False
    cancelled_at = 0  # the machine's ``event_count`` when the command was cancelled
    # For the timer of an asyncio timeout: the task that set it.
    task: asyncio.Task[Any] | None = None
    # The exception that ``task`` was handling when it set the timeout, if any.
    handling: BaseException | None = None
    undo: Callable[[Any], "Command"] | None = None
    # Given this step's result, prepares a call of the step's undo function. If the result cannot be stored, the worker
    # makes that call at once.
    prepare_undo: Callable[[Any], Any] | None = None
    undoing: "Command | None" = None  # the command of the undo step, once compensation has begun

    def __init__(
        self, machine: "WorkflowMachine", row: Row, action: Any = None, decode: Decode | None = None
    ) -> None:
        super().__init__(machine.loop, is_optional=is_optional(row))
        machine.loop.check_open()
        self.row = row
        self.kind = row.kind
        self.action = action
        self.decode = decode
        self.asked_at = machine.event_count
        self._machine = machine
        machine.pending[self] = None
        if not is_optional(row):
            machine.fork_point.note(row)

    def is_shielded(self) -> bool:
        """Return whether a new child is exempt from bulk cancellations.

        It is exempt if it has an undo, or if it is part of the cleanup after this workflow's cancellation.
        """
        return self.kind in CHILD_KINDS and bool(self.undo or self._machine.is_cancel_requested)

    def cancel(self, msg: Any = None) -> bool:
        """Cancel the future at once, as callers such as ``asyncio.timeout`` expect.

        A step or child that may already be running stays in ``machine.open`` until its outcome is known.
        """
        # An undo cannot be cancelled, because a later ``compensate`` awaits this same command again.
        if self.row.undoes:
            return False
        if not self.done():
            self.must_stop = True
            self.cancelled_at = self._machine.event_count
            self._machine.pending.pop(self, None)
            if self.kind == "timer" and self._machine.open.pop(self.number, None) is not None:
                self._machine.cancelled_timers.append(self.number)
        return super().cancel(msg)


class Identity(NamedTuple):
    """The fields of a workflow's task that its body can read."""

    id: str
    key: str
    group: str


class WorkflowMachine:
    """The state of one workflow. Close it after use."""

    # When the body (the user's workflow function) started, as a Unix time in ms.
    started_ms = 0
    restarted_ms = 0  # when the body called ``restart``
    progress = b"null"  # the value of ``flow.progress``, as JSON
    outcome: Outcome | None = None
    is_cancel_requested = has_timed_out = is_replaying = False
    cancel_reason = ""

    max_value_bytes = MAX_VALUE_BYTES  # the runner replaces this with the node's limit

    def __init__(self, body: Body, identity: Identity, inferred: Collection[str] = ()) -> None:
        self.identity = identity
        self._inferred = inferred  # ``flow.patched`` returns True for these names
        self.id = identity.id  # in a fork: the original workflow's id, until ``_become_fork``
        self.children = ChildCounts(self._unfinished_children)
        self.loop = BodyLoop(self.timer)
        self.output = BodyOutput()
        self._init_signals()
        self._init_patches()
        self.pending: dict[Command, None] = {}
        self.open: dict[int, Command] = {}
        self.cancelled_timers: list[int] = []  # the timers cancelled since the last journal entry
        self.discarded: list[int] = []  # steps whose streamed output is yet to be discarded
        # The next four fields collect data for the next journal entry: what the workflow has done since the last one.
        self.read_signals: dict[str, str] = {}  # signal number -> "" if read, else why dropped
        self._new_patches: list[str] = []
        self._new_receivers: list[asyncio.Future[Any]] = []
        self._new_maps: dict[str, int] = {}
        self._noted_waiting: list[list[str]] = []  # the awaited signal names, as last recorded
        self.fork_point = ForkPoint[Command](
            self._become_fork, lambda: self.pending, self.replies.is_closed
        )
        self.predecessors: list[str] = []  # the ids of the workflows from which this one was forked
        self.undos: dict[Command, Any] = {}  # maps each step that can be undone to its result
        self.entries: list[JournalEntry] = []  # the journal; the first ``entry_count`` are applied
        self.entry_count = self.event_count = self.command_count = 0
        self.payload_bytes = 0  # the total size of the results, signals and replies so far
        self._body = body
        self._seed = self._run_name = ""
        self._random: Random | None = None
        self._timeout_ms = self._redone_ms = 0
        self._deadline: Command | None = None
        self._main: asyncio.Task[None] | None = None
        self._maps_begun = Counter[str]()
        self._recorded_maps: dict[str, int] = {}
        self._mismatch = ""  # how the code differs from the journal; ``feed`` raises CodeChanged
        self._is_cancel_delivered = self._was_dead_lettered = False
        self._stopped: list[Command] = []  # futures to cancel when the body is cancelled
        self._overflow: Reject | None = None  # set when the journal has reached its size limit
        self._waiters: dict[asyncio.Future[None], Callable[[], bool]] = {}  # for ``_until`` calls
        self._is_draining = False
        # ``failure`` uses the remaining fields to find out why the workflow failed. Times are ``event_count`` values.
        self._failures: list[tuple[int, Command]] = []  # failed commands, with the time of failure
        self._raised: list[tuple[BaseException, Command]] = []
        self._last_asked_at = 0  # when the body last began work or answered an update
        self._last_recorded: Command | None = None
        self._last_timer: Command | None = None  # the timer that has fired last
        self._timeouts: list[tuple[asyncio.Task[Any], Command]] = []  # expired asyncio timeouts
        self._body_error: BaseException | None = None  # the body's own error, not that of an undo
        self._commands_before_cancel = 0

    @cached_property
    def log(self) -> AttemptLog:
        """The log that collects the workflow function's ``logging`` output.

        The log can outlive a claim, because a worker caches the running function for later claims. So the worker
        redirects this log to the current claim's buffer before it delivers new events.
        """
        return AttemptLog(self.identity.id)

    def _init_patches(self) -> None:
        # The names for which ``flow.patched`` returns True in the entry that is being replayed. None means all names.
        self._recorded_patches: list[str] | None = None
        self._patches: dict[str, bool] = {}
        self._retired: set[str] = set()

    def _init_signals(self) -> None:
        # The unread signals, oldest first. The key is the value of the counter ``loop.runs`` at the signal's arrival.
        self._signals: dict[int, wire.Signal] = {}
        # Maps the future of each waiting ``receive`` call to the signals that it accepts, as {name: value type}.
        self.receivers: dict[asyncio.Future[Any], Mapping[str, Any]] = {}
        self.replies = Replies()
        self.decoded = Decoded()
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
        self.dropped_names: set[str] = set()  # the names whose latest signal was dropped
        self.backlog = SignalBacklog()
        self.postponed = PostponedSignals()

    # --- for the runner -------------------------------------------------------------------------

    def blank(self, inferred: Collection[str]) -> "WorkflowMachine":
        """Return a new machine for the same task, which has replayed nothing yet.

        In it, ``flow.patched`` returns True for the names in ``inferred``, even if the journal has not recorded them.
        """
        machine = WorkflowMachine(self._body, self.identity, inferred)
        machine.max_value_bytes = self.max_value_bytes
        return machine

    @property
    def declined_patches(self) -> list[str]:
        """The names for which ``flow.patched`` has returned False, in the order of the calls."""
        return [
            name for name, is_new in self._patches.items() if not (is_new or name in self._retired)
        ]

    def replay(self, entries: Sequence[JournalEntry]) -> None:
        """Replay a whole journal, or the entries that this machine has not seen yet. Raises CodeChanged."""
        self.entries += entries
        entries, superseded, undecided = for_replay(entries)
        self.is_replaying = True
        for index, entry in enumerate(entries, self.entry_count):
            self._recorded_signals |= entry.read
            self.postponed.note_stored(entry.postponed, index)
            self.replies.note_stored(entry.replies)
            self.decoded.note_stored(entry.decoded)
            self._recorded_maps |= entry.maps
            self._noted_waiting = self._noted_waiting if entry.waiting is None else entry.waiting
            self._note_held(entry.held)
        for index, entry in enumerate(entries):
            self._recorded_patches = None if index in undecided else entry.patches
            self.fork_point.look_in(entries, index)
            try:
                for event in entry.events:
                    self.feed(entry.time, event)
            except MisuseError as error:
                # The workflow function is stuck in an endless loop. It got past this point when the journal was
                # written, so its code must have changed.
                raise CodeChanged(str(error)) from None
            self._replay_commands(entry, is_superseded=index in superseded)
            self.output.note_replayed(entry, is_superseded=index in superseded)
            self.fork_point.reach()
        self.is_replaying = False
        self._recorded_patches = None
        self._drop_placeholders()

    def _replay_commands(self, entry: JournalEntry, *, is_superseded: bool) -> None:
        """Match the commands in a journal entry with the commands that the workflow function has asked for.

        Commands are steps, timers and children. Call this after feeding the entry's events to the function. Raise
        CodeChanged if the function's actions differ from the recorded actions.
        """
        replayed = self.with_metadata(JournalEntry(entry.time))
        has_all_timers = not is_superseded and len(entry.commands) < wire.MAX_ENTRY_COMMANDS
        timers = matching.timers_for(entry, self.pending, has_all_timers=has_all_timers)
        for index, row in enumerate(entry.commands):
            command = timers.get(index) or self._command_for(row)
            self._open(command, row)
            if command.kind == "timer" and command.cancelled():
                # This workflow is a fork. The timer comes from the original workflow's journal, but the fork's code has
                # cancelled it. So do not wait for it.
                del self.open[command.number]
        self.entry_count = self.entry_count + 1
        self.cancelled_timers = []
        if is_superseded:
            return
        # Close the timeouts that the entry lists as cancelled. The replay may not have cancelled them itself, because
        # the entry may come from another version of the code, in which these timeouts were removed.
        for number in entry.cancelled:
            if number in self.open and is_optional(self.open[number].row):
                del self.open[number]
        for command in self.recordable() if has_all_timers else ():
            if is_optional(command.row):
                # The journal has no timeout for this wait, so drop the one that the current code has added.
                del self.pending[command]
        if entry.is_deadlocked and not self.is_deadlocked():
            return
        asks_for_more = bool(self.recordable()) and not entry.is_partial
        if what := difference(entry, replayed, self._describe_state, asks_for_more=asks_for_more):
            where = f"step {self.command_count}" if self.command_count else "its start"
            raise CodeChanged(f"at {where}, the workflow {what}")
        self._clear_metadata()

    def _command_for(self, row: Row) -> Command:
        command = None if row.kind == "timer" else matching.command_for(row, self.pending)
        if command is None and (command := self._cancelled_after_fork_point(row)):
            self.pending[command] = None
        if command is None and is_optional(row):
            return self.placeholder(row.digest)
        if command is None:
            text = f"step {self.command_count + 1} was {describe(row)}, but now {self._describe_state()}"
            if row.name and any(asked.row.name == row.name for asked in self.pending):
                text += "; if the code is unchanged, these arguments differ at each replay"
            raise CodeChanged(text)
        return command

    def _cancelled_after_fork_point(self, row: Row) -> Command | None:
        """In a fork, look for a cancelled command that matches ``row``. Return None if there is no such command.

        A fork first replays journal entries that were copied from the original workflow. Near the end of that replay,
        its code may take a new path and cancel a command. The copied entry still has a row for that command, so the row
        needs a match.
        """
        dropped = [
            command
            for command in self.fork_point.asked
            if command.cancelled() and not command.number
        ]
        if row.kind != "timer":
            return matching.command_for(row, dropped)
        return next(
            (
                command
                for command in dropped
                if (command.kind, command.row.digest) == ("timer", row.digest)
            ),
            None,
        )

    def _drop_placeholders(self) -> None:
        self.pending = {command: None for command in self.pending if not command.is_placeholder}
        for number in [number for number, command in self.open.items() if command.is_placeholder]:
            del self.open[number]
            self.cancelled_timers.append(number)

    def feed(self, now_ms: int, event: Event) -> None:
        """Give the workflow function one event, and run it until all its tasks wait. Raises CodeChanged."""
        self.event_count += 1
        self.loop.now_ms = now_ms
        self.loop.run(_HANDLERS[type(event)], self, event)
        if self.is_cancel_held() and not any(map(self._may_be_running, self.open.values())):
            self.loop.run(self._deliver_cancel)
        while waiter := next(
            (future for future, is_met in self._waiters.items() if is_met()), None
        ):
            del self._waiters[waiter]
            self.loop.run(_wake, waiter)
        if self._mismatch:
            raise CodeChanged(self._mismatch)
        if self.outcome is None and not self.is_replaying:
            self.replies.abandon("the workflow has discarded the request", only_unreferenced=True)

    def recordable(self) -> list[Command]:
        """Return the pending commands that the next journal entry may start.

        In two cases, only timers may start:

        - The workflow's cancellation is waiting for running work.
        - A cancelled step or child job has not yet ended.
        """
        if not self.pending:
            return []
        is_held = self.is_cancel_held() or any(
            command.must_stop and command.kind in ("step", "job") for command in self.open.values()
        )
        return [command for command in self.pending if not is_held or command.kind == "timer"]

    def with_metadata(self, entry: JournalEntry) -> JournalEntry:
        """Add metadata to ``entry``, and return the entry.

        The metadata says what the workflow function has done since the previous journal entry, such as reading signals.
        """
        waiting = (receiver for receiver in self._new_receivers if receiver in self.receivers)
        entry.awaited = [name for receiver in waiting for name in self.receivers[receiver]]
        entry.patches = self._new_patches
        entry.retired = [name for name in entry.patches if name in self._retired]
        entry.read = {
            which: "update" if which in self.replies.updates else not reason
            for which, reason in self.read_signals.items()
        }
        entry.outcome = "" if self.outcome is None else self.outcome.state
        entry.cancelled = self.cancelled_timers
        if not self.is_replaying:
            del entry.awaited[_MAX_AWAITED:]
            entry.is_deadlocked = self.is_deadlocked()
            if self.output:
                self.output.describe_in(entry)
            # Record the concurrency of each ``flow.map``, unless the journal has it already. This includes maps that
            # began during replay, because the previous worker may have stopped before it reached them.
            entry.maps = {k: v for k, v in self._new_maps.items() if k not in self._recorded_maps}
            entry.decoded = self.decoded.for_entry(entry.events)
            entry.replies = self.replies.for_entry() if self.decoded.fit(entry.events) else {}
            receiving = self._receiving()
            entry.waiting = None if receiving == self._noted_waiting else receiving
            dropped = [item for item in self.read_signals.items() if item[1]]
            entry.dropped = dict(dropped[:_MAX_DROPPED])
            entry.held = self._changes_of_held()
            entry.postponed = self.postponed.unstored
        if sum(row.kind == "timer" for row in entry.commands) > 1:
            entry.python = matching.PYTHON
        return entry

    def _receiving(self) -> list[list[str]]:
        distinct = islice(
            dict.fromkeys(map(tuple, self.receivers.values())), wire.MAX_NOTED_RECEIVES
        )
        return [list(names[: wire.MAX_NOTED_NAMES]) for names in distinct]

    def record(self, commands: Sequence[Command], entry: JournalEntry) -> None:
        """Update the state after ``entry`` was stored. Its ``commands`` get their numbers, and may now be started."""
        self.entries.append(entry)
        self.output.note_stored(entry)
        self.postponed.note_stored(entry.postponed, self.entry_count)
        self.replies.note_stored(entry.replies)
        self.decoded.note_stored(entry.decoded)
        for command, row in zip(commands, entry.commands, strict=True):
            self._open(command, row)
        self.entry_count = self.entry_count + 1
        self.cancelled_timers = []
        self._noted_waiting = self._receiving()
        self._note_held(self._changes_of_held())
        self._new_maps = {}
        self._clear_metadata()

    def accepted_signals(self) -> tuple[str, ...] | None:
        """Return the signal names that the node should accept for this workflow, or None to accept all names.

        The names are restricted when too many signals pile up; see ``SignalBacklog.accepted``.
        """
        return self.backlog.accepted(name for names in self.receivers.values() for name in names)

    def is_duplicate(self, event: Event) -> bool:
        """Return whether an event is a signal that the workflow has seen before."""
        return isinstance(event, wire.Signal) and event.identity() in self._signal_ids

    def held_signals(self) -> dict[str, wire.Signal]:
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
        held = self.held_signals()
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

    def awaited_types(self) -> dict[str, Any]:
        """Return the expected type of each awaited signal, by name.

        If several ``receive`` calls wait for one name, use the type of the oldest call, because that call gets the next
        signal.
        """
        types: dict[str, Any] = {}
        for wanted in self.receivers.values():
            for name, type_ in wanted.items():
                types.setdefault(name, type_)
        return types

    def _open(self, command: Command, row: Row) -> None:
        """Number a command that the journal has just recorded, and move it from ``pending`` to ``open``.

        A timer fires at the time that the journal has recorded, even if the current code asks for another time.
        """
        self.command_count += 1
        del self.pending[command]
        self.open[self.command_count] = command
        command.row = row
        command.number = self.command_count
        command.refusal = None
        command.first_number = command.first_number or command.number
        command.key = command.key or f"{self._run_name}.{command.number}"
        self._last_recorded = command
        command.at = row.arguments if row.kind == "timer" else 0
        self._last_asked_at = max(self._last_asked_at, command.asked_at)

    def _clear_metadata(self) -> None:
        self._new_patches = []
        self._new_receivers = []
        self.read_signals = {}
        self.postponed.unstored = {}

    def _describe_state(self) -> str:
        if self.outcome is not None and self.outcome.state == "failed":
            return f"the code raises {self.outcome.value!r}"
        if asked := [
            describe(command.row) for command in self.pending if not is_optional(command.row)
        ]:
            return f"the code asks for {', '.join(asked[:3])}"
        if self.outcome is not None:
            return "the code ends"
        names = [name for names in self.receivers.values() for name in names]
        return f"the code waits for {f'the signal {names[0]}' if names else 'something else'}"

    def _unfinished_children(self) -> Iterator[Command]:
        return (
            command
            for command in chain(self.open.values(), self.pending)
            if command.kind in CHILD_KINDS
        )

    def has_started(self) -> bool:
        return self._main is not None

    def _has_failed(self) -> bool:
        return self.outcome is not None and self.outcome.state == "failed"

    def _has_succeeded(self) -> bool:
        return self.outcome is not None and self.outcome.state in ("finished", "restarted")

    def is_over(self) -> bool:
        """Return whether everything has ended: the workflow function, the work that it began, and the undos."""
        return self.outcome is not None and not (self.loop.tasks or self.open or self.pending)

    def is_deadlocked(self) -> bool:
        """Return whether the workflow function waits, but not for any step, child, timer or signal.

        Only a cancellation or the workflow's timeout could then wake it.
        """
        is_idle = all(
            command is self._deadline for command in chain(self.open.values(), self.pending)
        )
        return is_idle and bool(self.loop.tasks) and not self.receivers

    def sleeps_beyond(self, at_ms: float) -> bool:
        """Return whether the workflow function waits only for timers and retries that are due after ``at_ms``."""
        return not self.receivers and all(
            command.at > at_ms for command in chain(self.open.values(), self.pending)
        )

    def failed_children(self) -> set[str]:
        """Return the ids of the failed children, including those that a requeue is about to start again."""
        return {
            command.row.child
            for command in chain(self.pending, (command for _, command in self._failures))
        }

    def failure(self, error: BaseException) -> Failure:
        """Describe the workflow's failure with ``error``, and decide whether a requeue can continue the workflow.

        The main rules are:

        - A requeue retries a failed step or child only if the workflow function has begun no other work since.
        - If the workflow function itself has raised the error, a requeue with fixed code may succeed. But once steps
          have been undone, only a fork can continue the workflow.
        """
        failed = [command for seen_at, command in self._failures if seen_at > self._last_asked_at]
        # A requeue retries the commands in ``failed``. ``final`` lists those that must not be retried. A child workflow
        # that cannot be resumed is one of them, because starting it again would repeat its finished steps.
        inserted = [command for command in failed if command.row.child or command.resumes]
        final = [child for child in inserted if child.kind == "workflow" and not child.can_resume]
        # A step whose undo has run must not be repeated either. Its retry would have the same idempotency key, and so
        # would get the old result, which was undone.
        final += [command for command in failed if command.was_undone]
        # Any command in ``final`` makes ``needs_fork`` true below, which rules out a requeue. But only a requeue can
        # retry a failed undo. So if an undo has failed, empty ``final`` to allow the requeue. First remove its commands
        # from ``failed``, so that the requeue does not retry them.
        if undo := next((command for command in failed if command.row.undoes), None):
            failed = [command for command in failed if command not in final]
            final = []
        cause = undo or self._cause_of(error) or next(iter(final), None)
        if self._overflow is not None and not (cause is not None and cause.row.undoes):
            needs_fork = True
        elif cause is not None:
            # If the failed step began before the workflow was cancelled, only a fork can retry it. After a requeue, the
            # replay would cancel the step again.
            is_cancelled = cause.number <= self._commands_before_cancel and not cause.row.undoes
            needs_fork = bool(final) or cause not in failed or is_cancelled
        else:
            needs_fork = self._last_recorded is not None and bool(self._last_recorded.row.undoes)
        # If both the workflow function and an undo have failed, report the step that made the function fail. A fork
        # then runs that step again.
        if undo is not None and self._body_error is not None:
            cause = self._cause_of(self._body_error) or undo
        redo = wire.Redo(
            [] if needs_fork else [command.number for command in failed],
            headline(error)[:300],
            failed=0 if cause is None else cause.number,
        )
        source = next((command.row.name for raised, command in self._raised if raised is error), "")
        child = origin.row.child if (origin := self._cause_of(error)) else ""
        has_final_child = any(command.kind == "workflow" for command in final)
        return Failure(redo, source, child, needs_fork, bool(self.undos), has_final_child)

    def _cause_of(self, error: BaseException) -> Command | None:
        """Return the step or child that has raised ``error`` or one of its causes. For a timeout, return its timer."""
        for cause in _with_causes(error):
            for raised, command in self._raised:
                if raised is cause:
                    return command
            if isinstance(cause, TimeoutError):
                return self._timeout_behind(cause) or self._last_timer
        return None

    def _timeout_behind(self, error: TimeoutError) -> Command | None:
        """Return the timer of the ``asyncio.timeout`` or ``wait_for`` that has raised ``error``, or None.

        This need not be the timer that expired last, because more timeouts can expire during the cleanup after the
        error. So take the latest expired timer that meets both conditions:

        - It was not set during that cleanup.
        - It was set by the main asyncio task, or by a task that has ended with ``error``.
        """
        expiry = error.__context__
        if not isinstance(expiry, asyncio.CancelledError):
            return None
        for task, timer in self._timeouts[::-1]:
            is_cleanup = _is_caused_by(timer.handling, expiry)
            if not is_cleanup and (task is self._main or _has_raised(task, error)):
                return timer
        return None

    def carried(self) -> list[Event]:
        """Return the events with which the next journal begins, after a restart."""
        unread = {signal.identity() for signal in self._signals.values()}
        ids = [id_ for id_ in self._signal_ids if id_ not in unread][-wire.MAX_CARRIED_IDS :]
        dropped = self._dropped_ids | {signal.identity() for signal in self.held_signals().values()}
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
        return [*self._signals.values(), *seen, *([wire.Asked(asked)] if asked else [])]

    def close(self) -> None:
        """Close the workflow function's coroutines.

        Their ``finally`` blocks run, but cannot start any work. The machine cannot be used afterwards.
        """
        self.loop.close()
        # Drop the large values now. The machine is in reference cycles, so only a full garbage collection frees it.
        for command in chain(self.open.values(), self.pending):
            command.action = None
        self.entries = []
        self.undos = {}
        self.outcome = None
        self._last_recorded = None

    # --- for the body ---------------------------------------------------------------------------

    @property
    def random(self) -> Random:
        if self._random is None:
            self._random = Random(self._seed)  # noqa: S311 - it has to be repeatable
        return self._random

    def _become_fork(self, entry: JournalEntry) -> None:
        self._seed = entry.fork
        self.id = entry.fork_id
        if self._random is not None:  # reseed in place, because the body may hold a reference
            self._random.seed(self._seed)

    def memo(self, owner: str) -> OwnMemo:
        """Return a store for the validated values of one journal event.

        A validator may return something different each time, so replays reuse the stored values. ``owner`` names the
        event: the workflow's start, a result or a signal.
        """
        return OwnMemo(self.decoded, owner, self.max_value_bytes)

    def discard_output(self, command: Command) -> None:
        """Mark a step's streamed output to be discarded, because the workflow does not use the step's result."""
        if command.kind == "step" and not self.is_replaying:
            self.discarded.append(command.first_number)

    def blame(self, command: Command, error: Exception) -> Exception:
        """Record that a command is the cause of an error, and return the error."""
        self._raised.append((error, command))
        return error

    async def compensate(self, *, only_dropped: bool = False) -> None:
        """Undo the steps that have succeeded, newest first.

        With ``only_dropped``, undo a step only if the workflow function cancelled it and it succeeded anyway.
        """
        await self._until(
            lambda: not any(command.undo for command in (*self.pending, *self.open.values()))
        )
        for command, result in reversed(list(self.undos.items())):
            if only_dropped and not command.cancelled():
                continue
            undoing = command.undoing
            if undoing is None or self._is_final_failure(undoing):
                assert command.undo is not None
                key = undoing.key if undoing else ""
                undoing = command.undo(result)
                command.undoing = undoing
                undoing.key = key
                undoing.row.undoes = command.first_number
            await undoing
            self.undos.pop(command, None)

    def _is_final_failure(self, command: Command) -> bool:
        """Return whether a command has failed, and the workflow function has begun other work since.

        A requeue does not retry such a command.
        """
        return any(failed is command and at <= self._last_asked_at for at, failed in self._failures)

    async def _until(self, is_met: Callable[[], bool]) -> None:
        """Wait for a condition, which is checked after each event."""
        if not is_met():
            waiter = self.loop.create_future()
            self._waiters[waiter] = is_met
            await waiter

    def take_signal(
        self, types: Mapping[str, Any], may_wait: Collection[str]
    ) -> TakenSignal | None:
        """Return the oldest unread signal with a name in ``types``.

        A signal is normally dropped if its value does not have the expected type. It may instead be postponed, so that
        another version of the workflow's code can read it. Postponing requires both of these:

        - The signal's name is in ``may_wait``.
        - No other unread signal has a name in ``types``.
        """
        self.backlog.note_receive(types)
        while arrival := next(self._arrivals(types), 0):
            signal = self._signals[arrival]
            which = self._next_number(signal.name)
            can_wait = signal.name in may_wait and self._can_wait(signal, types)
            if can_wait and self._postpone_if_unreadable(signal):
                return None
            if self._recorded_signals.get(which) is False:
                self._drop(arrival)
                continue
            try:
                value = self._value_of(signal, types[signal.name], which)
            except Exception as error:  # noqa: BLE001 - the checks of a type can raise anything
                reason = headline(error).removeprefix("TypeError: ")[:_MAX_REASON_CHARS]
                if can_wait and which not in self._recorded_signals and _may_fit_other_code(error):
                    self.postponed.note_unreadable(which, reason)
                    if self._postpone_if_unreadable(signal):
                        return None
                self._note_mismatch(signal, reason)
                self._drop(arrival)
            else:
                self._remove_unread(arrival)
                self.read_signals[which] = ""
                self.dropped_names.discard(signal.name)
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
            self._note_mismatch(self._signals[arrival], reason)
            self._drop(arrival)

    def _arrivals(self, names: Collection[str]) -> Iterator[int]:
        return (arrival for arrival, signal in self._signals.items() if signal.name in names)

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
            and not self.postponed.has_expired(signal.name, self.loop.now_ms)
            and len(list(islice(self._arrivals(names), 2))) == 1
        )

    def _postpone_if_unreadable(self, signal: wire.Signal) -> bool:
        if not self.postponed.is_unreadable(self._next_number(signal.name), self.entry_count):
            return False
        self.postponed.since_ms.setdefault(signal.name, self.loop.now_ms)
        return True

    def _note_mismatch(self, signal: wire.Signal, reason: str) -> None:
        """Record why a signal is about to be dropped.

        If the journal says that earlier code accepted the signal, also record that the current code is incompatible.
        """
        which = self._next_number(signal.name)
        self.read_signals[which] = reason
        if self._recorded_signals.get(which):
            self._mismatch = self._mismatch or f"the signal {signal.name}: {reason}"

    def _value_of(self, signal: wire.Signal, type_: Any, which: str) -> Any:
        stored = packed(msgspec.json.decode(signal.value), signal.meta)
        # Do not trust the "validated" flag, because any sender could set it to skip validation.
        stored.meta.pop("validated", None)
        stored.meta.pop("typed", None)
        try:
            return unpack(stored, type_, "value", memo=self.memo(which))
        except TypeError as error:
            is_invalid = isinstance(error, InvalidValue)
            problem = (
                "is invalid" if is_invalid else f"does not have the type {name_of_type(type_)}"
            )
            raise TypeError(f"its value {problem}{str(error).removeprefix('value')}") from error

    def _remove_unread(self, arrival: int) -> wire.Signal:
        signal = self._signals.pop(arrival)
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

    def answer(self, number: str, reply: wire.UpdateReply) -> None:
        """Record the workflow function's answer to an update.

        After this call, a requeue no longer retries the steps that have failed so far. A retry could change the events
        that led to the answer, and the update's sender may already have acted on that answer.
        """
        stored = self.replies.answer(number, reply)
        signal = self.replies.updates[number]
        self.payload_bytes += size_of(stored)
        self._last_asked_at = self.event_count
        self._refresh_id(signal)
        self.fork_point.note_answer(number)
        if stored.state != reply.state:
            was, now = (
                ("rejected", "accepts") if reply.state == "replied" else ("accepted", "rejects")
            )
            reason = f"the update {signal.name} was {was}, but now the code {now} it"
            self._mismatch = self._mismatch or reason

    def receiver(self, types: Mapping[str, Any]) -> asyncio.Future[Any]:
        """Return a future for the next signal named in ``types``. The caller must remove it from ``receivers``."""
        receiver = self.loop.create_future()
        self.receivers[receiver] = types
        self._new_receivers.append(receiver)
        return receiver

    def timer(self, at_ms: int, purpose: str = "") -> Command:
        """Create a timer that fires at ``at_ms``.

        For a timeout, ``purpose`` says what it limits; for a sleep it is "".
        """
        timer = Command(self, Row("timer", "", at_ms, purpose))
        if purpose == wire.ASYNCIO_TIMEOUT:
            timer.task = asyncio.current_task(self.loop)
            timer.handling = sys.exception()
        return timer

    def placeholder(self, purpose: str) -> Command:
        """Return a stand-in for a timeout that the current code lacks, but that the journal may have.

        It fires only if the journal says so. Call this only during replay.
        """
        timer = self.timer(0, purpose)
        timer.is_placeholder = True
        return timer

    def concurrency_of(self, name: str, asked: int) -> int:
        """Return the concurrency for a ``flow.map`` that begins now.

        If the journal has a value for this map, it replaces ``asked``, so that a replay starts the same children.
        """
        self._maps_begun[name] += 1
        which = f"{self._maps_begun[name]} {name}"
        if which not in self._recorded_maps:
            self._new_maps[which] = asked
        return self._recorded_maps.get(which, asked)

    def patched(self, name: str) -> bool:
        if name not in self._patches:
            if self.fork_point.is_passed:
                self._patches[name] = self.fork_point.patched(name)
            else:
                recorded = self._recorded_patches
                self._patches[name] = recorded is None or name in recorded
            self._patches[name] |= name in self._inferred
            self._new_patches += [name] if self._patches[name] else []
        return self._patches[name]

    def retire_patch(self, name: str) -> None:
        self._retired.add(name)
        if not self.patched(name):
            reason = f"the workflow has not used the patch {name!r}, which the code has retired"
            self._mismatch = self._mismatch or reason

    # --- the main task --------------------------------------------------------------------------

    def _on_start(self, start: wire.Start) -> None:
        self._run_name = start.seed
        self._timeout_ms = start.timeout_ms
        # A fork that reuses no steps has already set its own random seed and id, so do not overwrite them.
        if not self._seed:
            self._seed = start.seed
            self.id = start.id or self.id
        self.started_ms = self.loop.now_ms
        begin = self._body(self, start)
        self._main = self.loop.create_task(self._run(begin))

    async def _run(self, begin: Callable[[], Awaitable[Any]]) -> None:
        try:
            self._start_deadline()
            self.outcome = Outcome("finished", await begin())
        except BaseException as error:
            if self.loop.is_closed():
                raise
            self.outcome = self._outcome_of(only_error(error))
            self._body_error = self.outcome.value if self._has_failed() else None
        await self._clean_up()

    async def _clean_up(self) -> None:
        await self._drain()
        try:
            if self._has_succeeded():
                await self.compensate(only_dropped=True)
            if not self._has_succeeded():  # check again: a cancellation may have arrived meanwhile
                # Undos can take long, so tell the senders of unanswered updates now that no answer will come.
                if self.undos:
                    self.replies.abandon(
                        "the workflow has failed or was cancelled, and compensates"
                    )
                await self.compensate()
        except Exception as error:  # noqa: BLE001 - it becomes the workflow's error
            self.outcome = Outcome("failed", error)

    def _start_deadline(self) -> None:
        if self._timeout_ms and self.outcome is None:
            at_ms = self.loop.now_ms + self._timeout_ms
            self._deadline = Command(self, Row("timer", "timeout", at_ms))
            self._deadline.add_done_callback(self._on_deadline)

    def _outcome_of(self, error: BaseException | None) -> Outcome:
        if isinstance(error, Restart | asyncio.CancelledError) and self.is_cancel_requested:
            return Outcome("failed", self._overflow) if self._overflow else Outcome("cancelled")
        if isinstance(error, Restart):
            self.restarted_ms = self.loop.now_ms
            return Outcome("restarted", error.args[0])
        return Outcome("failed", error)

    async def _drain(self) -> None:
        """Clean up after the workflow function has ended.

        Cancel its remaining asyncio tasks, as ``asyncio.run`` does. Then wait until its steps and children have ended.
        """
        while others := [task for task in self.loop.tasks if task is not self._main]:
            for task in others:
                task.cancel()
            await asyncio.wait(others)
        for command in [*self.pending, *self.open.values()]:
            if not self._has_succeeded() or command.kind == "timer":
                command.cancel()
        self._is_draining = True
        await self._until(lambda: not (self.pending or self.open))
        self._is_draining = False

    # --- events ---------------------------------------------------------------------------------

    def _on_signal(self, signal: wire.Signal) -> None:
        self.payload_bytes += len(signal.value) + (size_of(signal.meta) if signal.meta else 0)
        if signal.id:
            self._signal_ids[signal.identity()] = signal.digest()
        self._signals[self.loop.runs] = signal
        self.backlog.add(signal)
        for receiver, names in self.receivers.items():
            if signal.name in names and not receiver.done():
                receiver.set_result(None)

    def _on_reread(self, _: wire.Reread) -> None:
        for receiver, names in self.receivers.items():
            if not self.postponed.since_ms.keys().isdisjoint(names):
                _wake(receiver)

    def _on_duplicate(self, _: wire.Duplicate) -> None:
        self.backlog.discard(None)

    def _on_seen(self, seen: wire.Seen) -> None:
        self._signal_ids |= zip_longest(seen.ids, seen.digests, fillvalue="")
        self._dropped_ids.update(seen.dropped)
        self.replies.earlier.update(zip(seen.ids, seen.replies, strict=False))

    def _on_asked(self, asked: wire.Asked) -> None:
        self.backlog.note_receive(asked.names)

    def _on_retry(self, retry: wire.Retry) -> None:
        command = self.open[retry.number]
        command.failures += bool(retry.error)
        command.last_error = retry.error or command.last_error
        command.snooze_reason = retry.snooze_reason
        command.at = self.loop.now_ms + retry.pause_ms

    def _on_requeued(self, requeued: wire.Requeued) -> None:
        command = self.open[requeued.number]
        command.failures = 0
        command.at = self.loop.now_ms

    def _on_resumed(self, resumed: wire.Resumed) -> None:
        self.id = resumed.id
        self.started_ms = self.loop.now_ms

    def _on_crashed(self, crashed: wire.Crashed) -> None:
        self.open[crashed.number].crashes += 1

    def _on_done(self, done: wire.Done) -> None:
        self.payload_bytes += len(done.result) + (size_of(done.meta) if done.meta else 0)
        command = self.open.pop(done.number, None)
        if command is None:
            # The event is for a timer that the current code has cancelled, so ignore it.
            return
        # If a placeholder timer fires, the journal has an expired timeout that the current code does not set. The code
        # is then incompatible. The exception is a fork that has already asked for all the steps that it reuses from the
        # original workflow, because the timeout cannot affect those steps.
        if command.is_placeholder and not (command.is_observed() or self.fork_point.is_passed):
            raise CodeChanged(f"step {done.number}, a timeout, has expired, but the code has none")
        if command.kind == "timer":
            self._last_timer = command
            if command.task is not None:
                self._timeouts.append((command.task, command))
        elif command.kind in CHILD_KINDS:
            self.children.add_end(has_succeeded=True)
        result = self._result_of(command, done)
        if command.undo is not None:
            self.undos[command] = copy_of(result)
        if command.done():
            self.discard_output(command)
        else:
            command.set_result(result)

    def _result_of(self, command: Command, done: wire.Done) -> Any:
        known, command.known_result = command.known_result, None
        if known and known[0] is done.result:
            return known[1]
        if command.decode is None:
            return None
        try:
            memo = self.memo(str(done.number))
            return command.decode(msgspec.json.decode(done.result), done.meta, memo)
        except TypeError as error:
            raise CodeChanged(
                f"step {done.number}, {command.row.name}: {error}", done.number
            ) from None

    def _on_failed(self, failed: wire.Failed) -> None:
        command = self._close_unsuccessful(failed.number)
        command.can_resume = failed.can_resume
        command.was_undone = failed.was_undone
        # If the journal is full and the workflow function is about to be cancelled, do not raise the command's error in
        # the workflow function. The error would start cleanup code, which the cancellation would then interrupt.
        if self._overflow is not None and self.is_cancel_held():
            self._stopped.append(command)
        elif not command.done():
            command.set_exception(self.blame(command, load_error(failed.error)))

    def _on_stopped(self, stopped: wire.Stopped) -> None:
        command = self.open[stopped.number]
        is_awaited_step = command.kind == "step" and not (command.done() or command.must_stop)
        if is_awaited_step and self.fork_point.is_passed:
            # The original workflow cancelled this step, but the fork's code still waits for it. Ignore the event, so
            # that the fork runs the step again.
            return
        self._close_unsuccessful(stopped.number)
        if command.done():
            return
        if command.must_stop:
            self._stopped.append(command)
        elif command.kind == "step":
            raise CodeChanged(
                f"step {stopped.number}, {command.row.name}, was cancelled, but now the code waits for it"
            )
        else:
            error = ChildCancelled(
                f"{command.row.child or command.resumes} was cancelled, was deleted or has expired"
            )
            command.set_exception(self.blame(command, error))

    def _close_unsuccessful(self, number: int) -> Command:
        command = self.open.pop(number)
        if command.kind in CHILD_KINDS:
            self.children.add_end(has_succeeded=False)
        self.discard_output(command)
        self._failures.append((command.cancelled_at or self.event_count, command))
        return command

    def _on_redo(self, redo: wire.Redo) -> None:
        self._redone_ms = self.loop.now_ms
        self._was_dead_lettered = self._has_failed() and not redo.predecessors
        if redo.predecessors:
            self.predecessors = redo.predecessors
            self._run_name = self._seed
            # This workflow is a fork. Reset the pending commands, so that they get new idempotency keys instead of
            # those of the original workflow.
            for command in self.pending:
                command.first_number = 0
                command.key = ""
                command.resumes = ""
        for command in [command for command in self.open.values() if command.kind != "timer"]:
            del self.open[command.number]
            command.resumes = command.row.child if command.kind == "workflow" else ""
            command.number = command.failures = command.crashes = command.at = 0
            if not command.done():
                self.pending[command] = None
                command.must_stop = False

    def _on_forked(self, forked: wire.Forked) -> None:
        self._timeout_ms = forked.timeout_ms
        self._resume_timers()
        self.fork_point.leave()

    def _resume_timers(self) -> None:
        """Restart a fork's timers with the time that they had left in the original workflow.

        The original due times may be long past, so the timers would otherwise all fire at once.
        """
        if self._deadline is not None:
            self._deadline.cancel()
        # Only timers are open here, because ``_on_redo`` has already removed all steps and children.
        for number in list(self.open):
            timer = self.open.pop(number)
            self.cancelled_timers.append(number)
            timer.number = 0
            self.pending[timer] = None
        for timer in self.pending:
            if timer.kind == "timer" and not timer.is_fixed:
                at_ms = timer.row.arguments + self.loop.now_ms - self._redone_ms
                timer.row = Row("timer", "", at_ms, timer.row.digest)
        self._start_deadline()

    # --- cancellation ---------------------------------------------------------------------------

    def _on_cancel(self, cancel: wire.Cancel) -> None:
        self.cancel_reason = self.cancel_reason or cancel.reason
        for command in self.open.values():
            if command.kind == "step" and 0 < cancel.at < command.at:
                # This step's retry must not start, because the cancellation was sent before the retry was due. So keep
                # the retry time, ``command.at``, in the future. A step whose retry time has come would count as
                # running, and delay the cancellation.
                command.at = max(command.at, self.loop.now_ms + 1)
        # A workflow that has failed becomes cancelled only if it was already dead-lettered, or has run all its undos.
        # In all other cases it stays failed, because a failed undo can be retried only from the dead-letter queue.
        if self._has_failed() and (self._was_dead_lettered or (self.is_over() and not self.undos)):
            self.outcome = Outcome("cancelled")
        self._request_cancel()

    def _on_deadline(self, deadline: asyncio.Future[Any]) -> None:
        if not (deadline.cancelled() or self.is_cancel_requested):
            self.has_timed_out = True
            self._request_cancel()

    def _on_full(self, full: wire.Full) -> None:
        self._overflow = Reject(full.error)
        if self.outcome is None:
            self._request_cancel()

    def _request_cancel(self) -> None:
        if not self.is_cancel_requested:
            self.is_cancel_requested = True
            self._commands_before_cancel = self.command_count
            for command in self.open.values():
                command.must_stop |= command.kind in CHILD_KINDS

    def is_cancel_held(self) -> bool:
        """Return whether a requested cancellation has yet to be delivered to the workflow function.

        The delivery waits until running work has ended.
        """
        return self.is_cancel_requested and not self._is_cancel_delivered

    def _may_be_running(self, command: Command) -> bool:
        return command.kind != "timer" and command.at <= self.loop.now_ms

    def _deliver_cancel(self) -> None:
        assert self._main is not None
        self._is_cancel_delivered = True
        if self.outcome is None:
            self._main.cancel()
        elif self._has_succeeded() and self._overflow is None:
            self.outcome = Outcome("cancelled")
            if self._main.done():
                self._main = self.loop.create_task(self._clean_up())
        unawaited = [*self.pending, *self.open.values()] if self._is_draining else []
        for command in [*self._stopped, *unawaited]:
            command.cancel()


_HANDLERS: Final[dict[type[Event], Callable[[WorkflowMachine, Any], None]]] = {
    kind: getattr(WorkflowMachine, f"_on_{kind.__name__.lower()}") for kind in Event.__args__
}


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


def _may_fit_other_code(error: Exception) -> bool:
    """Return whether ``_value_of`` has failed because of the value's type, rather than a validator's refusal."""
    return isinstance(error, TypeError) and not isinstance(error.__cause__, InvalidValue)


def _has_raised(task: asyncio.Task[Any], error: BaseException) -> bool:
    return task.done() and not task.cancelled() and _is_caused_by(task.exception(), error)


def _is_caused_by(error: BaseException | None, cause: BaseException) -> bool:
    return error is not None and any(other is cause for other in _with_causes(error))


def _with_causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an error and, recursively, its ``__cause__``, its ``__context__`` and the members of exception groups."""
    errors = [error]
    for each in errors:
        yield each
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        for other in (*members, each.__cause__, each.__context__):
            if other is not None and all(other is not known for known in errors):
                errors.append(other)
