"""Find the workflows that are stuck without having failed. ``diagnostics.problems`` reports them.

The problem ``code_mismatch`` means that no worker's code matches a workflow's journal, or a job's arguments. The
problem ``workflows_blocked`` means one of these:

- The workflow waits for a dead-lettered child.
- The cluster refuses to insert the workflow's children.
- The workflow is deadlocked.
- The workflow cannot restart, because work that it has not awaited is still running.
- The workflow has returned, but such work is still running after the workflow's timeout.
- The workflow waits for a signal that it has dropped or postponed.

The search uses the indexes of errors and of dropped signals, so its cost does not grow with the number of healthy
workflows.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from sys import maxsize
from typing import Final, NamedTuple

from msgspec import MsgspecError, json

from raftq.safe_text.command_line import command_line
from raftq.wire.diagnosis import Problem
from raftq.wire.job_header import raw_header
from raftq.wire.journal.entries import StuckReason
from raftq.wire.names import work_queue_of
from raftq_cluster.apis.diagnostics.local_reads import read, tasks_by_id
from raftq_cluster.apis.diagnostics.thresholds import MAX_PROBLEMS_PER_KIND, MAX_QUEUES, STUCK_MS
from raftq_cluster.apis.diagnostics.waiting_reasons import code_mismatch_advice
from raftq_cluster.apis.workflows.rules import waits_of
from raftq_cluster.core.events import first_line
from raftq_cluster.core.field_types import OptionalFields, job_header_of, reason_code_of
from raftq_cluster.core.outcomes import Failure, TaskRow
from raftq_cluster.core.permissions import EVERYWHERE, READ
from raftq_cluster.core.queries import (
    DeadChildren,
    Failures,
    Statuses,
    Tasks,
    WorkflowFunctions,
    Workflows,
)
from raftq_cluster.core.stored_value import loaded
from raftq_cluster.core.tables.indexes.error_masks import long_line
from raftq_cluster.core.tables.indexes.workflow_index import DROPPED_FIELD
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.refusals import Refusal

# At most this many distinct errors are examined, starting with the most frequent.
MAX_ERRORS: Final = 1_000
# At most this many workflows with a dropped signal are examined, starting with the newest.
MAX_DROPPED: Final = 1_000


class _Stuck(NamedTuple):
    """Tasks that have the same error, and cannot continue."""

    reason: StuckReason
    failure: Failure
    is_workflow: bool
    task: TaskRow  # the newest of these tasks


async def workflow_problems(
    service: ServiceApi, now_ms: int, only: Collection[str]
) -> tuple[list[Problem], set[tuple[str, str]]]:
    """Report the stuck workflows and jobs that the client may read.

    If ``only`` is not empty, report only the queues that it names.

    The second result has the ``(queue, error)`` pairs that these problems cover, so that the caller does not report the
    same errors again.
    """
    # The client may not be allowed to read a workflow's children, so read the details with the node's permissions. The
    # errors themselves are read with the client's permissions.
    node = service.with_permissions(READ, EVERYWHERE)
    query = Failures(patterns=(), limit=MAX_ERRORS, retried=True)
    problems = []
    explained = set()
    for queue, rows in _by_queue(await read(service, query)).items():
        if not only or queue in only:
            for problem, stuck in _stuck_problems(
                queue, await _stuck_in(node, queue, rows), now_ms
            ):
                problems.append(problem)
                explained |= {(queue, item.failure.error) for item in stuck}
    for queue, children in (await read(node, DeadChildren())).items():
        is_waiting = queue == work_queue_of(queue) and (not only or queue in only)
        if is_waiting and await service.allows(READ, queue):
            problems.append(await _dead_child_problem(service, queue, children))
    names = [name for name in await read(node, WorkflowFunctions()) if not only or name in only]
    for problem in await _dropped_signal_problems(node, names):
        problems += [problem] if await service.allows(READ, problem.queue) else []
    return sorted(problems, key=lambda problem: -problem.tasks)[
        : 2 * MAX_PROBLEMS_PER_KIND
    ], explained


def _by_queue(failures: Sequence[Failure]) -> dict[str, list[Failure]]:
    rows = defaultdict[str, list[Failure]](list)
    for failure in failures:
        if failure.queue in rows or len(rows) < MAX_QUEUES:
            rows[failure.queue].append(failure)
    return rows


async def _stuck_in(node: ServiceApi, queue: str, rows: Sequence[Failure]) -> list[_Stuck]:
    """Find the stuck tasks of a queue. Each row groups tasks with the same error; only its newest task is examined."""
    by_id = {row.examples[0]: row for row in rows}
    tasks = await tasks_by_id(node, by_id, queue)
    statuses = await read(node, Statuses(queue, tuple(by_id)))
    reasons = {row.id: waits.problem for row in statuses if (waits := waits_of(row))}
    found: list[_Stuck] = []
    for task in tasks:
        row = by_id[task.id]
        reason = reasons.get(task.id)
        # A workflow's status normally says why it is stuck. Otherwise, fall back to the task's error. The fallback is
        # needed for jobs, and for a workflow whose function is defined as a job in the deployed code.
        if reason is None and reason_code_of(task.optional) == "incompatible":
            since = row.first if found else await _incompatible_since(node, task)
            reason = StuckReason("code_changed", task.err.rpartition("; ")[0], since)
        if reason is not None:
            # Clamp the time, because it comes from a client and can have any value.
            reason.since = max(0, min(reason.since, row.first))
            found.append(_Stuck(reason, row, task.id in reasons, task))
    return found


async def _incompatible_since(node: ServiceApi, task: TaskRow) -> int:
    try:
        (row,) = await read(node, Tasks(task.queue, "", (task.id,), 1, omit_values=False))
        since = raw_header(loaded(job_header_of(row.optional))).incompatible_since
        return json.decode(since, type=int) or task.modified
    except (MsgspecError, ValueError, RecursionError):
        # The task was deleted, or has no valid job header.
        return task.modified
    except Refusal as refusal:
        # Ignore only a damaged value, because that is reported as a separate problem.
        if refusal.code != "value_damaged":
            raise
        return task.modified


def _stuck_problems(
    queue: str, found: Sequence[_Stuck], now_ms: int
) -> Iterator[tuple[Problem, list[_Stuck]]]:
    codes = ("code_changed", "children_refused", "deadlocked", "restart_blocked", "return_blocked")
    for code in codes:
        stuck = [item for item in found if item.reason.code == code]
        since = min([item.reason.since for item in stuck], default=now_ms)
        if not stuck or now_ms - since < STUCK_MS:
            continue
        why = long_line(stuck[0].reason.text).rstrip(".")
        problem = Problem(
            kind="workflows_blocked",
            what=f"Workflows of {queue} cannot enqueue their children",
            why=f"{why}. They try again every few seconds.",
            do="raise the limit or grant the permission, or cancel them: raftq cancel ID",
            since=since,
            tasks=sum(item.failure.tasks for item in stuck),
            queue=queue,
        )
        if code == "deadlocked":
            problem.what = f"Workflows of {queue} are deadlocked"
            problem.why = f"{why}."
            problem.do = "deploy code that waits through its flow, or cancel them: raftq cancel ID"
        elif code == "restart_blocked":
            problem.what = f"Workflows of {queue} cannot restart"
            problem.why = f"{why}."
            problem.do = (
                "raftq get ID says why that work has not ended;"
                " to let work outlive a restart, start it with flow.enqueue"
            )
        elif code == "return_blocked":
            problem.what = f"Workflows of {queue} have returned, but cannot finish"
            problem.why = f"{why}."
            problem.do = "raftq get ID names that work; cancel the child, not the workflow, which would run its undos"
        elif code == "code_changed":
            is_workflow = stuck[0].is_workflow
            problem.kind = "code_mismatch"
            problem.what = f"{'Workflows' if is_workflow else 'Jobs'} of {queue} do not match the deployed code"
            problem.why = f"{why}. They are dead-lettered after an hour."
            problem.do = (
                code_mismatch_advice(stuck[0].task.id, stuck[0].task.err)
                if is_workflow
                else "deploy code that accepts their arguments, or cancel them: raftq cancel ID"
            )
        yield problem, stuck


async def _dead_child_problem(
    service: ServiceApi, queue: str, children: Sequence[TaskRow]
) -> Problem:
    oldest = min(children, key=lambda child: child.modified)
    requeue, cancel = (command_line(f"raftq {verb}", oldest.id) for verb in ("requeue", "cancel"))
    why = f"{oldest.id} of {work_queue_of(oldest.queue, oldest.origin)} has failed: {long_line(oldest.err)}"
    return Problem(
        kind="workflows_blocked",
        what=f"Workflows of {queue} wait for a dead-lettered child",
        why=why if await service.allows(READ, oldest.queue) else f"{oldest.id} has failed.",
        do=f"fix the cause; then: {requeue}; or let its parent handle the failure: {cancel}",
        since=oldest.modified,
        tasks=len({OptionalFields(*child.optional).parent for child in children}),
        queue=queue,
    )


async def _dropped_signal_problems(node: ServiceApi, functions: Sequence[str]) -> list[Problem]:
    query = Workflows(
        tuple(functions), (maxsize, ""), MAX_DROPPED, status_part=DROPPED_FIELD, max_value_bytes=0
    )
    found = defaultdict[tuple[str, bool], list[tuple[TaskRow, str]]](list)
    for row, status in await read(node, query):
        if (waits := waits_of(status)) and waits.dropped:
            names = waits.postponed or waits.dropped
            found[row.queue, bool(waits.postponed)].append((row, names[0]))
    problems = []
    for (queue, is_postponed), workflows in found.items():
        oldest, name = min(workflows, key=lambda pair: pair[0].modified)
        if is_postponed:
            what = "have a signal that their workers cannot read"
            advice = (
                "deploy workers with the sender's type, or the signal is dropped within a day;"
                " earlier ones may have been dropped already"
            )
        else:
            what = "wait for a signal that they have dropped"
            advice = "fix the sender or the type, and send it again, with a new id if it had one"
        problem = Problem(
            kind="workflows_blocked",
            what=f"Workflows of {queue} {what}",
            why=f"The value of the signal {first_line(name)} did not match its type.",
            do=f"{advice}; to see why: {command_line('raftq get', oldest.id)}",
            since=oldest.modified,
            tasks=len(workflows),
            queue=queue,
        )
        problems.append(problem)
    return problems
