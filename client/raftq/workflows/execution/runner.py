"""One claim of a workflow: replay its journal, then append entries and run steps until only waiting is left.

The *machine* is the workflow's state in memory. Each turn of the main loop does the following:

1. It collects events, such as step results and signals, and feeds them to the machine.
2. It appends one journal entry, with these events and the resulting commands (new steps, timers and children).
3. Once the entry is stored, it starts these commands.

If an append fails, the machine has seen events that the journal lacks. So the machine is discarded, and the claim ends.
If an entry leaves this worker nothing to run, the entry is not appended separately. It is sent with the commit that
releases or ends the workflow's task.
"""

import asyncio
import logging
import math
import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from raftq.client.async_client import calls_of
from raftq.errors import DependencyError, RaftqError
from raftq.jobs.definition import JobDefinition
from raftq.jobs.dependencies import aended_jobs
from raftq.jobs.handler import Middleware
from raftq.jobs.serialization.stored_errors import store_error
from raftq.jobs.topics.messages import completed
from raftq.model.tasks import Task
from raftq.wire.job_header import ARGUMENT_FIELDS, InvalidHeader, decode_header
from raftq.wire.jobs import ON_REQUEST
from raftq.wire.journal import entries as wire
from raftq.wire.journal import signals
from raftq.wire.journal.entries import MAX_ENTRIES, MAX_ENTRY_COMMANDS, MAX_JOURNAL_BYTES
from raftq.wire.journal.forks import fork_advice
from raftq.wire.names import MAX_EXPIRED_LEASES, SUSPECT_EXPIRED_LEASES
from raftq.wire.task_logs import LogRecord
from raftq.worker.calls.handlers import Context, channel_of
from raftq.worker.exceptions import CannotContinue, Reject, Snooze
from raftq.worker.execution import WorkerServices
from raftq.worker.logs.attempt_logs import attempt_log
from raftq.worker.logs.contexts import running_task
from raftq.worker.outcomes.completions import Completion
from raftq.worker.outcomes.error_text import headline
from raftq.worker.shared_state import Limit
from raftq.worker.streams import Output
from raftq.workflows import compatibility
from raftq.workflows.attempts import Attempt, StepEnvironment, name_of_attempt
from raftq.workflows.calls.values import to_raw
from raftq.workflows.commands import CHILD_KINDS, INSERTING_KINDS, Command
from raftq.workflows.compatibility import CodeChanged
from raftq.workflows.execution import children, replay_cache, status
from raftq.workflows.execution.endings import Endings
from raftq.workflows.execution.entry_writer import EntryWriter
from raftq.workflows.execution.replay_cache import Cached, ReplayCache
from raftq.workflows.journal import Journal, count_fitting
from raftq.workflows.machine import Body, Identity, WorkflowMachine
from raftq.workflows.patch_inference import replayed

POLL_S: Final = 1.0  # how often the inbox is read, and the status is reported, while a step runs
# How long a workflow function may block the event loop before the supervisor kills the worker. If the workflow's
# timeout is shorter, that timeout applies instead.
MAX_BODY_S: Final = 60.0
# A step fails once the workflow's lease has expired this many times while the step ran. By default, the node
# dead-letters a workflow after ``MAX_EXPIRED_LEASES`` expired leases. This limit is lower, so that the workflow can run
# its undo steps first.
MAX_CRASHES: Final = 5
# When a journal reaches its entry or size limit, the workflow function is cancelled, and the workflow fails. The
# journal must still record the cancellation and the undos, so it may grow to this multiple of the limits.
RESERVE_FACTOR: Final = 1.25
UNDO_BYTES: Final = 512  # the journal space that is reserved for each undo that may have to run
# Once a journal is full, a result above this size is replaced by a failure, unless an undo needs the result.
SMALL_RESULT_BYTES: Final = 512

_log = logging.getLogger("raftq.worker")


@dataclass(frozen=True, kw_only=True, slots=True)
class Program:
    """A workflow function, together with the settings that ``Runner`` needs to run it."""

    function: JobDefinition
    body: Body
    middlewares: Sequence[Middleware]
    timeout_ms: int
    min_cached_events: int
    # The assumed memory use of a suspended workflow function, for the cache's size limit.
    body_bytes: int


class TimedEvent(NamedTuple):
    """An event and when it happened. ``is_message`` says whether it comes from the workflow's inbox."""

    at: int
    event: wire.Event
    is_message: bool = False


class Runner:
    """Runs a workflow for as long as this worker holds its task."""

    def __init__(
        self,
        program: Program,
        cache: ReplayCache,
        services: WorkerServices,
        task: Task,
        context: Context,
    ) -> None:
        self._program = program
        self._cache = cache
        self._services = services
        self._task = task
        self._context = context
        self._header = decode_header(task.job_header)
        self._machine = WorkflowMachine(program.body, Identity(task.id, task.key, task.group))
        self._machine.max_value_bytes = calls_of(services.client).node_limits.value_bytes
        self._journal = Journal(services, task, channel_of(context).stream_writer)
        self._endings = Endings(program.function, task, self._journal)
        self._environment = StepEnvironment(
            program.function, program.middlewares, context, services
        )
        self._run_body = _body_caller(program, services, task)
        self._loop = services.threads.loop
        self._wakeup = asyncio.Event()
        # The events from this worker, such as step results, that are not yet in a journal entry.
        self._events: list[TimedEvent] = []
        # The inbox messages that were fetched together with the journal. None once they have been used.
        self._first_messages: list[LogRecord] | None = None
        # True once the workflow's state (``_machine``) is cached for a later claim, so ``run`` must not close it.
        self._is_cached = False
        # How many entries the machine had when it was taken from the cache, and their estimated memory use.
        self._cached_entries = self._cached_bytes = 0
        self._snoozed: set[int] = set()  # the steps that have snoozed in this claim
        # The exception that ends the claim if the node refuses a step's output (full store or lost lease).
        self._interruption: Snooze | None = None
        self._reported: wire.Waits | None = None  # the last status that this claim has reported
        # The last known ``flow.progress``, kept to detect that the workflow function has changed it.
        self._progress = status.progress_of(task)
        # The next three fields are keyed by the number of an unfinished step, timer or child.
        self._attempts: dict[int, Attempt] = {}
        self._alarms: dict[int, asyncio.TimerHandle] = {}
        # The commands that need no further action: their outcome is in ``_events``, or they were told to stop.
        self._handled: set[int] = set()
        # Polling intervals and clocks.
        self._poll_at_s = self._report_at_s = 0.0
        self._poll_s = POLL_S
        self._min_now_ms = task.modified
        self._clock_offset_ms = task.modified - services.client.clock.monotonic() * 1_000

    def _now_ms(self) -> int:
        """Estimate the cluster's current time, erring on the early side. The worker's wall clock is never used."""
        estimate = round(self._clock_offset_ms + self._services.client.clock.monotonic() * 1_000)
        return max(estimate, self._min_now_ms, self._machine.loop.now_ms)

    def notice_inbox(self) -> None:
        """Wake the runner's main loop, and make it read the workflow's inbox."""
        self._poll_at_s = 0.0
        self._wakeup.set()

    def is_stuck(self) -> bool:
        """Return whether steps are running, and all of them are stuck."""
        return bool(self._attempts) and all(attempt.is_stuck for attempt in self._attempts.values())

    def abandon(self) -> None:
        """End the stuck steps without waiting for their functions."""
        for attempt in list(self._attempts.values()):
            attempt.abandon()

    def _poll_faster(self, _task: Task) -> None:
        self._poll_s = POLL_S / 2
        self._poll_at_s -= self._poll_s
        self._wakeup.set()

    async def run(self) -> Completion:
        """Run the workflow until it ends or has to wait. Return the commit that ends this claim of its task."""
        self._refuse_incomplete_fork()
        # Set the task that log records refer to. With the reason "step_failed", the task's ``attempt`` counts failures
        # of steps rather than of the workflow, so use 0. Omit the task's value, which would otherwise stay in memory
        # for as long as the workflow is cached.
        attempt = 0 if self._task.reason_code == "step_failed" else self._task.attempt
        running_task.set(
            msgspec.structs.replace(self._task, attempt=attempt, value_json=msgspec.UNSET)
        )
        self._poll_at_s = self._report_at_s = self._loop.time() + POLL_S
        entries, self._first_messages = await self._use_cache() or await self._journal.read()
        try:
            if successor := self._header.successor:
                # A fork has replaced this workflow, but someone has moved it back into its queue. So end it again.
                return self._endings.cancelled(f"it was forked as {successor}", "forked")
            new = entries[1:] if self._machine.has_started() else entries
            # Replay runs the arguments' validators again. Do not capture logs meanwhile, to avoid duplicate lines.
            with attempt_log.get().redirected(None):
                self._machine = replayed(self._machine, new, self._run_body)
            if self._machine.has_started():
                self._resume()
            else:
                compatibility.refuse_started_job(self._task)
                self._events.append(TimedEvent(0, await self._start_event()))
            return await self._take_turns()
        except (CodeChanged, Reject) as error:
            is_all_known = len(entries) == self._journal.length
            needs_no_code = is_all_known and compatibility.needs_no_code(entries)
            if needs_no_code and (cancel := await self._journal.find_cancel()):
                return self._endings.cancelled(cancel.text or ON_REQUEST)
            if not isinstance(error, CodeChanged):
                raise
            return self._endings.code_changed(error, self._machine, self._now_ms())
        finally:
            if not self._is_cached:
                self._run_body(self._machine.close)
            await self._abort_work()

    async def _use_cache(self) -> tuple[list[wire.JournalEntry], list[LogRecord]] | None:
        """Continue from the workflow's cached state (its machine), and read what has happened since it was cached.

        Return the journal entries, beginning with the last entry that the machine has seen, and the inbox messages.
        Return None if the cached state is missing or invalid.
        """
        if (cached := self._cache.take((self._task.queue, self._task.id))) is None:
            return None
        try:
            read = await self._journal.read_since(cached.bookmark)
            if read is None or compatibility.supersedes(read[0]):
                return None
            cached.machine.max_value_bytes = self._machine.max_value_bytes
            self._machine = cached.machine
            self._cached_entries = len(cached.machine.entries)
            self._cached_bytes = cached.entries_bytes
            return read
        finally:
            if self._machine is not cached.machine:
                self._run_body(cached.machine.close)

    def _offer_to_cache(self) -> None:
        program = self._program
        machine = self._machine
        task = self._task
        if machine.loop.event_count >= program.min_cached_events and (
            mark := self._journal.bookmark()
        ):
            close = partial(self._run_body, machine.close)
            new = machine.entries[self._cached_entries :]
            entries_bytes = self._cached_bytes + sum(map(replay_cache.estimated_bytes, new))
            cached = Cached(machine, mark, program.body_bytes, entries_bytes, close)
            self._is_cached = self._cache.put((task.queue, task.id), cached, self._cache_until_ms())

    def _cache_until_ms(self) -> float:
        """Return the time by which the workflow must wake to be worth caching.

        In a test, a long sleep takes no time, but a replay after each would be quadratic. So a workflow with many
        claims is replayed only whenever their number has doubled.
        """
        claims = self._task.claims
        if 0 < self._program.min_cached_events < claims and claims.bit_count() > 1:
            return math.inf
        return self._now_ms() + replay_cache.KEEP_S * 1_000

    def _refuse_incomplete_fork(self) -> None:
        if origin := self._header.fork_of:
            advice = fork_advice(self._task.id, "its journal is incomplete", origin[0])
            raise CannotContinue(f"the fork was interrupted\n{advice}", "needs_fork")

    async def _abort_work(self) -> None:
        for alarm in self._alarms.values():
            alarm.cancel()
        for attempt in self._attempts.values():
            attempt.stop()
        # Wait until the stopped attempts have ended. Otherwise the worker could start another task in this workflow's
        # concurrency slot while they still run.
        while self._attempts:
            self._wakeup.clear()
            await self._wakeup.wait()

    def _resume(self) -> None:
        # Any unfinished step may have emitted output in an earlier claim. Tell the stream writer, so that the step's
        # next attempt begins with a ``retry`` event.
        if self._journal.has_stream:
            commands = [*self._machine.commands.open.values(), *self._machine.commands.pending]
            begun = [
                command.first_number
                for command in commands
                if command.kind == "step" and command.first_number
            ]
            steps = map(self._journal.step_in_stream, begun)
            channel_of(self._context).stream_writer().steps_with_output.update(steps)
        if self._machine.commands.fork_point.is_passed:
            forked = wire.Forked(self._program.timeout_ms)
            self._events.append(TimedEvent(0, forked))
        elif self._machine.lineage.id != self._task.id:
            self._events.append(TimedEvent(0, wire.Resumed(self._task.id)))
        for event in status.retry_events(self._machine, self._task, self._journal.last_status):
            self._events.append(TimedEvent(0, event))
        for done in self._machine.withheld.waiting():
            self._handled.add(done.number)
            self._events.append(TimedEvent(0, done))  # ahead of the timers that have expired since
        if self._machine.signals.postponed.since_ms:
            self._events.append(TimedEvent(0, wire.Reread()))
        if self._task.expired_leases:
            self._record_crash()

    def _record_crash(self) -> None:
        """Count an expired lease against the steps that were running."""
        now_ms = self._now_ms()
        steps = self._due_steps(now_ms)
        suspect = self._suspect_step(now_ms)
        # After too many expired leases, the node dead-letters the workflow, and its undos never run. If only one expiry
        # is left, fail every step that has crashed before, so that the workflow can still run its undos.
        is_last_chance = self._task.expired_leases >= MAX_EXPIRED_LEASES - 1
        for command in steps if suspect is None or is_last_chance else [suspect]:
            crashes = command.tries.crashes + 1
            event: wire.Event = wire.Crashed(command.number)
            if crashes >= MAX_CRASHES or (is_last_chance and command.tries.crashes):
                error = RuntimeError(f"{crashes} leases expired during {command.row.name}")
                event = wire.Failed(command.number, store_error(error))
            self._events.append(TimedEvent(0, event))

    def _due_steps(self, now_ms: int) -> list[Command]:
        return [
            c for c in self._machine.commands.open.values() if c.kind == "step" and c.at <= now_ms
        ]

    def _suspect_step(self, now_ms: int) -> Command | None:
        """Return a due step that is suspected of crashing workers, and so must run alone; None if there is none.

        Among several suspects, choose the one that was due first, so that successive claims agree on the step.
        """
        suspects = [
            step for step in self._due_steps(now_ms) if step.tries.crashes >= SUSPECT_EXPIRED_LEASES
        ]
        return min(suspects, key=lambda step: (step.at, step.number), default=None)

    async def _start_event(self) -> wire.Start:
        program = self._program
        task = completed(program.function, self._task) if self._header.topic else self._task
        value = task.value
        if not isinstance(value, dict):
            raise Reject("the value of a workflow is an object with its arguments by name")
        if isinstance(self._header, InvalidHeader):
            raise Reject(self._header.reason)
        ids = self._header.jobs
        if len(task.value_json or b"") > self._machine.max_value_bytes:
            # Read the limit again, because an operator may have raised it.
            limits = await calls_of(self._services.client).learn_limits()
            self._machine.max_value_bytes = limits.value_bytes
        parents = await aended_jobs(program.function.app, ids) if ids else {}
        try:
            max_bytes = self._machine.max_value_bytes + wire.MAX_PAYLOAD_BYTES
            arguments = to_raw(value, max_bytes)
            if arguments != task.value_json:  # the value's floats may lack digits
                arguments = to_raw(task.value_json, max_bytes)
            fields = task.job_header
            header = to_raw(
                {name: fields[name] for name in ARGUMENT_FIELDS if name in fields}, max_bytes
            )
            # Other jobs can be passed as arguments. Check that their results fit into the rest of the start entry.
            to_raw(parents, max_bytes - len(arguments) - len(header))
        except RaftqError as error:
            raise Reject(f"the arguments of the workflow cannot be stored: {error}") from None
        return wire.Start(
            arguments, self._journal.run, program.timeout_ms, dict(parents), header=header
        )

    async def _take_turns(self) -> Completion:
        machine = self._machine
        context = self._context
        writer = EntryWriter(
            self._services.client,
            self._task,
            self._journal,
            machine,
            self._header_for,
            self._postponed_steps,
        )
        while True:
            self._wakeup.clear()
            now_ms, events = await self._collect()
            message_count = sum(each.is_message for each in events)
            fed = self._feed(now_ms, self._within_limits(now_ms, events))
            await self._discard_output()
            self._journal.only_signals = machine.signals.accepted_names()
            expects_messages = self._expects_messages(message_count)
            if fed and not expects_messages and self._is_last_entry(now_ms, fed):
                writer.defer(now_ms, fed, message_count)
                return self._end_claim(writer)
            has_appended = await writer.append(now_ms, fed, message_count)
            if self._interruption is not None:
                raise self._interruption
            if self._has_recovered_from_crashes():
                # Release the task, which resets its count of expired leases. The workflow is then no longer suspected
                # of crashing workers, and can run beside other tasks again.
                raise Snooze(0)
            await self._begin_work()
            self._report(writer)
            if expects_messages and not context.is_worker_stopping:
                self._poll_at_s = 0.0
            elif self._events or (has_appended and writer.has_more_to_store()):
                continue
            elif self._attempts:
                poll = self._loop.call_later(self._poll_at_s - self._loop.time(), self.notice_inbox)
                try:
                    await self._wakeup.wait()
                finally:
                    poll.cancel()
            elif self._journal.unread or self._postponed_steps():
                raise Snooze(0)
            elif context.is_worker_stopping or not self._due_timers(self._now_ms()):
                return self._end_claim(writer)

    async def _discard_output(self) -> None:
        """Tell the stream's readers to discard the output of steps and children that have failed or are unused.

        This happens before the journal records the end of those steps. In the opposite order, a crash in between would
        leave the output in effect.
        """
        if not self._machine.commands.discarded:
            return
        writer = channel_of(self._context).stream_writer()
        numbers = self._machine.commands.discarded
        steps = [*map(self._journal.step_in_stream, numbers)]
        self._machine.commands.discarded = []
        if not self._journal.has_stream:
            steps = [step for step in steps if step in writer.steps_with_output]
        error = await writer.discard(steps) if steps else None
        # Ignore the error during a cancellation, which must succeed even if the cluster's storage is full.
        if error is not None and not self._machine.cancellation.is_requested:
            raise error

    def _expects_messages(self, message_count: int) -> bool:
        """Return whether the inbox has more messages, or soon will because children are ending in quick succession.

        If so, the caller reads the inbox again, which is cheaper than ending the claim and replaying in a new one.
        """
        kinds = (command.kind for command in self._machine.commands.open.values())
        is_busy = message_count > 1 and any(kind in CHILD_KINDS for kind in kinds)
        return is_busy or self._journal.unread > message_count

    def _is_last_entry(self, now_ms: int, fed: list[wire.Event]) -> bool:
        """Return whether this worker has nothing left to do for the workflow once the events in ``fed`` are stored."""
        machine = self._machine
        commands = self._machine.recordable()
        is_busy = self._attempts or self._events or len(commands) > MAX_ENTRY_COMMANDS
        if is_busy or machine.commands.refused():
            return False
        if machine.outcome is None and _result_bytes(fed) > wire.MAX_PAYLOAD_BYTES:
            # Avoid ending the claim with a large journal entry, which is expensive to read. The next claim rereads the
            # last entry to check that the cached workflow state is still valid.
            return False
        if len(machine.signals.replies.for_entry()) < len(
            machine.signals.replies.unstored
        ) or not machine.decoded.fit(fed):
            return False
        if machine.output and len(machine.output.for_entry()) < len(machine.output):
            return False
        if machine.outcome is not None and machine.outcome.state == "restarted":
            # A restart begins a new journal, whose name (``Journal.run``) depends on the position at which the old
            # journal ends. So append the entry for ``fed`` first, separately from the commit that restarts the
            # workflow.
            return False
        return all(
            (command.kind in CHILD_KINDS and not command.resumes and children.add_cost(command))
            or (command.kind == "timer" and command.row.arguments > now_ms)
            for command in commands
        ) and all(self._only_waits(command, now_ms) for command in machine.commands.open.values())

    def _only_waits(self, command: Command, now_ms: int) -> bool:
        if command.kind not in CHILD_KINDS:
            # Treat a snoozed step as waiting, even with a delay of zero. Otherwise a step that polls by snoozing would
            # never give up the worker's slot.
            is_delayed = command.at > now_ms or command.number in self._snoozed
            return is_delayed and not command.must_stop
        must_cancel = command.must_stop and command.number not in self._handled
        return bool(command.row.child) and not must_cancel

    def _report(self, writer: EntryWriter) -> None:
        """Send the workflow's status and progress to the node, if they have changed and a report is due.

        If the claim ends before the first report is due, they are stored only by the commit that releases or ends the
        workflow's task.
        """
        if self._loop.time() < self._report_at_s:
            return
        # Allow the next report after half of the poll interval. With the full interval, a poll that comes slightly
        # early would skip its report.
        self._report_at_s = self._loop.time() + POLL_S / 2
        waits = status.waits_of(self._machine, self._now_ms(), is_held=True)
        if waits != self._reported and not writer.refusal:
            self._reported = waits
            channel_of(self._context).change_status(status.fields_of(waits))
        if self._note_progress():
            header = status.with_progress(self._task.job_header, self._progress)
            channel_of(self._context).change_contents(job_header=header)

    def _note_progress(self) -> bool:
        """Return whether ``flow.progress`` has changed. If so, give the new value to ``_endings`` to commit later."""
        has_changed = self._machine.progress != self._progress
        if has_changed:
            self._progress = self._endings.progress = self._machine.progress
        return has_changed

    def _header_for(self, entry: wire.JournalEntry) -> dict[str, Any] | None:
        """Return a header with the new progress if the entry consumes or answers a signal; otherwise None.

        The progress must be stored in the same request as the journal entry, because the signal's sender may read the
        progress as soon as the entry is stored.
        """
        is_awaited = entry.read or entry.held or entry.replies
        if is_awaited and (self._note_progress() or self._endings.progress):
            return status.with_progress(self._task.job_header, self._progress)
        return None

    def _end_claim(self, writer: EntryWriter) -> Completion:
        self._machine.withheld.check()
        self._machine.commands.check_none_refused()
        self._note_progress()
        if not self._machine.is_over():
            # If the last journal entry is large, add an empty entry, which is cheap to read. The next claim rereads the
            # last entry to check that the cached workflow state is still valid.
            if self._journal.ends_with_large_entry() and not self._machine.recordable():
                writer.defer(self._now_ms(), [], 0)
            completion = self._endings.sleep(self._machine, self._now_ms(), writer.refusal)
            self._offer_to_cache()
            return completion
        self._warn_about_unread_signals()
        if self._machine.has_succeeded():
            self._log_unread_failures()
        return self._endings.end(self._machine, self._now_ms())

    def _log_unread_failures(self) -> None:
        """Log one line for each name. The loser of a race is only a warning, because ignoring it can be correct."""
        by_name: dict[str, list[tuple[Command, BaseException]]] = {}
        for command, error in self._machine.failures.unread():
            by_name.setdefault(command.row.name, []).append((command, error))
        for name, failures in by_name.items():
            command, error = min(failures, key=lambda each: each[0].was_waited_for)
            _log.log(
                logging.WARNING if command.was_waited_for else logging.ERROR,
                "task %s of %s has never awaited %s, which has failed%s: %s",
                self._task.id,
                self._task.queue,
                name,
                f" in {len(failures)} calls" if len(failures) > 1 else "",
                headline(error)[:300],
            )

    def _warn_about_unread_signals(self) -> None:
        for name in dict.fromkeys(signal.name for signal in self._machine.signals.held().values()):
            _log.warning(
                "task %s of %s has never read the signal %s: flow.receive() took it,"
                " but the workflow never awaited that call. Cancel a receive that has lost a race",
                self._task.id,
                self._task.queue,
                name,
            )

    def _has_recovered_from_crashes(self) -> bool:
        """Return whether the workflow is suspected of crashing workers, but all steps involved have now ended."""
        return (
            self._task.expired_leases >= SUSPECT_EXPIRED_LEASES
            and not (self._attempts or self._events)
            and not any(command.tries.crashes for command in self._machine.commands.open.values())
        )

    def _postponed_steps(self) -> list[Command]:
        """Return the pending steps that a stopping worker leaves to the next claim.

        These steps are kept out of the journal for now. Once recorded, a step would run even if the workflow were
        cancelled before the next claim.
        """
        commands = self._machine.recordable() if self._context.is_worker_stopping else ()
        return [command for command in commands if command.kind == "step"]

    # --- events ---------------------------------------------------------------------------------

    def _due_timers(self, now_ms: int) -> list[Command]:
        return [
            c for c in self._machine.commands.open.values() if c.kind == "timer" and c.at <= now_ms
        ]

    async def _collect(self) -> tuple[int, list[TimedEvent]]:
        """Return the timestamp for the next journal entry, and the events for that entry, sorted by cluster time."""
        now_ms = self._now_ms()
        events: list[TimedEvent] = []
        if (messages := await self._read_inbox(now_ms)) is not None:
            events = self._events_of(messages)
            now_ms = max(now_ms, events[-1].at) if events else now_ms
            complete_ms = events[-1].at - 1 if len(messages) < self._journal.unread else now_ms
            timers = self._due_timers(complete_ms)
            events += [TimedEvent(timer.at, wire.Done(timer.number)) for timer in timers]
        own, self._events = self._events, []
        events += own
        if len(events) > 1:
            events.sort(key=lambda each: each.at)
            count = count_fitting([each.event for each in events])
            # Some events may not fit into the entry. Put this worker's own events back, for the next call. Inbox
            # messages and timers can be dropped, because the next call finds them again.
            if left := {id(each) for each in events[count:]}:
                self._events = [each for each in own if id(each) in left]
                del events[count:]
        return now_ms, events

    async def _read_inbox(self, now_ms: int) -> list[LogRecord] | None:
        """Return the oldest inbox messages, or None if no read is due.

        The inbox is also read whenever a timer is due. Otherwise the workflow could see the timer fire before it sees a
        message that has arrived earlier.
        """
        messages, self._first_messages = self._first_messages, None
        read_ms = -1 if messages is None else self._task.modified
        is_timer_due = any(timer.at > read_ms for timer in self._due_timers(now_ms))
        if not (is_timer_due or self._loop.time() >= self._poll_at_s):
            return messages
        self._poll_at_s = self._loop.time() + self._poll_s
        return await self._journal.read_inbox()

    def _events_of(self, messages: Sequence[LogRecord]) -> list[TimedEvent]:
        """Convert inbox messages to events.

        A message may report the outcome of a child that is no longer awaited, as after a restart. Its event gets the
        command number 0, and is ignored later.

        Each event's time is at least that of the previous event, so that sorting by time keeps the inbox's order. The
        messages' own times can go backwards if the workflow has moved to a shard whose clock is behind.
        """
        commands = (
            {command.row.child: command for command in self._machine.commands.open.values()}
            if messages
            else {}
        )
        events = []
        at = 0
        for record in messages:
            at = max(at, record.at)
            event: wire.Event
            if record.type == "outcome":
                command = commands.get(record.id)
                event = wire.Stopped(0) if command is None else self._end_of_child(command, record)
            elif record.type == "cancel":
                has_events = any(not isinstance(each.event, wire.Reread) for each in self._events)
                is_idle = not (self._attempts or has_events)
                event = wire.Cancel(record.sender, record.text, record.at if is_idle else 0)
            elif record.type == "signal":
                event = signals.event_of(record)
            else:
                raise CodeChanged(f"a message of the type {record.type!r} needs a newer raftq")
            events.append(TimedEvent(at, event, is_message=True))
        return events

    def _end_of_child(self, command: Command, outcome: LogRecord) -> wire.Event:
        # The outcome says whether there is output to discard. The code cannot, because a deploy may change ``stream=``.
        if outcome.name:
            command.has_output = True
            channel_of(self._context).stream_writer().steps_with_output.add(outcome.name)
        return children.event_of(outcome, command, self._machine.max_value_bytes)

    def _feed(self, now_ms: int, events: Sequence[TimedEvent]) -> list[wire.Event]:
        """Pass events to the workflow function, and return the events that were passed.

        An event is skipped if its command (such as a step or a timer) has already ended.
        """
        fed: list[wire.Event] = []
        for _, event, _ in events:
            if isinstance(event, wire.CommandEvent):
                if event.number not in self._machine.commands.open:
                    continue  # the command has already ended, for example a cancelled timer
                if isinstance(event, wire.Done) and self._machine.withheld.take(event):
                    continue
                self._handled.discard(event.number)
                if alarm := self._alarms.pop(event.number, None):
                    alarm.cancel()
            fed.append(wire.Duplicate() if self._machine.signals.is_duplicate(event) else event)
            with self._machine.log.redirected(attempt_log.get().lines):
                self._run_body(self._machine.feed, now_ms, fed[-1])
        return fed

    # --- limits ---------------------------------------------------------------------------------

    def _within_limits(self, now_ms: int, events: Sequence[TimedEvent]) -> Sequence[TimedEvent]:
        """Return the events to store, which are unchanged unless the journal is full.

        If the journal is full, add an event that cancels the workflow function. Also drop signals and large results, to
        leave the remaining space for the undos.
        """
        machine = self._machine
        length = self._journal.length
        size_bytes = self._journal.size_bytes
        undos = len(machine.compensation.undos)
        if length + undos < MAX_ENTRIES and size_bytes + undos * UNDO_BYTES < MAX_JOURNAL_BYTES:
            return events
        error = Reject(
            f"the journal has reached {MAX_ENTRIES:,} entries or {MAX_JOURNAL_BYTES >> 20} MiB:"
            " call flow.restart(…) when flow.is_long()"
        )
        if max(length / MAX_ENTRIES, size_bytes / MAX_JOURNAL_BYTES) >= RESERVE_FACTOR:
            advice = fork_advice(self._task.id, "its journal is full", step=1)
            raise CannotContinue(f"{error}\n{advice}", "undo_failed" if undos else "needs_fork")
        machine.signals.replies.drop_larger(SMALL_RESULT_BYTES, "the workflow's journal is full")
        kept = [
            each._replace(event=self._without_large_result(each.event, error))
            for each in events
            if not isinstance(each.event, wire.Signal)
        ]
        if machine.outcome is None and not machine.cancellation.is_requested:
            kept.append(TimedEvent(now_ms, wire.Full(str(error))))
            kept.sort(key=lambda each: isinstance(each.event, wire.CommandEvent))
        return kept

    def _without_large_result(self, event: wire.Event, error: Reject) -> wire.Event:
        command = self._with_expendable_result(event)
        return event if command is None else wire.Failed(command.number, store_error(error))

    def _with_expendable_result(self, event: wire.Event) -> Command | None:
        """If the event is a large result that no undo needs, return its command; otherwise None.

        Such a result may be dropped when space runs out.
        """
        if isinstance(event, wire.Done) and len(event.result) > SMALL_RESULT_BYTES:
            command = self._machine.commands.open.get(event.number)
            if command is not None and not (command.undo or command.row.undoes):
                return command
        return None

    def _with_failed_attempt(self, event: wire.Event) -> Command | None:
        """If the event is the failure of an attempt, return its command; otherwise None."""
        if isinstance(event, wire.Failed) or (isinstance(event, wire.Retry) and event.error):
            return self._machine.commands.open.get(event.number)
        return None

    # --- work -----------------------------------------------------------------------------------

    async def _begin_work(self) -> None:
        """Start or stop each unfinished step, timer and child that the journal has recorded, as its state requires.

        This is idempotent, so it also resumes the work of an earlier claim.
        """
        # A validator may return a different value on replay, and a step's arguments may depend on that value. So start
        # work only after the journal has stored all results of validators.
        if self._machine.decoded.unstored:
            return
        now_ms = self._now_ms()
        suspect = self._suspect_step(now_ms)
        for number, command in list(self._machine.commands.open.items()):
            if number in self._handled:
                continue
            if command.kind in INSERTING_KINDS:
                await self._follow_child(command)
            else:
                may_start = suspect is None or (command is suspect and not self._attempts)
                self._follow_step_or_timer(command, now_ms, may_start=may_start)

    def _follow_step_or_timer(self, command: Command, now_ms: int, *, may_start: bool) -> None:
        number = command.number
        if number in self._attempts:
            if command.must_stop and command.undo is None:
                self._attempts[number].stop()
            elif self._machine.cancellation.is_held() and not command.row.undoes:
                self._attempts[number].is_workflow_cancelled = True
        elif command.must_stop and (command.undo is None or command.at > now_ms):
            self._end_command(wire.Stopped(number))
        elif command.at > now_ms:
            if number not in self._alarms:
                delay_s = (command.at - now_ms) / 1_000
                self._alarms[number] = self._loop.call_later(delay_s, self._ring, command)
        elif command.kind == "timer":
            self._wakeup.set()
        elif may_start and not self._context.is_worker_stopping:
            step = self._journal.step_in_stream(command.first_number)
            writer = channel_of(self._context).stream_writer()
            writer.watch = self._poll_faster
            output = writer.output(step)
            channel_of(self._context).steps = self
            self._journal.has_run_steps = True
            self._attempts[number] = Attempt(
                self._environment, command, output, partial(self._end_attempt, output)
            )

    async def _follow_child(self, command: Command) -> None:
        number = command.number
        child = command.row.child
        if command.row.refusal is not None:
            self._end_command(wire.Failed(number, command.row.refusal))
        elif command.kind == "enqueue" and command.undo is not None and not child:
            # Nothing was enqueued, because another job holds the key. Fail the enqueue. The other job is no substitute
            # for the new one, because an undo may already have reversed that job's work.
            error = DependencyError(
                f"the key of an enqueue with undo= is in use in {command.row.name}:"
                " catch DependencyError where duplicates are expected"
            )
            self._end_command(wire.Failed(number, store_error(error)))
        elif command.kind == "enqueue":
            self._end_command(wire.Done(number, to_raw(child)))
        elif not child and command.resumes:
            self._end_command(wire.Stopped(number))
        elif not child:
            error = DependencyError(f"the key of the child is in use in {command.row.name}")
            self._end_command(wire.Failed(number, store_error(error)))
        elif command.must_stop:
            self._handled.add(number)
            await children.cancel(self._services.client, command)

    def _end_attempt(self, output: Output, event: Any) -> None:
        """Queue ``event``, the outcome of a step's attempt, for the next journal entry.

        There is one exception: the node may have refused the step's streamed output, because the cluster's storage is
        full or this worker has lost the lease. Then discard the event, and make the main loop release the workflow's
        task.
        """
        self._end_command(event)
        if isinstance(event, wire.Retry) and not event.error:
            self._snoozed.add(event.number)
        if command := self._with_expendable_result(event) or self._with_failed_attempt(event):
            self._journal.unstored_attempts[command.number] = name_of_attempt(command)
        if not self._attempts:
            channel_of(self._context).steps = None
        elif self.is_stuck():
            self._services.notify()
        if isinstance(output.error, Snooze):
            self._events.pop()
            self._interruption = output.error

    def _end_command(self, event: Any) -> None:
        self._attempts.pop(event.number, None)
        self._handled.add(event.number)
        self._events.append(TimedEvent(self._now_ms(), event))
        self._wakeup.set()

    def _ring(self, command: Command) -> None:
        if command.number in self._machine.commands.open:
            # The timer or delayed step was waiting until ``command.at``. Make ``_now_ms`` return at least that time,
            # because a test's clock may stand still.
            self._min_now_ms = max(self._min_now_ms, command.at)
            self._wakeup.set()


def _body_caller(program: Program, services: WorkerServices, task: Task) -> Callable[..., object]:
    """Return a wrapper, ``call(method, *args)``, for the machine methods that run the workflow function.

    If the worker has a supervisor, the wrapper gives each call a deadline. The supervisor can then notice that the
    workflow function blocks.
    """
    if services.shared is None:
        return operator.call
    timeout_s = min(program.timeout_ms / 1_000 or MAX_BODY_S, MAX_BODY_S)
    return partial(services.shared.call_on_loop, Limit(task.id, task.claims, timeout_s, "body"))


def _result_bytes(events: Sequence[wire.Event]) -> int:
    """Return the size of the results and arguments in some events."""
    results = [len(event.result) for event in events if isinstance(event, wire.Done)]
    return sum(results) + sum(
        len(event.arguments) + len(event.header)
        for event in events
        if isinstance(event, wire.Start)
    )
