"""The scenario ``clearing``: random faults at the moment at which followers clear their value files.

In each round, a minority misses some writes, and returns with too little space for a second copy of its values. Faults
follow within milliseconds of the clearing. The probes check the rule of ``values/DESIGN.md`` at every step. In the end,
the idle cluster must heal, and each node must have every acknowledged value on its own disk.
"""

from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import Any, Final

from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.raft.snapshots.compaction import CompactionLimits
from raftq_cluster.backends.values.references import is_value_of
from raftq_cluster.backends.values.source import SpillLimits
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Modified
from raftq_cluster.core.stored_value import Stored
from raftq_cluster.service.refusals import Refusal
from tests.simulation.cluster import Cluster
from tests.simulation.node import SimNode
from tests.support.state_machine.later_version import LATER
from tests.support.state_machine.task_table import modify, target
from tests.support.virtual.disk import Loss

ROUNDS: Final = 4
TASKS: Final = 14
VALUE_BYTES: Final = 20_000
MIN_USED_BYTES: Final = 400_000  # a disk has room for this much, even if its files are cleared
ROOM_BYTES: Final = 200_000  # too little for a second copy of the values
ROOMY_BYTES: Final = 1 << 30
HEAL_S: Final = 60.0


def configure(cluster: Cluster) -> None:
    """Make the nodes move each large value to disk at once, and keep their logs. Call this before they start."""
    cluster.new_log_format = LATER
    cluster.cpu_step_s = 0.0
    cluster.compaction_limits = CompactionLimits(min_disk_free_bytes=64 << 10)
    cluster.segment_bytes = 8 << 10
    cluster.spill_limits = SpillLimits(512, 0, 0)


def has_cleared_files(node: SimNode) -> bool:
    return 0 in node.disk.sizes(".val")


def own_values(node: SimNode) -> dict[str, bytes | None]:
    """Return the value of each task as this node has it, without help from a peer; None if it is lost."""
    files = node.running._files.store.values

    def read(value: bytes | Stored) -> bytes | None:
        if not isinstance(value, Stored):
            return value
        number, offset, _, size = value.location()
        data = node.disk.content(files.path(number))[offset : offset + size]
        return data if is_value_of(value, data) else None

    return {id_: read(task.value) for id_, task in node.running.applier.machine.tasks.items()}


class Clearing:
    """Runs the scenario on a cluster that was set up by ``configure``, and reports violations to its checker."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._nodes = list(cluster.nodes.values())
        self._rng = cluster.world.random("clearing")
        self._ids = count()
        self._acknowledged: dict[str, bytes] = {}  # excludes the tasks whose deletion was requested

    def run(self) -> None:
        self._wait(HEAL_S, self._is_level)
        for _ in range(TASKS):
            self._insert(VALUE_BYTES, 2.0)
        for _ in range(ROUNDS):
            self._heal()
            self._wait(self._rng.choice((1.5, 4.0)))
            if (leader := self._cluster.leader) is not None:
                self._make_followers_clear(leader)
                self._inject_faults()
        for node in self._nodes:
            node.disk.resize(ROOMY_BYTES)
        self._heal()
        if violation := self._check_recovery():
            self._cluster.checker.report(violation)

    def _wait(self, seconds: float, done: Callable[[], Any] = lambda: False) -> None:
        world = self._cluster.world
        world.run_until(
            world.now_s + seconds, lambda: self._cluster.checker.has_violations or done()
        )

    def _heal(self) -> None:
        self._cluster.fabric.heal()
        for node in self._nodes:
            node.start()

    def _is_level(self) -> bool:
        """Return whether all nodes serve, and have applied the same entries."""
        is_serving = self._cluster.leader and all(node.is_serving for node in self._nodes)
        return bool(is_serving) and len({node.running.applier.index for node in self._nodes}) == 1

    def _submit(
        self, operation: op.Operation, on_success: Callable[[], None] = lambda: None
    ) -> None:
        leader = self._cluster.leader

        async def send(node: SimNode) -> None:
            with suppress(Refusal, BackendError):
                _, [outcome] = await node.service.run([operation])
                if isinstance(outcome, Modified):
                    on_success()

        if leader is not None and leader.is_serving:
            leader.process.spawn(lambda: send(leader))

    def _insert(self, size: int, wait_s: float) -> bool:
        id_, value = f"t{next(self._ids)}", self._rng.randbytes(size)
        insert = op.Insert("/q", id_, value=value, encoding=op.BYTES)
        self._submit(modify(inserts=[insert]), lambda: self._acknowledged.update({id_: value}))
        self._wait(wait_s, lambda: id_ in self._acknowledged)
        return id_ in self._acknowledged

    def _replace_tasks(self, leader: SimNode) -> None:
        """Delete one task or all, and insert as many values, so that value files become unused."""
        acknowledged = self._acknowledged
        if not (leader.is_serving and acknowledged):
            return
        tasks = leader.running.applier.machine.tasks
        ids = self._rng.sample(sorted(acknowledged), self._rng.choice((1, len(acknowledged))))
        self._submit(modify(deletes=[target(tasks[id_].row()) for id_ in ids if id_ in tasks]))
        for size in [len(acknowledged.pop(id_)) for id_ in ids]:
            if size:
                self._insert(size, 0.1)

    def _make_followers_clear(self, leader: SimNode) -> None:
        rng = self._rng
        followers = [node for node in self._nodes if node is not leader]
        victims = rng.sample(followers, rng.randint(1, len(self._nodes) // 2))
        turnover = rng.choice(("before", "meanwhile", "never"))
        if turnover == "before":
            self._replace_tasks(leader)
        for node in victims:
            node.kill("killed, to fall behind")
        if turnover == "meanwhile":
            self._replace_tasks(leader)
        for _ in range(rng.randint(1, 3)):
            self._insert(rng.choice((0, 0, VALUE_BYTES)), 0.3)
        leader.take_snapshot()
        self._wait(rng.choice((0.05, 1.0)))
        for node in victims:
            node.disk.resize(max(node.disk.used_bytes(), MIN_USED_BYTES) + ROOM_BYTES)
            node.start()
        self._wait(2.0, lambda: any(map(has_cleared_files, victims)))

    def _inject_faults(self) -> None:
        rng = self._rng
        faults: tuple[Callable[[SimNode], None], ...] = (
            lambda node: node.kill("killed"),
            lambda node: node.cut_power(rng.choice(list(Loss))),
            self._isolate,
            self._transfer_leadership,
            self._cut_all_power,
            SimNode.take_snapshot,
            SimNode.start,
        )
        for _ in range(rng.randint(1, 4)):
            self._wait(rng.choice((0.0, 0.005, 0.03, 0.1)))
            cleared = list(filter(has_cleared_files, self._nodes))
            self._cluster.coverage.counts["faults while files were cleared"] += bool(cleared)
            leader = self._cluster.leader or self._nodes[0]
            rng.choice(faults)(rng.choice([leader, rng.choice(self._nodes), *cleared]))
            self._insert(0, rng.choice((0.01, 0.3, 2.0)))

    def _isolate(self, node: SimNode) -> None:
        for other in self._nodes:
            if other is not node:
                self._cluster.fabric.cut(node.name, other.name)
                self._cluster.fabric.cut(other.name, node.name)

    def _transfer_leadership(self, node: SimNode) -> None:
        self._cluster.run_as_operator(lambda: self._cluster.transfer(node.name))

    def _cut_all_power(self, _node: SimNode) -> None:
        """Cut the power of all nodes, and start a bare majority."""
        for node in self._nodes:
            node.cut_power(self._rng.choice(list(Loss)))
        for node in self._rng.sample(self._nodes, len(self._nodes) // 2 + 1):
            node.start()

    def _check_recovery(self) -> str:
        self._wait(HEAL_S, self._is_level)
        self._wait(4.0)
        if self._cluster.checker.has_violations:
            return ""
        if not self._is_level() or any(node.running.lacks_values for node in self._nodes):
            return "no progress: the idle cluster does not heal"
        for node in self._nodes:
            own = own_values(node)
            if lost := [id_ for id_, value in self._acknowledged.items() if own.get(id_) != value]:
                return f"{node.name} lacks the acknowledged values of {lost}"
        return "" if self._insert(0, 2.0) else "no progress: the healed cluster accepts no write"
