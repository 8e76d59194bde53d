"""A simulated cluster under a light load. It has no random faults: each test injects the faults that it needs."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from raftq_cluster.apis.diagnostics.problems import find_problems
from raftq_cluster.backends.api import BackendError
from raftq_cluster.core import operations as op
from raftq_cluster.core.queries import Queues
from raftq_cluster.service.refusals import Refusal
from tests.checkers.history import DONE
from tests.simulation.cluster import Cluster
from tests.simulation.node import SimNode
from tests.simulation.options import Options
from tests.simulation.simulation import Simulation
from tests.support.state_machine.task_table import modify


class Run:
    """A virtual cluster with one writer and one reader for each node."""

    def __init__(
        self,
        seed: int,
        nodes: int = 3,
        configure: Callable[[Cluster], None] = lambda _cluster: None,
    ) -> None:
        self.simulation = Simulation(Options(seed, nodes, 1_000.0, faults=(), clients=()))
        self.cluster = self.simulation.cluster
        self.cluster.cpu_step_s = 0.0
        configure(self.cluster)
        self.nodes = list(self.cluster.nodes.values())
        self.written: list[str] = []  # the node of each acknowledged write
        self.failures: list[str] = []
        self.simulation.begin()

    def form(self) -> "Run":
        self.wait(60.0, lambda: all(node.is_serving for node in self.nodes) and self.cluster.leader)
        return self

    def start_clients(self) -> "Run":
        self.form()
        for node in self.nodes:
            self.simulation.gateway.process.spawn(partial(self._work, node.name))
        return self

    async def _work(self, name: str) -> None:
        gateway = self.simulation.gateway

        def insert(_service: object) -> object:
            return modify(inserts=[op.Insert("/a", f"{name}.{gateway.requests}")])

        while True:
            write = await gateway.submit(name, insert)
            if write.status == DONE:
                self.written.append(name)
            read = await gateway.read(name, Queues((), (), 1))
            self.failures += [
                response.code for response in (write, read) if response.status != DONE
            ]
            await asyncio.sleep(0.3)

    def wait(self, seconds: float, done: Callable[[], Any] | None = None) -> None:
        self.simulation.until(self.simulation.world.now_s + seconds, done)
        assert self.cluster.checker.violations == [], self.cluster.checker.violations

    def problems(self, node: SimNode) -> list[tuple[str, str]]:
        """Return the severity and summary of each problem that ``raftq check`` gets from this node."""
        _, problems = self.result(node, lambda: find_problems(node.service))
        return [(problem.severity, problem.what) for problem in problems]

    def result(self, node: SimNode, begin: Callable[[], Awaitable[Any]]) -> Any:
        """Await something in a node's process, and return its result or raise its exception."""
        results: list[Any] = []

        async def run() -> None:
            try:
                results.append(await begin())
            except (Refusal, BackendError) as refusal:
                results.append(refusal)

        node.process.spawn(run)
        self.wait(2.0, lambda: results)  # the timeout of ``raftq check``
        if isinstance(results[0], Refusal | BackendError):
            raise results[0]
        return results[0]

    def term(self) -> int:
        return max(int(node.engine.raft.term) for node in self.cluster.alive())

    def leader(self) -> SimNode:
        assert self.cluster.leader is not None
        return self.cluster.leader

    def follower(self) -> SimNode:
        return next(node for node in self.nodes if node is not self.leader())

    def kill_leader(self) -> None:
        self.leader().may_start = False
        self.leader().kill("killed")
        self.wait(0.01)  # let the responses in flight arrive
        self.written.clear()
