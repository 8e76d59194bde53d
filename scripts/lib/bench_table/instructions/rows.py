"""The rows of the table: which processes run, which of them are counted, and how much work they do."""

import os
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from bench_table.instructions.lockstep import Lockstep, Process
from bench_table.running import FOLDER
from free_ports import free_address
from ready_line import facts_of

_FLOOR: Final = str(FOLDER / "floor.py")
_WORKLOADS: Final = str(FOLDER / "workloads.py")


class Count(NamedTuple):
    """The instructions of one operation. A side that is not counted has 0."""

    nodes: int
    client: int


class Scene:
    """The nodes and clients of one measurement: those of raftq, or those of the floor."""

    def __init__(self, lockstep: Lockstep, *, is_floor: bool) -> None:
        self.lockstep = lockstep
        self.is_floor = is_floor
        self._counted_nodes: list[Process] = []
        # Workloads append a byte to this file for each operation.
        self._progress = lockstep.folder / "progress"
        self._progress.touch()

    def start_nodes(self, count: int, *, is_counted: bool = True) -> None:
        """Start a cluster, and give its addresses to the processes that start later."""
        peers = {f"n{number}": free_address() for number in range(count)}
        nodes = [
            self.lockstep.start(name, *self._node_arguments(name, peers), is_counted=is_counted)
            for name in peers
        ]
        self.lockstep.run_until(lambda: all(facts_of(node.output()) for node in nodes))
        # The leader comes first, so that it does not matter which node has won the election.
        nodes.sort(key=lambda node: facts_of(node.output())["role"] != "leader")
        self.lockstep.running = nodes.copy()
        self._counted_nodes = nodes if is_counted else []
        for protocol in ("http", "text"):
            addresses = [facts_of(node.output())[protocol] for node in nodes]
            self.lockstep.env[f"BENCH_{protocol.upper()}"] = ",".join(addresses)

    def _node_arguments(self, name: str, peers: dict[str, str]) -> list[str]:
        http, text = free_address(), free_address()
        if self.is_floor:
            return [_FLOOR, "node", http, text, peers[name], peers["n0"]]
        members = ",".join(map("=".join, peers.items()))
        return [
            "-m", "raftq_cluster", "--data-dir", name, "--node-id", name,
            "--http", http, "--text", text, "--peer", peers[name],
            *(["--initial-cluster", members] if len(peers) > 1 else []),
        ]  # fmt: skip

    def start_caller(
        self, workload: str, *, program: str = "", is_counted: bool = True
    ) -> Callable[[int, int], None]:
        """Start a client, and return a function that orders calls of a workload from it: callers, and calls of each."""
        program = program or (_FLOOR if self.is_floor else _WORKLOADS)
        orders = self.lockstep.folder / f"{workload}.orders"
        os.mkfifo(orders)
        pipe = self.lockstep.enter_context(orders.open("r+b", buffering=0))
        self.lockstep.start(workload, program, workload, str(orders), is_counted=is_counted)

        def order(callers: int, calls: int) -> None:
            pipe.write(b"%d %d\n" % (callers, calls))

        return order

    def finish(self, operations: int) -> None:
        """Run until so many more operations are done."""
        self.lockstep.run_until(self._has_done(operations))

    def count(self, operations: int, client: Process | None) -> Count:
        """Run until so many more operations are done, and return the count for one."""
        counted = self._counted_nodes + ([client] if client else [])
        counts = self.lockstep.count(counted, self._has_done(operations))
        of_client = counts.pop() if client else 0
        return Count(sum(counts) // operations, of_client // operations)

    def _has_done(self, operations: int) -> Callable[[], bool]:
        goal = self._progress.stat().st_size + operations
        return lambda: self._progress.stat().st_size >= goal


def _calls(
    scene: Scene,
    workload: str,
    callers: int,
    calls: int,
    size: int = 1,
    *,
    counts_node: bool = True,
) -> Count:
    """Count the calls of a workload, each of which does ``size`` operations. The same calls come first as a warm-up."""
    scene.start_nodes(1, is_counted=counts_node)
    order = scene.start_caller(workload)
    order(callers, calls)
    scene.finish(callers * calls * size)
    scene.lockstep.rest()
    order(callers, calls)
    return scene.count(callers * calls * size, scene.lockstep.running[-1])


def _default_worker(scene: Scene, jobs: int) -> Count:
    """Count ``raftq work`` with a backlog. It gets no turns while the jobs are enqueued."""
    scene.start_nodes(1)
    lockstep = scene.lockstep
    order = scene.start_caller("backlog", is_counted=False)
    command = [_FLOOR, "work"] if scene.is_floor else ["-m", "raftq.cli", "work", "workloads"]
    worker = lockstep.start("worker", *command)

    def fill() -> None:
        lockstep.running.remove(worker)
        order(1, jobs)
        scene.finish(jobs)
        lockstep.running.append(worker)

    fill()
    scene.finish(jobs)
    lockstep.rest()
    fill()
    return scene.count(jobs, worker)


def _http_cycles(scene: Scene, connections: int, cycles: int) -> Count:
    scene.start_nodes(3)
    order = scene.start_caller("cycles", program=_WORKLOADS, is_counted=False)
    order(connections, cycles)
    scene.finish(connections * cycles)
    scene.lockstep.rest()
    order(connections, cycles)
    return scene.count(connections * cycles, None)


class Row(NamedTuple):
    """An operation, and how to count it."""

    description: str
    measure: Callable[[Scene], Count]
    has_floor: bool = True


ROWS: Final = {
    "concurrent": Row(
        "one enqueue of 32 concurrent callers",
        partial(_calls, workload="enqueue", callers=32, calls=15),
    ),
    "batch": Row(
        "one job of a batch of 1,000",
        partial(_calls, workload="batch", callers=1, calls=2, size=1_000),
    ),
    "enqueue": Row("one enqueue", partial(_calls, workload="enqueue", callers=1, calls=200)),
    "worker": Row("one job of the default worker", partial(_default_worker, jobs=100)),
    "http": Row(
        "an HTTP cycle on three nodes (the nodes only)",
        partial(_http_cycles, connections=33, cycles=10),
    ),
    "step": Row(
        "a step with a model of 10 KB (the worker only)",
        partial(_calls, workload="steps", callers=4, calls=1, size=10, counts_node=False),
        has_floor=False,
    ),
}
