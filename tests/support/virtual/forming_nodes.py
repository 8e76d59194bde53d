"""Simulate the bootstrap of a cluster in memory. Processes can crash at any step, and their directories survive.

world = FormingWorld({"n1": "h1:1", "n2": "h2:1"})
starts = await world.run()

A step is sending a request, sleeping between two rounds, or persisting the result of the bootstrap.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field

from raftq_cluster.backends.raft.log_entries import encode_members
from raftq_cluster.backends.raft.membership.bootstrap import Bootstrap, BootstrapResult, NewNode
from raftq_cluster.backends.raft.membership.join_messages import FormedNode, decode_request, encode
from raftq_cluster.backends.raft.membership.plans import InitialCluster, Plan
from raftq_cluster.backends.raft.transport.api import PeerIdentity, PeerRequestError

MAX_TURNS = 10_000  # a node that takes this many steps counts as stuck


class Crashed(BaseException):  # a BaseException, so that ``except Exception`` does not catch it
    """Simulates the crash of a node's process."""


@dataclass
class Directory:
    """The state of a node that survives a crash."""

    data_dir_id: str
    start: BootstrapResult | None = None


@dataclass
class FormingWorld:
    """The nodes that bootstrap a cluster. ``crash_at`` maps a node to the numbers of the steps at which it crashes."""

    addresses: Mapping[str, str]
    crash_at: dict[str, set[int]] = field(default_factory=dict)
    data_dir_ids: int = 0
    plans: dict[str, Plan] = field(default_factory=dict)
    directories: dict[str, Directory] = field(default_factory=dict)
    steps: dict[str, int] = field(default_factory=dict)
    alive: dict[str, Bootstrap | None] = field(default_factory=dict)
    down: set[str] = field(default_factory=set)

    def data_dir_id(self) -> str:
        self.data_dir_ids += 1
        return f"{self.data_dir_ids:016x}"

    async def run(self, *nodes: str) -> dict[str, BootstrapResult]:
        """Run these nodes (all by default) until each has joined a cluster. Restart a node whenever it crashes."""
        names = nodes or tuple(self.addresses)
        await asyncio.gather(*(self.live(name) for name in names))
        return {name: self.started(name) for name in names}

    def started(self, name: str) -> BootstrapResult:
        start = self.directories[name].start
        assert start is not None
        return start

    async def live(self, name: str) -> None:
        while True:
            try:
                await self.process(name)
            except Crashed:
                self.alive.pop(name, None)
                await asyncio.sleep(0)
            else:
                return

    async def process(self, name: str) -> None:
        """One process of a node, from its start until it serves."""
        directory = self.directories.get(name)
        if directory is None:
            directory = self.directories[name] = Directory(self.data_dir_id())
        if directory.start is None:
            new_node = NewNode(name, directory.data_dir_id, self.addresses[name])
            plan = self.plans.get(name, InitialCluster(self.addresses))
            formation = Bootstrap(
                plan,
                new_node,
                _NodeNetwork(self, name),
                self.data_dir_id,
                sleep=lambda _s: self.pause(name),
            )
            self.alive[name] = formation
            start = await formation.settle()
            self.step(name)
            directory.start = start
            self.step(name)
        self.alive[name] = None

    async def pause(self, name: str) -> None:
        self.step(name)
        await asyncio.sleep(0)

    def step(self, name: str) -> None:
        number = self.steps[name] = self.steps.get(name, 0) + 1
        assert number < MAX_TURNS, f"{name} makes no progress"
        if number in self.crash_at.get(name, ()):
            raise Crashed

    async def handle_request(self, asker: str, address: str, request: bytes) -> bytes:
        name = next((name for name, at in self.addresses.items() if at == address), "")
        if name not in self.alive or name in self.down:
            raise PeerRequestError(f"{address} cannot be reached")
        formation = self.alive[name]
        directory = self.directories[name]
        start = self.directories[asker].start
        identity = PeerIdentity(
            start.cluster_id if start else "", asker, self.directories[asker].data_dir_id
        )
        if formation is not None:
            return await formation.handle_request(identity, request)
        decode_request(request)
        assert directory.start is not None
        packed = encode_members(directory.start.members)
        return encode(
            FormedNode(
                cluster_id=directory.start.cluster_id,
                node_id=name,
                data_dir_id=directory.data_dir_id,
                members=packed,
                index=directory.start.first_index,
                is_committed=True,
                first_members=packed,
                first_index=directory.start.first_index,
            )
        )


class _NodeNetwork:
    """The network as one node sees it."""

    def __init__(self, world: FormingWorld, name: str) -> None:
        self._world = world
        self._name = name

    async def ask(self, address: str, request: bytes, *, timeout_s: float) -> bytes:
        del timeout_s
        self._world.step(self._name)
        await asyncio.sleep(0)
        return await self._world.handle_request(self._name, address, request)
