"""The commits that end a claim of a workflow: it sleeps, waits for other code, ends, or restarts. Pure."""

from dataclasses import replace
from typing import Any, Final

from raftq.jobs import job_state
from raftq.jobs.children import end_of_failed_child
from raftq.jobs.definition import JobDefinition
from raftq.jobs.incompatible import MAX_INCOMPATIBLE_MS, incompatible_pause_ms
from raftq.jobs.serialization.header import ZONES
from raftq.model.docs import DocInsert
from raftq.model.tasks import Change, Insert, Modification, Task, next_attempt
from raftq.wire import workflows as wire
from raftq.wire.diagnosis import OTHER_CODE_SUFFIX
from raftq.wire.durations import DAY_MS
from raftq.wire.forks import fork_advice
from raftq.worker.completions import Completion
from raftq.worker.error_text import format_error, truncate
from raftq.workflows import store
from raftq.workflows.compatibility import CodeChanged, is_started_job
from raftq.workflows.journal import Journal, count_fitting
from raftq.workflows.machine import CHILD_KINDS, Machine

REFUSAL_PAUSE_MS: Final = 5_000  # before refused children are tried again
MAX_SLEEP_MS: Final = 30 * DAY_MS  # also without a timer
TIMED_OUT: Final = "it has reached its timeout"
MAX_LISTED: Final = 100  # signals and children in ``Waits``


class Endings:
    """Builds the commits for one claim of a task. Each fails if mail has come since the mailbox was read."""

    def __init__(self, function: JobDefinition, task: Task, journal: Journal, keep_ms: int) -> None:
        self._function, self._task, self._journal, self._keep_ms = function, task, journal, keep_ms

    def sleep(self, machine: Machine, now_ms: int, refusal: str) -> Completion:
        """Release the task until its next timer or retry. ``refusal`` says why children could not be enqueued."""
        commands = machine.open.values()
        times = [max(1, command.at) for command in commands if command.kind in ("timer", "step")]
        names = dict.fromkeys(name for names in machine.receivers.values() for name in names)
        waits = wire.Waits(
            self._task.id,
            signals=list(names)[:MAX_LISTED],
            children=[c.row.child for c in commands if c.kind in CHILD_KINDS][:MAX_LISTED],
            until=min(times, default=0),
            problem=self._problem("children_refused", refusal, now_ms) if refusal else None,
        )
        at = min([*times, now_ms + (REFUSAL_PAUSE_MS if refusal else MAX_SLEEP_MS)])
        change = self._task.change(
            delay=None if at > now_ms else 0, at=at if at > now_ms else None, attempt=0, err=refusal
        )
        commit = self._journal.final_commit(change, waits)
        awaited = [f"the signal {' or '.join(waits.signals)}"] if waits.signals else []
        awaited += ["its children"] if waits.children else []
        return Completion(kind="released", modification=commit, waits_for=" and ".join(awaited))

    def _problem(self, code: Any, text: str, now_ms: int) -> wire.StuckReason:
        last = self._journal.last_problem()
        since = last.since if last is not None and last.code == code else now_ms
        return wire.StuckReason(code, truncate(text), since)

    def code_changed(self, error: CodeChanged, now_ms: int, progress_ms: int) -> Completion:
        """Leave the workflow to a worker with other code, as with an incompatible job. Dead-letter it after an hour.

        ``progress_ms`` is the time of its last entry. The claim that wrote it may have ended without clearing the problem.
        """
        task = self._task
        problem = self._problem("code_changed", str(error), now_ms)
        problem.since = max(problem.since, progress_ms)
        if now_ms - problem.since >= MAX_INCOMPATIBLE_MS:
            err = truncate(f"{error}; for an hour, no worker's code has matched the workflow")
            change = task.change(queue=self._function.dead_letter_queue, delay=0, err=err)
            commit = self._journal.final_commit(change, wire.Waits(task.id))
            return Completion(kind="moved", modification=commit)
        change = task.change(
            delay=incompatible_pause_ms(now_ms - problem.since) / 1_000,
            err=truncate(f"{error}; the workflow {OTHER_CODE_SUFFIX}"),
            # They may be all that shows that it has run as a job.
            expired_leases=task.expired_leases if is_started_job(task) else None,
        )
        commit = self._journal.final_commit(change, wire.Waits(task.id, problem=problem))
        return Completion(kind="released", modification=commit)

    def marked(self) -> Completion:
        """Release the task with a header that makes it a workflow. From then on, no worker runs it as a job."""
        task = self._task
        header = job_state.without_fields(job_state.header_of(task), job_state.INCOMPATIBLE_SINCE)
        value = job_state.with_header(task.value, header | {wire.IS_WORKFLOW: True})
        change = task.change(delay=0, value=value, err="")
        return Completion(kind="released", modification=Modification(changes=[change]))

    def cancelled(self, reason: str) -> Completion:
        """Cancel a workflow without running its body."""
        change = job_state.cancellation(self._task, self._function.queue, self._keep_ms, reason)
        return Completion(kind="done", modification=Modification(changes=[change]))

    def end(self, machine: Machine, now_ms: int) -> Completion:
        """Store the outcome of a workflow that is over, or begin its next journal."""
        assert machine.outcome is not None
        state, value = machine.outcome
        if state == "restarted" and not machine.is_cancel_requested:
            return self._restart(machine, value, now_ms)
        if state == "failed":
            return self._fail(machine, value, now_ms)
        task, queue = self._task, self._function.queue
        if state != "finished":
            reason = TIMED_OUT if machine.has_timed_out else job_state.ON_REQUEST
            change = replace(job_state.move_to_done(task, queue, self._keep_ms), cancel=reason)
            return self._done(machine, change)
        return self._done(machine, job_state.move_to_done(task, queue, self._keep_ms, **value))

    def _done(self, machine: Machine, change: Change, *entries: DocInsert) -> Completion:
        """A requested rerun is the next use of the key, which this commit frees."""
        task, inserts = self._task, []
        if (rerun := machine.rerun) is not None:
            again = Insert(
                task.queue,
                rerun.arguments,
                at=rerun.at,
                delay=None if rerun.delay_ms is None else rerun.delay_ms / 1_000,
                group=task.group,
                priority=task.priority,
                key=task.key,
                if_key_exists="keep",
            )
            if rerun.expires_ms:
                keep = self._keep_ms / 1_000 or None
                again = replace(again, expires=rerun.expires_ms / 1_000, keep=keep)
            inserts = [again]
        commit = self._journal.final_commit(change, wire.Waits(task.id), entries, inserts)
        return Completion(kind="done", modification=commit)

    def _fail(self, machine: Machine, error: BaseException, now_ms: int) -> Completion:
        """Dead-letter a workflow, unless it is a child. The last entry says what a requeue repeats."""
        task, journal, failure = self._task, self._journal, machine.failure(error)
        last = wire.Entry(now_ms, [failure.redo])
        doc = store.entry_doc(journal.queue, journal.run, journal.length, last)
        if change := end_of_failed_child(task, format_error(error), error):
            return self._done(machine, change, doc)
        # Failures are grouped by the start of their error, so it names the step, but none of its arguments.
        step = failure.source.replace("/", ".").rpartition(".")[2]
        err = f"{step}: {format_error(error)}" if step else format_error(error)
        if failure.needs_fork:
            err += f"\n{fork_advice(task.id, 'no step would run again')}"
        change = task.change(
            queue=self._function.dead_letter_queue,
            delay=0,
            attempt=next_attempt(task),
            err=truncate(err),
        )
        commit = journal.final_commit(change, wire.Waits(task.id), [doc])
        return Completion(kind="moved", modification=commit, error=error)

    def _restart(self, machine: Machine, value: dict[str, Any], now_ms: int) -> Completion:
        task, journal = self._task, self._journal
        uid, _, restarts = journal.run.partition(".")
        of_arguments = (ZONES, job_state.JOBS, job_state.START_DEADLINE)
        header = job_state.without_fields(job_state.header_of(task), *of_arguments)
        header |= job_state.header_of_value(value) | {wire.RESTARTS: int(restarts) + 1}
        change = task.change(delay=0, value=job_state.with_header(value, header), attempt=0, err="")
        # Unread signals go into the journal. In the header, a client that may insert tasks could forge them.
        run, events, docs = wire.run_of(uid, header), machine.carried(), list[DocInsert]()
        while count := count_fitting(events):
            entry, events = wire.Entry(now_ms, events[:count]), events[count:]
            docs.append(store.entry_doc(journal.queue, run, len(docs), entry))
        sweep = Insert(journal.queue + wire.CHORES_SUFFIX, wire.Sweep(task.id, uid, journal.run))
        commit = journal.final_commit(change, wire.Waits(task.id), docs, [sweep])
        return Completion(kind="released", modification=commit)
