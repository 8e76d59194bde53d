"""Check that an undo restores a cancelled task as it was, and that a cancelled task is kept as long as promised."""

from random import Random
from typing import Any, Final, NamedTuple

from raftq.wire.names import work_queue_of
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import JOB, PLAIN_TASK, WORKFLOW, OptionalFields
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import Modified, Outcome, TaskRow
from raftq_cluster.core.permissions import CHANGE, DELETE, READ, allows
from raftq_cluster.core.tables.task import Task
from tests.swarm.binding import HOLDER
from tests.swarm.steps import Entry, is_finished, require

Rows = dict[str, TaskRow]
_GRANTS: Final = (None, None, (("/a*", READ | DELETE),), (("/a*", READ | CHANGE),))


class UndoDrawer:
    """Generates cancellations and undos. Its separate random generator keeps the other steps of a seed stable."""

    def __init__(self, seed: int, machine: Machine) -> None:
        self._pick: Any = Random(f"undo {seed}").choice
        self._machine = machine

    def entry(self) -> Entry:
        """Change the setting, or insert, cancel, delete or restore a task."""
        pick = self._pick
        tasks = self._machine.tasks.values()
        live = pick([task.id for task in tasks if not task.has_ended()] or ["a"])
        cancelled = pick([task.id for task in tasks if task.is_cancelled()] or [live])
        fields = OptionalFields(expires_ms=pick((0, 0, 1_000)), key=pick(("", "", "x")))
        insert = op.Insert(
            "/a", "", op.DELAY, pick((0, 0, 500, 60_000)), b"1", priority=pick((0, 1)), is_new_id=True,
            group=pick(("", "g")), optional=fields, kind=pick((PLAIN_TASK, JOB)),
        )  # fmt: skip
        settings = op.Settings(undo_ms=pick((0, 86_400_000)), order=pick(("fifo", "strict", None)))
        modify = op.Modify(None, HOLDER)
        cancel = op.Change(live, 0, options=op.ChangeOptions(cancel="why"))
        deletion = modify._replace(changes=[op.kept_deletion(live, 0, "why")])
        undo = modify._replace(changes=[op.Change(cancelled, 0, pick(("/a", "/a", "/b")))])
        operation = pick((
            op.ChangeSettings(None, "", "/a*", settings, ["undo_ms", "order"]),
            *[modify._replace(inserts=[insert])] * 2,
            modify._replace(changes=[cancel]),
            op.with_header(deletion, grants=pick(_GRANTS)),
            *[undo] * 2,
        ))  # fmt: skip
        return Entry([[operation]], pick((0, 7, 600)))


class _Cancelled(NamedTuple):
    """A task just before its cancellation took effect, and its version just after."""

    row: TaskRow
    place: int  # in the claim order; 0 if it was delayed or held
    version: int


def _fields(row: TaskRow) -> OptionalFields:
    return OptionalFields(*row.optional)


class UndoChecker:
    """Checks each cancellation and each undo. It tracks tasks as objects, because ids are reused."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine

    def start_over(self) -> None:
        """Forget the cancellations so far, after an import or a prefix move."""
        self._cancelled: dict[Task, _Cancelled] = {}
        self._places: dict[Task, int] = {}

    def check(self, operation: Any, outcome: Outcome | None, before: Rows, after: Rows) -> None:
        """Check the effects of an operation, or of the passing of time if it is None."""
        machine = self._machine
        if machine.import_progress is not None:
            return
        is_applied = isinstance(outcome, Modified) and operation.kind == op.MODIFY
        for change in operation.changes if is_applied else ():
            self._check_change(change, op.header_of(operation), before[change.id], after[change.id])
        for id_, row in after.items():
            require(is_finished(row) or not _fields(row).was_due, "a live task has was_due", row)
            if id_ in before and is_finished(row) and not is_finished(before[id_]):
                self._check_end(before[id_], row, is_plain=is_applied and _only_cancels(operation))
        ready = [task for task in machine.tasks.values() if task.state() == "ready"]
        self._places = {task: task.work.place or task.at for task in ready}

    def _check_end(self, old: TaskRow, row: TaskRow, *, is_plain: bool) -> None:
        fields = _fields(row)
        is_requested = fields.cancelled and fields.reason_code in ("cancelled", "deleted")
        is_linked = old.kind == WORKFLOW or _fields(old).parent or old.origin
        may_return = is_requested and not is_linked
        require(may_return or not fields.was_due, "a final cancellation can be undone", row)
        if not (is_plain and is_requested):
            return
        machine = self._machine
        undo_ms = machine.settings.resolve(work_queue_of(old.queue)).undo_ms or 0
        is_kept = old.kind == WORKFLOW or row.at >= machine.now_ms + undo_ms
        require(is_kept, "a cancelled task is kept too briefly", row)
        can_run = may_return and not old.after and not old.queue.endswith("/err")
        require(bool(fields.was_due) == bool(can_run), "was_due is wrong", old, row)
        if can_run:
            task = machine.tasks[row.id]
            self._cancelled[task] = _Cancelled(old, self._places.get(task, 0), row.version)

    def _check_change(
        self, change: op.Change, header: op.RequestHeader, old: TaskRow, row: TaskRow
    ) -> None:
        if op.is_kept_deletion(change) and header.grants is not None:
            require(allows(header.grants, DELETE, old.queue), "a deletion needs no permission", old)
        task = self._machine.tasks[row.id]
        known = self._cancelled.pop(task, None)
        is_undo = change == op.Change(change.id, change.version, change.queue)
        if known and known.version == old.version and is_undo and not is_finished(row):
            self._check_undo(known, task)

    def _check_undo(self, known: _Cancelled, task: Task) -> None:
        now_ms, was, row = self._machine.now_ms, known.row, task.row()
        kept = [
            (each.value, each.priority, each.group, each.attempt, _fields(each).key, _fields(each).job_header)
            for each in (was, row)
        ]  # fmt: skip
        require(kept[0] == kept[1] and not task.is_cancelled(), "an undo changes a task", was, row)
        if known.place:
            is_back = task.state() == "ready" and (task.work.place or task.at) == known.place
            require(is_back, "an undo loses the position of a task", was, row)
        if not was.claims:
            require(row.at == max(was.at, now_ms), "an undo changes the time of a task", was, row)
        if _fields(was).expires_ms and not was.claims:
            old, new = (_fields(each).expires_from or each.at for each in (was, row))
            require(old == new, "an undo changes the deadline of a task", was, row)


def _only_cancels(modify: op.Modify) -> bool:
    """Return whether a modification only cancels tasks, so that each is otherwise as it was before."""
    return not (modify.inserts or modify.deletes or modify.more) and all(
        change._replace(options=None, reason_code="") == op.Change(change.id, change.version)
        and change.options_or_default._replace(cancel="") == op.ChangeOptions()
        for change in modify.changes
    )
