"""Build the commit with which a worker gives up its claim on a workflow. No I/O.

The commit makes the workflow sleep, wait for a worker with compatible code, end, or restart.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from raftq.jobs import job_state, results
from raftq.jobs.definition import JobDefinition, spec_of
from raftq.jobs.incompatible import MAX_INCOMPATIBLE_MS, incompatible_pause_ms
from raftq.model.tasks import Change, Insert, Modification, Task, next_attempt
from raftq.wire.diagnosis import OTHER_CODE_SUFFIX
from raftq.wire.documents import MAX_PROGRESS_BYTES, ReasonCode
from raftq.wire.durations import DAY_MS
from raftq.wire.job_header import ARGUMENT_FIELDS
from raftq.wire.jobs import ON_REQUEST
from raftq.wire.journal import entries as wire
from raftq.wire.journal.forks import (
    default_step,
    fork_advice,
    fork_command,
    last_without_obstacle,
    objection,
    refusal_reason,
    unfinished_undo,
)
from raftq.wire.names import MAX_ATTEMPT
from raftq.worker.outcomes.completions import Completion, Kind
from raftq.worker.outcomes.error_text import format_error, truncate
from raftq.workflows.compatibility import CodeChanged, is_started_job
from raftq.workflows.execution import status
from raftq.workflows.journal import Journal, count_fitting
from raftq.workflows.machine import WorkflowMachine

# If the cluster refuses to enqueue a workflow's children, the workflow tries again after this delay.
REFUSAL_PAUSE_MS: Final = 5_000
MAX_SLEEP_MS: Final = 30 * DAY_MS  # even a workflow without a timer wakes after this time
# How long a deadlocked workflow sleeps. It is then replayed, in case its code has changed or a lock was released.
DEADLOCK_PAUSE_MS: Final = 60_000
DEADLOCKED: Final = (
    "the workflow is deadlocked: it waits for no step, child, timer or signal,"
    " but for something else, such as a lock that other workflows share"
)
TIMED_OUT: Final = "it has reached its timeout"
# A failed child workflow can be resumed only if its journal is below these limits. Resuming copies the whole journal,
# and the copy must fit into one request, together with a journal entry of the parent.
MAX_RESUMED_ENTRIES: Final = 900
MAX_RESUMED_BYTES: Final = 2**20
_FINAL_CHILD: Final = (
    "its failed child cannot be resumed, because that was cancelled, has expired or has no step to repeat,"
    f" or its journal has reached {MAX_RESUMED_ENTRIES} entries or {MAX_RESUMED_BYTES >> 20} MiB;"
    " a fork repeats all steps of the child"
)


class Endings:
    """Builds the commit with which a worker releases or ends the task of a workflow that it has claimed.

    Each commit says how far the worker has read the workflow's inbox. If a newer message has arrived, the cluster does
    not let the workflow sleep or end, so that the message is not missed.
    """

    def __init__(self, function: JobDefinition, task: Task, journal: Journal) -> None:
        self._function = function
        self._task = task
        self._journal = journal
        self.progress: bytes | None = None
        """The progress to store, as JSON. None until it first differs from the progress of the claimed task."""

    def sleep(self, machine: WorkflowMachine, now_ms: int, refusal: str) -> Completion:
        """Return the commit that releases the workflow's task until its next timer or retry.

        If the cluster has refused to enqueue the workflow's children, ``refusal`` is the reason. The workflow then
        wakes within ``REFUSAL_PAUSE_MS`` to try again.
        """
        waits = status.waits_of(machine, now_ms, is_held=False)
        latest = now_ms + MAX_SLEEP_MS
        if refusal:
            waits.problem = self._problem("children_refused", refusal, now_ms)
            latest = now_ms + REFUSAL_PAUSE_MS
        elif (blocked_at := status.blocked_at(machine, waits.phase)) > now_ms:
            latest = min(latest, blocked_at)
        if machine.is_deadlocked():
            waits.problem = self._problem("deadlocked", DEADLOCKED, now_ms)
            latest = now_ms + DEADLOCK_PAUSE_MS
        at = min(waits.until or latest, latest)
        failures = sum(step.tries.failures for step in status.failing_steps(machine))
        change = self._task.change(
            delay=None if at > now_ms else 0,
            at=at if at > now_ms else None,
            attempt=min(failures, MAX_ATTEMPT),
            suspend=True,
            **status.fields_of(waits),
        )
        awaited = [f"signal {' or '.join(waits.signals)}"] if waits.signals else []
        awaited += ["its children"] if waits.children else []
        return self._journal.completion(self._ending("released", change, " and ".join(awaited)))

    def _header_after(self, change: Change) -> Mapping[str, Any] | None:
        """Return the job header to store with a change, or None to keep the current header.

        The header gets the new progress. Its field ``incompatible_since`` is removed, unless the change says that the
        worker's code still does not match the workflow.
        """
        header = change.job_header
        if header is None and change.reason_code != "incompatible":
            header = job_state.final_header(self._task)
        if self.progress is None:
            return header
        header = self._task.job_header if header is None else header
        # When cancelling, do not add a large progress value to the header, because a full store could then refuse the
        # cancellation.
        if change.cancel and len(self.progress) > MAX_PROGRESS_BYTES:
            return header
        return status.with_progress(header, self.progress)

    def _ending(
        self, kind: Kind, change: Change, waits_for: str = "", error: BaseException | None = None
    ) -> Completion:
        change = replace(change, job_header=self._header_after(change), seen=self._journal.seen)
        commit = Modification(changes=[change])
        return Completion(kind=kind, modification=commit, waits_for=waits_for, error=error)

    def _problem(self, code: Any, text: str, now_ms: int) -> wire.StuckReason:
        last = self._journal.last_status.problem
        since = last.since if last is not None and last.code == code else now_ms
        return wire.StuckReason(code, truncate(text), since)

    def code_changed(self, error: CodeChanged, machine: WorkflowMachine, now_ms: int) -> Completion:
        """Release a workflow whose journal does not match this code, so that a worker with other code can claim it.

        If no worker's code has matched for an hour, dead-letter the workflow instead.
        """
        task = self._task
        advice = self._advice_for_mismatch(error, machine)
        problem = self._problem("code_changed", str(error), now_ms)
        # ``problem.since`` may be left over from an earlier mismatch. The worker that wrote the last journal entry had
        # matching code, so the current mismatch began no earlier than that entry.
        problem.since = max(problem.since, machine.entries[-1].time if machine.entries else 0)
        if now_ms - problem.since >= MAX_INCOMPATIBLE_MS:
            err = truncate(
                f"{error}; for an hour, no worker's code has matched the workflow{advice}"
            )
            change = task.change(
                queue=self._function.dead_letter_queue,
                delay=0,
                err=err,
                reason_code="incompatible",
                status=wire.Waits(),
            )
            return self._journal.completion(self._ending("moved", change))
        change = task.change(
            delay=incompatible_pause_ms(now_ms - problem.since) / 1_000,
            err=truncate(f"{error}; the workflow {OTHER_CODE_SUFFIX}{advice}"),
            reason_code="incompatible",
            # A task that has run as a plain job must not start again as a workflow, which would repeat the work. Its
            # count of expired leases may be the only sign that it has run. Releasing the task normally resets that
            # count, so preserve the count for the next worker to see.
            expired_leases=task.expired_leases if is_started_job(task) else None,
            status=wire.Waits(problem=problem),
        )
        return self._journal.completion(self._ending("released", change))

    def _advice_for_mismatch(self, error: CodeChanged, machine: WorkflowMachine) -> str:
        """Return a line for the error message that suggests a ``raftq fork`` command, or "" if no fork would work.

        The suggested fork reuses only the steps that match this code.
        """
        if self._task.parent or not machine.has_started() or unfinished_undo(machine.entries):
            return ""
        if error.step in [done.number for done in machine.withheld.waiting() if not done.changed]:
            return ""  # a fork would repeat the step, and then need the same hint
        if machine.commands.refused():
            return ""  # a fork would make the same call
        step = last_without_obstacle(machine.entries, error.step or machine.commands.count + 1)
        command = fork_command(self._task.id, step)
        return f"\nTo run it with this code from step {step} on: {command}" if step else ""

    def cancelled(self, reason: str, code: ReasonCode = "cancelled") -> Completion:
        """End the workflow as cancelled."""
        change = job_state.cancellation(self._task, reason, code)
        return self._journal.completion(self._ending("done", change))

    def end(self, machine: WorkflowMachine, now_ms: int) -> Completion:
        """Return the commit for a workflow whose function has ended.

        The function may have finished, failed, been cancelled or asked for a restart.
        """
        assert machine.outcome is not None
        state, value = machine.outcome
        if state == "restarted" and not machine.cancellation.is_requested:
            return self._restart(machine, value, now_ms)
        if state == "failed":
            return self._fail(machine, value, now_ms)
        if state == "finished":
            result = results.of_success(self._task, value, machine.started_ms)
            change = job_state.completion(
                self._task, result, spec_of(self._function).config.keep_ms
            )
            return self._journal.completion(self._ending("done", change))
        if machine.cancellation.has_timed_out:
            return self.cancelled(TIMED_OUT, "timed_out")
        return self.cancelled(machine.cancellation.reason or ON_REQUEST)

    def _fail(self, machine: WorkflowMachine, error: BaseException, now_ms: int) -> Completion:
        """Return the commit that moves a failed workflow to its dead-letter queue.

        If the workflow is a child, the cluster ends it instead of dead-lettering it.

        The commit also appends a final journal entry. That entry lists the failed steps and children to run again if
        the workflow is requeued.
        """
        task = self._task
        failure = machine.failure(error)
        # Begin the error with the step's name, without its arguments. Failures are grouped by the start of their error
        # text, so all failures of one step then appear together.
        step = wire.short_name(failure.source)
        err = f"{step}: {format_error(error)}" if step else format_error(error)
        code: ReasonCode = "failed"
        last = wire.JournalEntry(now_ms, [failure.redo])
        if failure.has_undo_failed:
            code = "undo_failed"
        elif failure.needs_fork and not task.parent:
            code = "needs_fork"
            default = default_step([*machine.entries, last])
            named = default if objection(machine.entries, default) else 0
            why = refusal_reason(machine.entries, failure.redo.failed)
            why = _FINAL_CHILD if failure.has_final_child else why
            err += f"\n{fork_advice(task.id, why, step=named)}"
        journal = self._journal
        is_short = journal.length < MAX_RESUMED_ENTRIES and journal.size_bytes < MAX_RESUMED_BYTES
        change = task.change(
            queue=self._function.dead_letter_queue,
            delay=0,
            attempt=next_attempt(task),
            err=truncate(err),
            reason_code=code,
            status=wire.Waits(failed_child=failure.child),
            result=results.of_failure(
                task, error, machine.started_ms, can_resume=is_short and not failure.needs_fork
            ),
        )
        return self._journal.completion(self._ending("moved", change, error=error), [last])

    def _restart(self, machine: WorkflowMachine, call: Insert, now_ms: int) -> Completion:
        """Return the commit that restarts the workflow with the arguments of ``call`` and a new journal.

        The old run's ``flow.progress`` stays on the task until the next claim. If the workflow has just answered a
        client's ``update()`` call, that client may still need to read the progress.
        """
        of_old_run = (*ARGUMENT_FIELDS, job_state.JOBS, *job_state.TEMPORARY_FIELDS)
        header = job_state.without_fields(self._task.job_header, *of_old_run)
        header |= call.job_header or {}
        change = self._task.change(
            delay=0, value=call.value, job_header=header, attempt=0, err="", status=wire.Waits()
        )
        # Go to the back of the queue, so that an endless loop of restarts cannot starve other workflows.
        change = replace(change, snooze="job")
        # Carry unread signals over in the new journal. They must not go into the job header, which any producer can
        # forge.
        events = machine.signals.carried()
        entries = []
        while count := count_fitting(events):
            entries.append(wire.JournalEntry(now_ms, events[:count]))
            events = events[count:]
        return self._journal.completion(self._ending("released", change), entries, is_restart=True)
