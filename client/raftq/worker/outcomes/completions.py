"""Describe what a worker commits at the end of a run: a :class:`Completion`. Pure.

A completion is the modification that ends the worker's hold on its task, together with whatever else the handler wants
to change. This module builds the completions that only release the task. ``retry_policy`` builds the completions for
results and failures.

The task can change after a completion was built, so the worker adapts the completion just before sending it:

- If a lease renewal has increased the task's version, the worker calls ``Completion.for_version``.
- If another client has cancelled the task, the worker calls ``release_cancelled``.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields, replace
from typing import Final, Literal

from msgspec import UNSET

from raftq.model.task_logs import Emit
from raftq.model.tasks import Change, Delete, Modification, Target, Task, check_modification
from raftq.safe_text.printable import printable, truncated
from raftq.wire.diagnosis import MAX_SNOOZE_REASON_BYTES, Snoozed
from raftq.wire.documents import MAX_COST
from raftq.worker.calls.handlers import UNCHANGED, Contents, HandlerFunction
from raftq.worker.exceptions import IncompatibleCode, ResultsRefused, Snooze
from raftq.worker.outcomes.error_text import truncate

Kind = Literal["done", "retried", "moved", "released", "lost"]
"""The counter of ``WorkerStats`` that a commit increments. A cancelled task also counts as lost."""
Operations = Modification | Target | Delete
"""What a run commits. Most runs only delete their task, and a bare ``Target`` or ``Delete`` is cheaper to build."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Completion:
    """What to commit for a task. If ``modification`` neither changes nor deletes the task, the commit deletes it."""

    kind: Kind
    modification: Modification
    stop_worker: bool = False
    error: BaseException | None = None
    """Why the task has failed."""
    waits_for: str = ""
    """The signals or children that a released workflow waits for, as text for the log."""
    is_restart: bool = False
    """Whether a workflow is released because it has called ``flow.restart``; for the log."""
    fallback: HandlerFunction | None = None
    """A function to call with the task and the error if the commit is refused.

    It runs like a handler, and its outcome is committed instead.
    """
    result: object = UNSET
    """The result to store when the task is deleted. Only ``done_with`` sets it."""

    def for_version(
        self, version: int, id_: str, unwritten: Contents = UNCHANGED, log: str = ""
    ) -> Operations:
        """Return the operations to commit for the task ``id_``.

        ``version`` is the task's version after all lease renewals. ``log`` is the attempt's log, to be committed too.

        ``unwritten`` is a value or job header that the handler has set, but that is not stored yet. It is added to the
        task's change, unless that change sets the same field.
        """
        modification = self.modification
        if modification is _EMPTY:
            if log or self.result is not UNSET:
                return Delete(id_, version, result=self.result, log=log)
            return Target(id_, version)
        if not log and unwritten is UNCHANGED and _is_up_to_date(modification, id_, version):
            return modification
        try:
            changes = [
                _update_own_change(change, version, unwritten, log) if change.id == id_ else change
                for change in modification.changes
            ]
            deletes = [
                _update_own_delete(delete, version, log) if delete.id == id_ else delete
                for delete in modification.deletes
            ]
            depends = [target for target in modification.depends if target.id != id_]
        except AttributeError:
            check_modification(modification)
            raise
        touched = {part.id for part in (*modification.changes, *modification.deletes)}
        if id_ not in touched:
            deletes.append(_update_own_delete(Target(id_, version), version, log))
        return replace(modification, changes=changes, deletes=deletes, depends=depends)


_MODIFICATION_FIELDS: Final = tuple(field.name for field in fields(Modification))
_EMPTY: Final = Modification()
DONE: Final = Completion(kind="done", modification=_EMPTY)


def done_with(result: object) -> Completion:
    """Return a completion that deletes the task with this ``result``.

    This is several times faster than building a ``Modification`` (``scripts/bench batches``).
    """
    return Completion(kind="done", modification=_EMPTY, result=result)


def with_versions(operations: Operations, versions: dict[str, int]) -> Modification:
    """Return the operations with updated task versions. ``versions`` maps task ids to their new versions."""
    parts = _as_modification(operations)
    changes = [
        replace(change, version=versions.get(change.id, change.version)) for change in parts.changes
    ]
    deletes = [
        _update_own_delete(delete, versions.get(delete.id, delete.version))
        for delete in parts.deletes
    ]
    return replace(parts, changes=changes, deletes=deletes)


def with_cost(
    operations: Operations, id_: str, charges: Iterable[Mapping[str, int]]
) -> Modification:
    """Return the operations with the sum of ``charges`` as the cost in the change or delete of the task ``id_``."""
    cost: dict[str, int] = {}
    for charge in charges:
        for unit, amount in charge.items():
            cost[unit] = min(cost.get(unit, 0) + amount, MAX_COST)
    parts = _as_modification(operations)
    changes = [
        replace(change, cost=cost) if change.id == id_ else change for change in parts.changes
    ]
    deletes = [
        _as_delete(delete)._replace(cost=cost) if delete.id == id_ else delete
        for delete in parts.deletes
    ]
    return replace(parts, changes=changes, deletes=deletes)


def _as_modification(operations: Operations) -> Modification:
    return (
        operations if isinstance(operations, Modification) else Modification(deletes=[operations])
    )


def _as_delete(delete: Task | Target | Delete) -> Delete:
    return delete if isinstance(delete, Delete) else Delete(delete.id, delete.version)


def _is_up_to_date(modification: Modification, id_: str, version: int) -> bool:
    """Return whether the task's change has this version and a delay already, and no other part needs a check.

    That is usual for a short job, and copying a ``Change`` is slow (``scripts/bench instructions``).
    """
    if len(modification.changes) != 1 or modification.deletes or modification.depends:
        return False
    (change,) = modification.changes
    is_timed = isinstance(change, Change) and change.delay_ms is not None
    return is_timed and change.id == id_ and change.version == version


def _update_own_change(change: Change, version: int, unwritten: Contents, log: str) -> Change:
    """Prepare a change of the worker's own task for the commit, as described in ``Completion.for_version``.

    If the change sets no time, delay or lease, it gets a delay of 0, so that the task becomes ready at once.
    """
    sets_time = (change.at, change.delay_ms, change.lease_ms) != (None, None, None)
    return replace(
        change,
        version=version,
        log=log or change.log,
        delay_ms=change.delay_ms if sets_time else 0,
        value=unwritten.value if change.value is UNSET else change.value,
        job_header=unwritten.job_header if change.job_header is None else change.job_header,
    )


def _update_own_delete(
    delete: Task | Target | Delete, version: int, log: str = ""
) -> Target | Delete:
    if isinstance(delete, Delete):
        return delete._replace(version=version, log=log or delete.log)
    return Delete(delete.id, version, log=log) if log else Target(delete.id, version)


def snooze_reason(snooze: Snooze) -> str:
    """Return the reason of a snooze as it is stored: one short, printable line."""
    return truncated(printable(str(snooze.reason)), MAX_SNOOZE_REASON_BYTES)


def postpone(task: Task, snooze: Snooze, emits: list[Emit], *, is_stopping: bool) -> Completion:
    """Release a task as the handler has requested with ``Snooze``, without counting a failure.

    The task goes to the back of its queue, so that a polling job cannot starve the others. But ``Snooze(0)`` keeps the
    task's position in two cases:

    - The worker is stopping.
    - The task is a workflow. Workflows use ``Snooze(0)`` to request a replay, not to poll.
    """
    change = _release_change(task, snooze.delay_ms)
    if reason := snooze_reason(snooze):
        change = replace(change, status=Snoozed(reason, task.claims))
    if snooze.scope != "job":
        change = replace(change, snooze=snooze.scope, snooze_reason=reason)
    elif not (snooze.delay_ms or is_stopping or task.kind == "workflow"):
        change = replace(change, snooze="job")
    if isinstance(snooze, ResultsRefused):
        change = replace(change, err=snooze.err)
    if isinstance(snooze, IncompatibleCode):
        err = truncate(str(snooze))
        # If this was the task's first claim, reset its claim count. The task then still counts as never started, and so
        # can still expire.
        is_unstarted = task.claims == 1
        change = replace(
            change,
            job_header=snooze.job_header,
            err=err,
            reason_code="incompatible",
            reset_claims=is_unstarted,
            cost=dict.fromkeys(task.cost, 0),
        )
    return Completion(kind="released", modification=Modification(changes=[change], emits=emits))


def release(
    task: Task, *, delay_ms: int = 0, stop_worker: bool = False, was_started: bool = True
) -> Completion:
    """Release a task without counting a failure. If its handler never started, undo the claim with ``Task.unclaim``."""
    change = (
        _release_change(task, delay_ms) if was_started else task.unclaim(delay=delay_ms / 1_000)
    )
    modification = Modification(changes=[change])
    return Completion(kind="released", modification=modification, stop_worker=stop_worker)


def release_cancelled(task: Task) -> Completion:
    """Release a cancelled task instead of committing its handler's outcome. The node then ends the task."""
    return Completion(kind="lost", modification=Modification(changes=[task.change(delay=0)]))


def _release_change(task: Task, delay_ms: int) -> Change:
    # Clear the task's error if it only says that an earlier worker's code was incompatible. ``err=None`` keeps any
    # other error.
    return task.change(
        delay=delay_ms / 1_000, err="" if task.reason_code == "incompatible" else None
    )


def with_lists(modification: Modification) -> Modification:
    """Return a copy of the modification with each field converted to a list.

    A commit reads each field several times, which would not work if the field were a generator.

    Raises:
        MisuseError: a field is not iterable.
    """
    try:
        lists = {name: list(getattr(modification, name)) for name in _MODIFICATION_FIELDS}
    except TypeError:
        check_modification(modification)
        raise
    return Modification(**lists)
