"""Track the steps, timers and children that a workflow's body has asked for. No I/O.

Each is a :class:`Command`. A command is *pending* until a journal entry records and numbers it. From then on the
command is *open*, and may have effects.

In a replay, the code must ask for exactly the commands of each entry. Only the timeouts of waits may differ:

- If the code has a timeout that the journal lacks, the timeout is dropped.
- If the journal has a timeout that the code lacks, a *placeholder* timer stands in for it.
"""

import asyncio
import sys
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

from raftq.jobs.serialization.codec import Memo
from raftq.jobs.serialization.decimals import Source
from raftq.wire.journal import entries as wire
from raftq.wire.journal.entries import JournalEntry, Row
from raftq.workflows.calls import matching
from raftq.workflows.calls.inputs import Captures
from raftq.workflows.calls.matching import describe, is_optional
from raftq.workflows.child_counts import ChildCounts
from raftq.workflows.compatibility import IF_HARMLESS, CodeChanged
from raftq.workflows.fork_point import ForkPoint
from raftq.workflows.loop import BodyLoop, OrderedFuture

CHILD_KINDS: Final = ("job", "workflow")  # the kinds of commands that run as child tasks
INSERTING_KINDS: Final = (*CHILD_KINDS, "enqueue")  # the commands that insert a task

# Decodes the result of a step or child. Its arguments are the JSON value, the value's metadata, and a ``Memo``, which
# stores the validated value for later replays.
Decode: TypeAlias = Callable[[Any, Any, Memo, Source], Any]


class Tries(NamedTuple):
    """How the earlier attempts of a step have ended."""

    failures: int = 0
    crashes: int = 0
    last_error: str = ""
    snooze_reason: str = ""


class Command(OrderedFuture):
    """The future of a step, timer or child that the workflow's body has asked for.

    ``action`` describes the work, for the runner that carries it out.
    """

    number = 0
    # The command's first number in the journal. It stays the same when a requeue assigns a new ``number``.
    first_number = 0
    key = ""  # the idempotency key
    is_exact = True  # the option ``exact``
    # Whether the arguments have a set, and no journal entry has recorded the call; see ``Commands.refused``.
    has_new_set = False
    # Computes ``row.inputs``. That is put off, because a replay needs it only if the digests differ.
    hash_inputs: Callable[[], str] | None = None
    code: object = None  # of a step's function; it tells apart lambdas, which share a name
    # The JSON of a step's result and its decoded value, so that the worker that ran the step need not decode it again.
    known_result: tuple[msgspec.Raw, Any] | None = None
    # For a timer, the time at which it fires. For a step, the time of its next attempt.
    at = 0
    tries = Tries()
    must_stop = False
    has_output = False  # whether this child has ended with output in the workflow's stream
    # Why this child cannot be inserted: an error of the node or of ``cost=``. Reset to None once it is in the journal.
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
    signal_names: tuple[str, ...] = ()  # for the timeout of a ``receive``: what that waits for
    cancelled_at = 0  # the loop's ``event_count`` when the command was cancelled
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
        self, commands: "Commands", row: Row, action: Any = None, decode: Decode | None = None
    ) -> None:
        super().__init__(commands.loop, is_optional=is_optional(row))
        commands.loop.check_open()
        self.row = row
        self.kind = row.kind
        self.action = action
        self.decode = decode
        self.asked_at = commands.loop.event_count
        self._commands = commands
        commands.pending[self] = None
        if not is_optional(row):
            commands.fork_point.note(row)

    def cancel(self, msg: Any = None) -> bool:
        """Cancel the future at once, as callers such as ``asyncio.timeout`` expect.

        A step or child that may already be running stays in ``Commands.open`` until its outcome is known.
        """
        # An undo cannot be cancelled, because a later ``compensate`` awaits this same command again.
        if self.row.undoes:
            return False
        self.is_read = True  # the body has given up the outcome, even if it is already an error
        if not self.done():
            self.must_stop = True
            self.cancelled_at = self._commands.loop.event_count
            self._commands.pending.pop(self, None)
            if self.kind == "timer" and self._commands.open.pop(self.number, None) is not None:
                self._commands.cancelled_timers.append(self.number)
        return super().cancel(msg)

    def complete_row(self) -> Row:
        """Return the row with its ``inputs``."""
        if self.hash_inputs is not None:
            self.row.inputs, self.hash_inputs = self.hash_inputs(), None
        return self.row

    def check_can_skip(self, ending: wire.Done | wire.Failed) -> None:
        """Raise CodeChanged if this step has changed a variable of the body. Call this only during replay."""
        if ending.changed and self.is_exact:
            raise CodeChanged(
                f"step {ending.number}, {self.row.name}, has changed the workflow's variable {ending.changed},"
                f" which a replay does not repeat; {IF_HARMLESS}; otherwise let the step return the value",
                ending.number,
            )

    def result_in(self, done: wire.Done, memo: Callable[[str], Memo]) -> Any:
        """Decode this command's result. Raises CodeChanged if it does not have the type that the code expects."""
        known, self.known_result = self.known_result, None
        if known and known[0] is done.result:
            return known[1]
        if self.decode is None:
            return None
        try:
            json = msgspec.json.decode(done.result)
            return self.decode(json, done.meta, memo(str(done.number)), (done.result,))
        except TypeError as error:
            raise CodeChanged(
                f"step {done.number}, {self.row.name}: {error}", done.number
            ) from None


class Commands:
    """The pending and open commands of one workflow. ``on_fork`` and ``is_answered`` are passed to ``ForkPoint``."""

    def __init__(
        self,
        loop: BodyLoop,
        on_fork: Callable[[JournalEntry], None],
        is_answered: Callable[[str], bool],
    ) -> None:
        self.loop = loop
        self.pending: dict[Command, None] = {}
        self.open: dict[int, Command] = {}
        self.count = 0  # how many commands the journal has recorded
        self.cancelled_timers: list[int] = []  # the timers cancelled since the last journal entry
        self.discarded: list[int] = []  # commands whose output is yet to be discarded
        self.children = ChildCounts(self._unfinished_children)
        self.fork_point = ForkPoint[Command](on_fork, lambda: self.pending, is_answered)
        self.run_name = ""  # the prefix of new idempotency keys
        self.last_recorded: Command | None = None
        # The loop's ``event_count`` when the body last began work or answered an update.
        self.last_asked_at = 0
        self.captures = Captures()  # of the current replay
        self._redone_ms = 0  # the time of the last ``Redo`` event

    def unfinished(self) -> Iterator[Command]:
        """Yield the open commands, and then the pending ones."""
        return chain(self.open.values(), self.pending)

    def _unfinished_children(self) -> Iterator[Command]:
        return (command for command in self.unfinished() if command.kind in CHILD_KINDS)

    def may_be_running(self) -> bool:
        """Return whether a step or child is open, apart from steps that wait for their retry."""
        now_ms = self.loop.now_ms
        return any(
            command.kind != "timer" and command.at <= now_ms for command in self.open.values()
        )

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

    def close(self) -> None:
        """Drop the calls, which may hold large arguments."""
        for command in self.unfinished():
            command.action = command.hash_inputs = None
        self.last_recorded = None

    # --- entries --------------------------------------------------------------------------------

    def recordable(self, *, is_cancel_held: bool) -> list[Command]:
        """Return the pending commands that the next journal entry may start.

        In two cases, only timers may start:

        - The workflow's cancellation is waiting for running work.
        - A cancelled step or child job has not yet ended.
        """
        if not self.pending:
            return []
        is_held = is_cancel_held or any(
            command.must_stop and command.kind in ("step", "job") for command in self.open.values()
        )
        return [command for command in self.pending if not is_held or command.kind == "timer"]

    def refused(self) -> list[Command]:
        """Return the pending calls that may never start, because their arguments have a set.

        The callee's copy of a set can have another order than the body's, so the body could pair it wrongly with the
        result. An undo is exempt, because nothing reads its result.
        """
        return [
            command for command in self.pending if command.has_new_set and not command.row.undoes
        ]

    def check_none_refused(self) -> None:
        """Raise CodeChanged if a call is refused. An exception in the body would run the workflow's undos."""
        if refused := self.refused():
            raise CodeChanged(
                f"{refused[0].row.name} would get a set, whose order can differ from the workflow's:"
                " pass sorted(items), and take it as a list"
            )

    def describe_in(self, entry: JournalEntry) -> None:
        entry.cancelled = self.cancelled_timers
        if entry.commands and sum(row.kind == "timer" for row in entry.commands) > 1:
            entry.python = matching.PYTHON

    def note_stored(self, commands: Sequence[Command], entry: JournalEntry) -> None:
        for command, row in zip(commands, entry.commands, strict=True):
            self._open(command, row)
        self.cancelled_timers = []

    def _open(self, command: Command, row: Row) -> None:
        """Number a command that the journal has just recorded, and move it from ``pending`` to ``open``.

        A timer fires at the time that the journal has recorded, even if the current code asks for another time.
        """
        self.count += 1
        del self.pending[command]
        self.open[self.count] = command
        command.row, command.hash_inputs = row, None
        command.number = self.count
        command.refusal = None
        command.has_new_set = False
        command.first_number = command.first_number or command.number
        command.key = command.key or f"{self.run_name}.{command.number}"
        self.last_recorded = command
        command.at = row.arguments if row.kind == "timer" else 0
        self.last_asked_at = max(self.last_asked_at, command.asked_at)

    def note_replayed(
        self,
        entry: JournalEntry,
        describe_state: Callable[[], str],
        *,
        is_superseded: bool,
        is_cancel_held: bool,
    ) -> None:
        """Match the commands in a journal entry with the pending ones, and open those.

        Raises CodeChanged if one has no match. ``describe_state()`` then says what the code does instead.
        """
        has_all_timers = not is_superseded and len(entry.commands) < wire.MAX_ENTRY_COMMANDS
        timers = matching.timers_for(entry, self.pending, has_all_timers=has_all_timers)
        for index, row in enumerate(entry.commands):
            command = timers.get(index) or self._command_for(row, describe_state)
            if row.kind == "step" and command.is_exact:
                digests = row.digest, command.row.digest
                self.captures.note(self.count + 1, row.name, command.code, digests)
            self._open(command, row)
            if command.kind == "timer" and command.cancelled():
                # This workflow is a fork. The timer comes from the original workflow's journal, but the fork's code has
                # cancelled it. So do not wait for it.
                del self.open[command.number]
        self.cancelled_timers = []
        if is_superseded:
            return
        # Close the timeouts that the entry lists as cancelled. The replay may not have cancelled them itself, because
        # the entry may come from another version of the code, in which these timeouts were removed.
        for number in entry.cancelled:
            if number in self.open and is_optional(self.open[number].row):
                del self.open[number]
        if has_all_timers and self.pending:
            for command in self.recordable(is_cancel_held=is_cancel_held):
                if is_optional(command.row):
                    # The journal has no timeout for this wait, so drop the one that the current code has added.
                    del self.pending[command]

    def _command_for(self, row: Row, describe_state: Callable[[], str]) -> Command:
        command = None if row.kind == "timer" else matching.command_for(row, self.pending)
        if command is None and (command := self._cancelled_after_fork_point(row)):
            self.pending[command] = None
        if command is None and is_optional(row):
            return self.placeholder(row.digest)
        if command is None and matching.command_for(replace(row, inputs=""), self.pending):
            raise CodeChanged(
                f"step {self.count + 1}, {describe(row)}, now has other values in its arguments; {IF_HARMLESS}"
            )
        if command is None:
            text = f"step {self.count + 1} was {describe(row)}, but now {describe_state()}"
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

    def drop_placeholders(self) -> None:
        self.pending = {command: None for command in self.pending if not command.is_placeholder}
        for number in [number for number, command in self.open.items() if command.is_placeholder]:
            del self.open[number]
            self.cancelled_timers.append(number)

    # --- events ---------------------------------------------------------------------------------

    def on_retry(self, retry: wire.Retry) -> None:
        command = self.open[retry.number]
        command.tries = command.tries._replace(
            failures=command.tries.failures + bool(retry.error),
            last_error=retry.error or command.tries.last_error,
            snooze_reason=retry.snooze_reason,
        )
        command.at = self.loop.now_ms + retry.pause_ms

    def on_requeued(self, requeued: wire.Requeued) -> None:
        command = self.open[requeued.number]
        command.tries = command.tries._replace(failures=0)
        command.at = self.loop.now_ms

    def on_crashed(self, crashed: wire.Crashed) -> None:
        command = self.open[crashed.number]
        command.tries = command.tries._replace(crashes=command.tries.crashes + 1)

    def redo(self) -> None:
        """Make the open steps and children pending again, so that a requeue or a fork repeats them."""
        self._redone_ms = self.loop.now_ms
        for command in [command for command in self.open.values() if command.kind != "timer"]:
            del self.open[command.number]
            command.resumes = command.row.child if command.kind == "workflow" else ""
            command.number = command.at = 0
            command.tries = command.tries._replace(failures=0, crashes=0)
            if not command.done():
                self.pending[command] = None
                command.must_stop = False

    def use_new_keys(self, run_name: str) -> None:
        """In a fork, reset the pending commands, so that they do not get the original workflow's idempotency keys."""
        self.run_name = run_name
        for command in self.pending:
            command.first_number = 0
            command.key = ""
            command.resumes = ""

    def resume_timers(self) -> None:
        """Restart a fork's timers with the time that they had left in the original workflow.

        The original due times may be long past, so the timers would otherwise all fire at once.
        """
        # Only timers are open here, because ``redo`` has already removed all steps and children.
        for number in list(self.open):
            timer = self.open.pop(number)
            self.cancelled_timers.append(number)
            timer.number = 0
            self.pending[timer] = None
        for timer in self.pending:
            if timer.kind == "timer" and not timer.is_fixed:
                at_ms = timer.row.arguments + self.loop.now_ms - self._redone_ms
                timer.row = Row("timer", "", at_ms, timer.row.digest)
