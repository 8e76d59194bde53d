"""Check that a completion with ``retries`` follows the retry policy of its queue."""

from random import Random
from typing import Any, Final

from raftq.wire.names import MAX_ATTEMPT, role_of
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import OptionalFields
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.tables.settings import SettingsRow
from tests.swarm.binding import HOLDER
from tests.swarm.steps import Entry, require

_HOUR_MS: Final = 3_600_000


class RetryDrawer:
    """Generates retries of the tasks of other features. Its separate random generator keeps their steps stable."""

    def __init__(self, seed: int, machine: Machine) -> None:
        self._pick: Any = Random(f"retries {seed}").choice
        self._machine = machine

    def entry(self) -> Entry:
        """Set a policy, claim a task, or ask for the retry of a task, which is usually claimed."""
        pick = self._pick
        tasks = list(self._machine.tasks.values())
        if not tasks:
            return Entry([[op.Modify(None, "", [op.Insert("/a", "", is_new_id=True)])]])
        claimed = [task for task in tasks if task.work.claimant]
        task = pick(pick((claimed, claimed, tasks)) or tasks)
        policy = op.Settings(
            attempts=pick((None, 1, 2, 3)), backoff_ms=pick((None, 0, 100, 2 * _HOUR_MS))
        )
        pattern = pick((task.queue.name, "*"))
        options = op.ChangeOptions(completes=True, retries=True, log=b"sent")
        failure = op.Change(task.id, pick((0,) * 7 + (-1,)), err="busy", options=options)
        header = pick((None, None, op.RequestHeader(key="k0"), op.RequestHeader(by="ada")))
        retry = op.Modify(header, HOLDER, changes=[failure])
        claim = op.Claim(None, "w1", (task.queue.name,), 30_000, 1, False)
        operations = pick((
            [op.ChangeSettings(None, "", pattern, policy, ["attempts", "backoff_ms"])],
            [claim],
            [retry],
            [retry, claim],
            [claim, retry],
        ))  # fmt: skip
        return Entry([operations], pick((0, 0, 100, 2_000)))


def check_retry(machine: Machine, change: op.Change, old: TaskRow) -> None:
    """Check the task after a completion with ``retries`` has succeeded. ``old`` is its row from before."""
    task = machine.tasks[old.id]
    new = task.row()
    require(not task.is_held(), "a task keeps its lease after a retry", old, new)
    fields = OptionalFields(*old.optional)
    if fields.cancelled or fields.replaced:
        may_continue = fields.replaced and old.id in machine.logs
        is_over = task.has_ended() or may_continue
        require(is_over, "a retry revives a cancelled or replaced task", old, new)
        return
    policy = machine.settings.resolve(old.queue)
    policy = SettingsRow() if policy.shared else policy
    failures = min(old.attempt + 1, MAX_ATTEMPT)
    require((new.attempt, new.err) == (failures, change.err), "a retry is not counted", old, new)
    if failures >= (policy.attempts or 20) and role_of(old.queue) != "dead_letter":
        has_failed = task.is_dead_lettered() or task.has_ended()
        require(has_failed, "a task is retried after its last attempt", policy, old, new)
        return
    require(new.queue == old.queue, "a task with attempts left has moved", policy, old, new)
    if old.after:
        require((new.after, new.at) == (old.after, old.at), "a retry unblocks a task", old, new)
        return
    first_ms = 1_000 if policy.backoff_ms is None else policy.backoff_ms
    longest_ms = max(first_ms, min(first_ms * 2 ** min(old.attempt, 64), _HOUR_MS))
    is_in_time = longest_ms // 2 <= new.at - machine.now_ms <= longest_ms
    require(is_in_time, "a retry ignores the backoff", policy, old, new)
