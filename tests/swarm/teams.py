"""Let two teams with random partial grants act beside a trusted worker, and check the effects of what they do.

The checks compare the tasks before and after an operation. They do not know how its request was authorized.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import starmap
from random import Random
from typing import Any, Final, NamedTuple

from raftq.wire.names import prefix_of, work_queue_of
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import JOB, WORKFLOW, OptionalFields, key_of, owes_outcome
from raftq_cluster.core.log_records import CANCEL, INBOX, JOURNAL, OUTCOME, SIGNAL
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import Refused, TaskRow
from raftq_cluster.core.permissions import CHANGE, CLAIM, DELETE, INSERT, READ
from raftq_cluster.core.permissions import SIGNAL as MAY_SIGNAL
from raftq_cluster.service.access.permissions import Caller, authorize
from tests.swarm.binding import HOLDER
from tests.swarm.steps import Entry, require
from tests.swarm.task_logs import Log, read

_FUNCTIONS: Final = ("/a/f", "/a/g", "/b/f")  # each grant covers all queues of one
_SUFFIXES: Final = ("", "", "", "/err", "/done/gc=0", "/gc=0")
_EVERYTHING: Final = READ | INSERT | CLAIM | CHANGE | DELETE | MAY_SIGNAL
_MAX_TASKS: Final = 5  # the worker deletes older ones, so that operations meet
_TEAM: Final = "team "  # followed by its masks, so that a shrunk episode needs no other state
_WORKER_HEADER: Final = b'"#":{"progress":1},'


def _function_of(queue: str) -> str:
    return next((it for it in _FUNCTIONS if queue.startswith(it)), work_queue_of(queue))


class TeamDrawer:
    """It has random numbers of its own, so that a change here leaves the other steps of a seed as they are."""

    def __init__(self, seed: int, machine: Machine) -> None:
        self._random = Random(f"teams {seed}")
        self._pick: Any = self._random.choice
        self._machine = machine
        self._values = 0
        self._teams = [self._team(own) for own in _FUNCTIONS[1:]]

    def _team(self, own: str) -> Caller:
        usual = (INSERT, READ | INSERT | DELETE, _EVERYTHING - CHANGE, INSERT | CHANGE | DELETE)
        masks = [
            _EVERYTHING if it == own else self._pick((*usual, *self._random.sample(range(128), 2)))
            for it in _FUNCTIONS
        ]
        name = _TEAM + " ".join(map(str, masks))
        return Caller(
            name, [(f"{it}*", mask) for it, mask in zip(_FUNCTIONS, masks, strict=True)], name
        )

    def entry(self) -> Entry:
        """Return an operation of the worker, and some of the teams, unless the service refuses them."""
        operations = [
            self._pick((self._insert, self._insert, self._claim, self._write, self._change))()
        ]
        for id_ in self._ids()[:-_MAX_TASKS]:
            delete = op.Delete(id_, 0, op.DeleteOptions(force=True))
            operations.append(op.Modify(op.MODIFY, (), HOLDER, deletes=[delete]))
        for team in self._random.choices(self._teams, k=4):
            drawn = self._pick((self._insert, self._claim, self._write, *[self._change] * 5))()
            operations.append(authorize(team, op.with_header(drawn, token=team.name)))
        return Entry([[it for it in operations if not isinstance(it, Refused)]])

    def _some(self, chance: float, **fields: Any) -> dict[str, Any]:
        return {name: it for name, it in fields.items() if self._random.random() < chance}

    def _ids(self) -> list[str]:
        return [id_ for id_ in self._machine.tasks if id_.startswith("t")]

    def _id(self) -> str:
        return str(self._pick(self._ids()[-_MAX_TASKS:] or ["t"]))

    def _value(self) -> bytes:
        """Return a value that no other task has, so that its flow can be followed."""
        self._values += 1
        return b'{%s"n":%d}' % (self._pick((b"", b"", b"", _WORKER_HEADER)), self._values)

    def _claim(self) -> op.Claim:
        return op.Claim(op.CLAIM, (), "w1", (self._pick(_FUNCTIONS),), 30_000, 1, False)

    def _insert(self) -> op.Modify:
        value, other = self._value(), self._id()
        options = op.InsertOptions(
            **self._some(0.3, parent=other, after=(self._id(),), key_rule=op.REPLACE)
        )
        insert = op.Insert(
            self._pick(_FUNCTIONS) + self._pick(("",) * 9 + _SUFFIXES), f"t{self._values}", value=value, options=options,
            **self._some(0.3, optional=OptionalFields(key="k"), kind=self._pick((JOB, WORKFLOW))),
        )  # fmt: skip
        ids = [other] if options.parent else self._pick(([], [], [insert.id]))
        more = op.More(appends=[op.Append(id_, 0, 0, value) for id_ in ids]) if ids else ()
        if not ids and self._values % 3 == 0:  # an update that starts its workflow
            keep = options._replace(key_rule=op.KEEP_OLD)
            insert = insert._replace(kind=WORKFLOW, optional=OptionalFields(key="k"), options=keep)
            more = op.More(
                posts=[op.Post("", insert.queue, "k", "paid", value, f"u{self._values % 4}")]
            )
        return op.Modify(op.MODIFY, (), HOLDER, [insert], more=more)

    def _logs(self, id_: str, chance: float) -> Any:
        value = self._value()
        only_signals = self._pick((None, None, (), ("paid",)))
        parts = self._some(chance, appends=[op.Append(id_, 0, 0, value, only_signals)])
        parts |= self._some(
            chance / 3, posts=[op.Post(id_, name="paid", value=value)], emits=[op.Emit(id_, 0, 0, [value])],
            trims=[op.Trim(id_, self._pick((JOURNAL, INBOX)), 0)],
        )  # fmt: skip
        return op.More(**parts) if parts else ()

    def _write(self) -> op.Modify:
        return op.Modify(op.MODIFY, (), HOLDER, more=self._logs(self._id(), 0.7))

    def _change(self) -> op.Modify:
        """Move, change or delete one task or two."""
        changes, deletes, first = [], [], self._id()
        for id_ in dict.fromkeys([first, self._pick((first, first, self._id()))]):
            options = self._some(0.7, force=True) | self._some(0.2, result=self._value())
            if self._random.random() < 0.15:
                deletes.append(op.Delete(id_, 0, op.DeleteOptions(**options)))
                continue
            options |= self._some(0.2, cancel="why") | self._some(
                0.1, status=b"1", reset_claims=True
            )
            fields = self._some(
                0.5, value=self._value(), err=self._pick(("", "boom")), arrival=op.DELAY
            )
            fields |= self._some(0.9, queue=self._pick(_FUNCTIONS) + self._pick(_SUFFIXES))
            changes.append(op.Change(id_, 0, **fields, options=op.ChangeOptions(**options)))
        claimant = self._pick((HOLDER, HOLDER, "w2"))
        return op.Modify(
            op.MODIFY, (), claimant, [], changes, deletes, more=self._logs(first, 0.25)
        )


class _Seen(NamedTuple):
    """A task with what it owns."""

    row: TaskRow
    journal: Log
    inbox: Log
    other_logs: tuple[int, bytes]  # the end of its stream, and its status
    has_dependents: bool
    only_signals: tuple[str, ...] | None

    def has_logs(self) -> bool:
        return bool(self.journal.end or self.inbox.end or any(self.other_logs))


def _observe(machine: Machine) -> dict[str, _Seen]:
    def log(id_: str, name: str) -> Log:
        return read(machine, id_, name) if id_ in machine.logs else Log()

    return {
        id_: _Seen(
            task.row(), log(id_, JOURNAL), log(id_, INBOX),
            (machine.logs_of(id_).stream.end, machine.logs_of(id_).status), id_ in machine.links.dependents,
            machine.logs_of(id_).only_signals,
        )
        for id_, task in machine.tasks.items()
        if machine.find_task(id_)
    }  # fmt: skip


@contextmanager
def checking_effects(machine: Machine, operation: Any) -> Iterator[None]:
    """Check what happens to the tasks in this context, if the operation is that of a team."""
    token = op.header_of(operation).token if operation[0] in (op.MODIFY, op.CLAIM) else ""
    checker = _Checker(machine, operation) if token.startswith(_TEAM) else None
    yield
    if checker is not None:
        checker.check()


class _Checker:
    """Create one before an operation of a team, and call ``check`` after it."""

    def __init__(self, machine: Machine, operation: Any) -> None:
        self._machine, self._operation, self._before = machine, operation, _observe(machine)
        masks = op.header_of(operation).token.removeprefix(_TEAM).split()
        self._masks = dict(zip(_FUNCTIONS, map(int, masks), strict=True))

    def _needs(self, effect: str, any_of: int, *queues: str) -> None:
        is_allowed = any(self._masks.get(_function_of(queue), 0) & any_of for queue in queues)
        require(is_allowed, f"without permission, {effect}", queues, self._operation)

    def check(self) -> None:
        after = _observe(self._machine)
        for id_, old in self._before.items():
            fields = OptionalFields(*old.row.optional)
            if id_ not in after and not (fields.key and fields.cancelled):
                needed = DELETE | (
                    CHANGE if fields.key else 0
                )  # a later use of its key replaces it
                self._needs(
                    "a task disappears", needed, old.row.queue, old.row.origin if fields.key else ""
                )
        for id_, new in after.items():
            if id_ not in self._before:
                self._check_arrival(None, new)
            elif new != (old := self._before[id_]):
                self._check_inbox(old, new)
                if _function_of(new.row.queue) == _function_of(old.row.queue):
                    self._check_change(old, new)
                else:
                    self._check_move(old, new)

    def _check_inbox(self, old: _Seen, new: _Seen) -> None:
        for record in new.inbox.trimmed(old.inbox.end).records:
            if record.type == SIGNAL:
                require(old.only_signals != (), "an unwanted signal is accepted", self._operation)
                self._needs(
                    "a signal is sent", MAY_SIGNAL | CHANGE, old.row.origin or old.row.queue
                )
            elif record.type == CANCEL:
                self._needs("a workflow is cancelled", CHANGE, old.row.queue)
            elif record.type == OUTCOME and (record.value or record.reason_code in ("", "failed")):
                self._needs("a child gets an outcome", CHANGE, self._before[record.id].row.queue)

    def _check_change(self, old: _Seen, new: _Seen) -> None:
        was, row = old.row, new.row
        if (new.journal, new.inbox.start) != (old.journal, old.inbox.start):
            for queue in filter(None, (was.queue, was.origin)):
                self._needs("a journal is written", CHANGE, queue)
        if self._operation[0] == op.CLAIM:
            if row.claims != was.claims:
                self._needs("a task is claimed", CLAIM, was.queue)
            return
        is_ended = row.queue != was.queue and row.queue.endswith("gc=0")
        is_rewritten = row.value != was.value and (_WORKER_HEADER in row.data or old.journal.end)
        is_awaited = owes_outcome(was.optional) or old.has_dependents
        has_succeeded = is_ended and is_awaited and not OptionalFields(*row.optional).cancelled
        if is_rewritten or has_succeeded or (new.other_logs != old.other_logs and not is_ended):
            self._needs("a task gets what only workers write", CHANGE, was.queue)
        is_replaced = OptionalFields(*row.optional).replaced
        if row.version != was.version and not (was.after or is_replaced):
            self._needs(
                "a task changes", CHANGE | (DELETE if row.queue != was.queue else 0), was.queue
            )

    def _names_destination(self, row: TaskRow) -> bool:
        changes = starmap(op.Change, op.Modify(*self._operation).changes)
        return any((change.id, change.queue) == (row.id, row.queue) for change in changes)

    def _check_move(self, old: _Seen, new: _Seen) -> None:
        was, row = old.row, new.row
        is_return = _function_of(row.queue) == _function_of(was.origin)
        is_cancelled = (
            self._machine.logs_of(row.id).cancel_end or OptionalFields(*row.optional).cancelled
        )
        if is_return and is_cancelled and (row.value, new.journal) == (was.value, old.journal):
            return  # the state machine has taken a dead letter back, for its undos or to end it
        if is_return and is_cancelled and not self._names_destination(row):
            for queue in (was.queue, was.origin):
                self._needs("a dead letter is rewritten on its way back", CHANGE, queue)
            return
        self._needs("a task leaves", DELETE, was.queue)
        if row.value == was.value or old.has_logs():
            self._needs("data flows out", READ | CLAIM, was.queue)
        if is_return and prefix_of(row.queue) == prefix_of(was.queue):
            self._check_change(old, new)  # a requeue
            return
        if owes_outcome(row.optional) or key_of(row.optional) or old.has_dependents:
            self._needs("a linked task leaves", CHANGE, was.queue)
        self._check_arrival(was, new)

    def _check_arrival(self, was: TaskRow | None, new: _Seen) -> None:
        row = new.row
        self._needs("a task arrives", INSERT, row.queue)
        if was is None and new.inbox.end:
            self._needs("a workflow starts with a signal", MAY_SIGNAL | CHANGE, row.queue)
            new = new._replace(inbox=Log())
        if new.has_logs():
            self._needs("logs arrive", CHANGE, row.queue)
        if owes_outcome(row.optional):
            self._needs("a parent will get a result", READ, row.queue)
        if row.queue.endswith("/done/gc=0"):
            self._needs("a finished job arrives", CHANGE, row.queue)
        # ``SECURITY.md`` lists the exception: a function of the same prefix that no worker has declared.
        is_foreign = was is None or prefix_of(was.queue) != prefix_of(row.queue)
        if is_foreign and (row.origin or _WORKER_HEADER in row.data):
            self._needs("an origin or a header arrives", CHANGE, row.queue)
