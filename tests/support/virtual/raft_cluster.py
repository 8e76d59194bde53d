"""Several RaftBackends in one loop, over real loopback connections and disks in memory.

cluster = RaftCluster()
await cluster.form(3)
outcomes = await cluster.do("n2", put("a"))
await cluster.end("n1"); await cluster.start("n1")
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from free_ports import free_address
from raftq_cluster.backends.raft.backend import RaftBackend
from raftq_cluster.backends.raft.log_clock import LogClock
from raftq_cluster.backends.raft.membership.plans import (
    InitialCluster,
    JoinCluster,
    Plan,
    Standalone,
)
from raftq_cluster.backends.raft.node.environment import NodeEnvironment
from raftq_cluster.backends.raft.snapshots.compaction import CompactionLimits
from raftq_cluster.backends.raft.storage.runners import Job
from raftq_cluster.backends.raft.transport.network import PeerNetwork
from raftq_cluster.backends.raft.transport.tls import PeerTls
from raftq_cluster.backends.sinks import submitted
from raftq_cluster.backends.values.source import SpillLimits
from raftq_cluster.codec.formats import FORMATS, Formats
from raftq_cluster.core.operations import Operation
from raftq_cluster.core.outcomes import Outcome
from raftq_cluster.core.queries import Digest
from tests.support.virtual.disk import VirtualDisk
from tests.support.virtual.inline_runner import InlineRunner
from tests.support.virtual.raft_node import DIRECTORY, NS_PER_MS, SPILL_LARGE, run_soon
from tests.support.waiting import WAIT_S, until

SECRET = b"the secret of this cluster"


class RaftCluster:
    """Raft nodes by id, with small limits that cause early snapshots and log compaction.

    ``clock``, if given, supplies the timestamps of log entries in ms.
    """

    def __init__(
        self,
        *,
        snapshot_bytes: int = 1 << 20,
        entries_kept: int = 1_000,
        bytes_lagging: int = 5_000,
        clock: Callable[[], int] | None = None,
        spill: SpillLimits = SPILL_LARGE,
    ) -> None:
        self.addresses: dict[str, str] = {}
        self.disks: dict[str, VirtualDisk] = {}
        self.backends: dict[str, RaftBackend] = {}
        self.fatal: dict[str, list[str]] = {}
        self.plans: dict[str, Plan] = {}
        self.tls: dict[str, PeerTls] = {}
        self.secrets: dict[str, bytes] = {}  # per-node overrides of the cluster secret
        self.formats: dict[str, Formats] = {}  # per-node log formats, to simulate other versions
        self.stalled: dict[str, list[Job]] = {}  # the pending syncs of each stalled disk
        self.wall_offset_ms: dict[str, int] = {}  # per-node skew of the wall clock
        self._clock = clock
        self._spill = spill
        self._bounds = CompactionLimits(
            min_bytes_between=snapshot_bytes,
            entries_kept=entries_kept,
            bytes_lagging=bytes_lagging,
            lagging_ratio=0,
        )

    async def form(self, count: int) -> None:
        """Bootstrap a cluster of ``count`` new nodes, and wait until all are ready."""
        ids = [f"n{number + 1}" for number in range(count)]
        self.addresses = {id_: free_address() for id_ in ids}
        plan = InitialCluster(dict(self.addresses))
        await asyncio.gather(*(self.start(id_, plan) for id_ in ids))
        await self.until_ready()

    def make(self, node_id: str, plan: Plan | None = None) -> RaftBackend:
        loop = asyncio.get_running_loop()
        self.addresses.setdefault(node_id, free_address())
        self.plans[node_id] = self.plans.get(node_id, Standalone()) if plan is None else plan
        host, _, port = self.addresses[node_id].rpartition(":")
        random = Random(f"{node_id}{len(self.fatal.get(node_id, []))}{loop.time()}")
        fatal = self.fatal.setdefault(node_id, [])

        def soon(job: Job) -> None:
            if node_id in self.stalled:
                self.stalled[node_id].append(job)
            else:
                loop.call_soon(job)

        backend = RaftBackend(
            DIRECTORY,
            node_id=node_id,
            on_fatal=fatal.append,
            environment=NodeEnvironment(
                files=self.disks.setdefault(node_id, VirtualDisk()),
                runner=lambda: InlineRunner(soon),
                random=random,
                in_thread=run_soon,
                clock=self._log_clock(node_id),
                monotonic=time.monotonic,
                cpu_time=lambda: 0.0,  # so that a slow machine causes no snapshot
                network=PeerNetwork(
                    (host, int(port)),
                    tls=self.tls.get(node_id),
                    secret=lambda: self.secrets.get(node_id, SECRET),
                    random=random.random,
                ),
                plan=self.plans[node_id],
                compaction_limits=self._bounds,
                spill_limits=self._spill,
                segment_bytes=64 << 10,
                formats=self.formats.get(node_id, FORMATS),
            ),
        )
        self.backends[node_id] = backend
        return backend

    def unstall_disk(self, node_id: str) -> None:
        """Resume the syncs of a stalled disk."""
        for job in self.stalled.pop(node_id):
            asyncio.get_running_loop().call_soon(job)

    def _log_clock(self, node_id: str) -> LogClock:
        clock = self._clock
        if clock is None:
            return LogClock(
                lambda: time.time_ns() + self.wall_offset_ms.get(node_id, 0) * NS_PER_MS,
                time.monotonic_ns,
            )
        return LogClock(lambda: clock() * NS_PER_MS, lambda: clock() * NS_PER_MS)

    async def form_around(self, node_id: str, count: int) -> RaftBackend:
        """Form a cluster, and stop one node. Return a new backend for that node, which rejoins when it is started."""
        await self.form(count)
        if self.leader() == node_id:  # transfer leadership first, to avoid waiting for an election
            other = next(other for other in self.backends if other != node_id)
            await self.running(node_id).peers.changes.request_change("transfer", other)
        await self.end(node_id)
        return self.make(node_id)

    async def start(self, node_id: str, plan: Plan | None = None) -> RaftBackend:
        backend = self.make(node_id, plan)
        async with asyncio.timeout(WAIT_S):
            await backend.start()
        return backend

    async def grow_from(self, node_id: str) -> RaftBackend:
        """Found a cluster of one node, and restart that with ``--join wait``, so that others can join."""
        await self.start(node_id, Standalone())
        await self.end(node_id)
        return await self.start(node_id, JoinCluster(()))

    async def join(self, node_id: str, through: str) -> RaftBackend:
        return await self.start(node_id, JoinCluster((self.addresses[through],)))

    async def stop(self, node_id: str) -> None:
        """Stop a node as SIGTERM does; ``start`` brings it back."""
        await self.backends.pop(node_id).stop()

    async def end(self, node_id: str) -> None:
        """Kill a node: its connections close without a graceful shutdown."""
        running = self.backends.pop(node_id)._node
        assert running is not None
        running.engine.stop("the process is gone")
        await running.close(0.0)

    async def close(self) -> None:
        for node_id in list(self.backends):
            await self.end(node_id)

    async def do(self, node_id: str, *operations: Operation) -> Sequence[Outcome]:
        async with asyncio.timeout(WAIT_S):
            return (await submitted(self.backends[node_id].submit, operations))[1]

    async def some_leader(self) -> str:
        """Wait for a leader and return its id. On a busy machine, it can lose leadership at any time."""
        found = ""

        def is_found() -> bool:
            nonlocal found
            found = self.leader()
            return bool(found)

        await until(is_found)
        return found

    async def until_ready(self) -> None:
        """Wait until all nodes can serve. ``start`` returns earlier if it finds no leader."""
        await until(lambda: all(backend.status().ready for backend in self.backends.values()))

    async def digests(self) -> set[str]:
        await self.until_ready()
        answers = [await backend.read(Digest()) for backend in self.backends.values()]
        return {answer.value for answer in answers}

    def leader(self) -> str:
        return next((b.status().leader for b in self.backends.values() if b.status().leader), "")

    def follower(self) -> str:
        return next(node_id for node_id in sorted(self.backends) if node_id != self.leader())

    def running(self, node_id: str) -> Any:
        return self.backends[node_id]._node
