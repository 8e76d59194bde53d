"""Several engines in one loop, over disks in memory, with a fake clock and network.

    async with EngineGroup(3) as group:     # n1 is the leader
        sink = group.submit("n2", put("a"))
        await group.settle()                # deliver and sync until quiescent

Messages wait on their link until ``settle`` or ``deliver``; a test may hold, inspect or replay them. Time
passes only by ``pass_s``.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from random import Random
from typing import Any, Self

from raftq_cluster.backends.raft.checks.divergence import Divergence, divergence_message
from raftq_cluster.backends.raft.checks.hash_check import HashCheck
from raftq_cluster.backends.raft.consensus.environment import Environment
from raftq_cluster.backends.raft.consensus.wrapper_api import LEADER
from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.log_clock import LogClock
from raftq_cluster.backends.raft.log_entries import Member
from raftq_cluster.backends.raft.messages import Message, decode, encode
from raftq_cluster.backends.raft.proposals.applier import Applier
from raftq_cluster.backends.raft.proposals.proposals import pack_proposals
from raftq_cluster.codec.formats import FORMATS, Formats
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.operations import Operation
from tests.support.virtual.held_disk import HeldDisk
from tests.support.virtual.raft_operations import RecordingSink

EPOCH_NS = 1_700_000_000_000_000_000
MAX_STEPS = 2_000


class Link:
    """Messages from one node to another."""

    def __init__(self) -> None:
        self.is_up = True
        self.is_held = False
        self.frames: deque[bytes] = deque()


class GroupNetwork:
    """One node's network."""

    address = ""

    def __init__(self, group: "EngineGroup", me: str) -> None:
        self._group = group
        self._me = me
        self._taken: list[tuple[str, bytes]] = []
        self._refusals: deque[bool] = deque()  # for each of the next frames, whether it is refused

    def refuse_frame(self, *, after: int = 0) -> None:
        """Accept ``after`` frames and refuse the next one, as a full send buffer does."""
        self._refusals.extend([False] * after + [True])

    async def wait_until_tried(self) -> None:
        """Return at once: the group's nodes are always connected."""

    def set_peers(self, addresses: Mapping[str, str]) -> None:
        del addresses

    def is_banned(self, node_id: str) -> bool:
        del node_id
        return False

    def refusal_by(self, peer: str) -> str:
        del peer
        return ""

    def is_up(self, peer: str) -> bool:
        return peer in self._group.nodes and self._group.link(self._me, peer).is_up

    def send(self, peer: str, frame: bytes) -> bool:
        if not self.is_up(peer) or (self._refusals and self._refusals.popleft()):
            return False
        self._taken.append((peer, frame))
        return True

    def flush(self) -> None:
        taken, self._taken = self._taken, []
        for peer, frame in taken:
            self._group.link(self._me, peer).frames.append(frame)


class SnapshotsWanted:
    """Records the peers that would be sent a snapshot."""

    def __init__(self) -> None:
        self.wanted: list[str] = []

    def begin_or_continue(self, peer: str, term: int) -> None:
        del term
        self.wanted.append(peer)

    def forget(self, peer: str) -> None:
        del peer


class GroupNode:
    """One engine with its disk. If ``auto_sync`` is False, the test must complete each sync itself."""

    def __init__(self, group: "EngineGroup", node_id: str, disk: HeldDisk) -> None:
        self.id = node_id
        self.disk = disk
        self.auto_sync = True
        self.failures: list[str] = []
        self.differences: list[Divergence] = []
        self.may_lead = True
        self.ineligible: set[str] = set()  # voters to which it must not transfer leadership
        self.snapshots = SnapshotsWanted()
        formats = group.formats.get(node_id, FORMATS)
        self.applier = Applier(Machine(), disk.memory.base_index, group.members, formats=formats)
        group.starts += 1  # gives each started process a new random seed
        environment = Environment(
            clock=LogClock(lambda: EPOCH_NS + group.now_ns, lambda: group.now_ns),
            random=Random(group.starts),
            monotonic=lambda: group.seconds,
            may_lead=lambda: self.may_lead,
            formats=formats,
            is_eligible=lambda voter: voter not in self.ineligible,
        )
        # The fake network has only the methods that the engine calls.
        network: Any = GroupNetwork(group, node_id)
        self.network: GroupNetwork = network
        self.engine = Engine(
            node_id,
            disk,
            self.applier,
            self,
            environment,
            network,
            self.snapshots,
        )
        self.watch: HashCheck | None = None
        if group.compares:
            self.watch = HashCheck(
                node_id, self.engine, self.applier, lambda: group.seconds, self._on_diverged
            )

    def _on_diverged(self, difference: Divergence) -> None:
        self.differences.append(difference)
        self.engine.fail(divergence_message(self.id, difference, "its report"))

    def applied(self) -> None:
        if self.watch is not None:
            self.watch.applied()

    def lost_commits(self, evidence: str) -> None:
        self.engine.fail(evidence)

    def members_changed(self) -> None:
        """Do nothing, because the fake network has no connections to update."""

    def failed(self, divergence_message: str) -> None:
        self.failures.append(divergence_message)

    @property
    def role(self) -> str:
        return self.engine.raft.role

    @property
    def commands(self) -> list[bytes]:
        return self.disk.commands()


class EngineGroup:
    """Engines named n1, n2, …, all of them voters unless ``members`` says otherwise.

    With ``compares`` they exchange their applied hashes, as nodes do.
    """

    def __init__(
        self,
        count: int,
        *,
        members: tuple[Member, ...] = (),
        compares: bool = False,
        formats: Mapping[str, Formats] | None = None,
    ) -> None:
        ids = [f"n{number + 1}" for number in range(count)]
        self.members = members or tuple(Member(id_, f"{id_}:1", True, f"b-{id_}") for id_ in ids)
        self.compares = compares
        self.formats = dict(formats or {})  # the log formats of nodes that simulate another version
        self.seconds = 1_000.0
        self.starts = 0
        self._links: dict[tuple[str, str], Link] = {}
        self.nodes: dict[str, GroupNode] = {}
        for id_ in ids:
            self.add(id_)

    def add(self, node_id: str, disk: HeldDisk | None = None) -> GroupNode:
        """Start a node; on the disk of an earlier process if one is given."""
        node = GroupNode(self, node_id, disk or HeldDisk())
        self.nodes[node_id] = node
        node.engine.start()
        for other in self.nodes.values():
            if other is not node:
                self.connect(node_id, other.id)
        return node

    @property
    def now_ns(self) -> int:
        return int(self.seconds * 1e9)

    def link(self, source: str, target: str) -> Link:
        return self._links.setdefault((source, target), Link())

    def __getitem__(self, node_id: str) -> GroupNode:
        return self.nodes[node_id]

    # --- requests, faults and time --------------------------------------------------------------

    def submit(self, node_id: str, *operations: Operation) -> RecordingSink:
        sink = RecordingSink()
        for proposal in pack_proposals(operations, 0, sink):
            self[node_id].engine.submit(proposal)
        return sink

    def connect(self, node_id: str, other: str) -> None:
        """Reconnect two nodes in both directions. Messages in flight between them are lost."""
        for source, target in ((node_id, other), (other, node_id)):
            link = self.link(source, target)
            link.frames.clear()
            link.is_up = True
            self[source].engine.on_up(target)

    def cut(self, node_id: str, other: str) -> None:
        """Disconnect two nodes in both directions. Messages in flight between them are lost."""
        for source, target in ((node_id, other), (other, node_id)):
            link = self.link(source, target)
            link.is_up = False
            link.frames.clear()
        for source, target in ((node_id, other), (other, node_id)):
            if source in self.nodes:
                self[source].engine.on_down(target)

    def isolate(self, node_id: str) -> None:
        for other in [id_ for id_ in self.nodes if id_ != node_id]:
            self.cut(node_id, other)

    def heal(self) -> None:
        for node_id in self.nodes:
            for other in self.nodes:
                if node_id < other and not self.link(node_id, other).is_up:
                    self.connect(node_id, other)

    async def kill(self, node_id: str) -> HeldDisk:
        """Kill a node, and return its disk as it is after a power cut."""
        node = self.nodes.pop(node_id)
        node.engine.stop("the process is gone")
        for other in self.nodes:
            self.cut(node_id, other)
        await self.turn()
        return node.disk.power_cut()

    def hold(self, source: str, target: str) -> Link:
        """Delay the messages on this link until the test resets its ``is_held``."""
        link = self.link(source, target)
        link.is_held = True
        return link

    def inject(self, source: str, target: str, message: Message) -> None:
        """Deliver a replayed or forged message."""
        self[target].engine.on_frame(source, encode(message))
        self[target].engine.on_received()

    def waiting(self, source: str, target: str) -> list[Message]:
        return [decode(frame) for frame in self.link(source, target).frames]

    async def deliver(self, source: str, target: str, count: int = 1_000_000) -> None:
        """Deliver a limited number of messages on one link."""
        frames = self.link(source, target).frames
        while frames and count:
            self[target].engine.on_frame(source, frames.popleft())
            count -= 1
        self[target].engine.on_received()
        await self.turn()

    async def turn(self) -> None:
        for _ in range(4):
            await asyncio.sleep(0)

    async def settle(self) -> None:
        """Deliver and sync until the group is quiescent."""
        for _ in range(MAX_STEPS):
            await self.turn()
            if not (self._sync() or await self._deliver_all()):
                return
        raise AssertionError("the group does not become quiescent")

    def _sync(self) -> bool:
        syncing = [n for n in self.nodes.values() if n.auto_sync and n.disk.is_syncing]
        for node in syncing:
            node.disk.complete_sync()
        return bool(syncing)

    async def _deliver_all(self) -> bool:
        moved = False
        for (source, target), link in list(self._links.items()):
            if target in self.nodes and link.is_up and not link.is_held and link.frames:
                await self.deliver(source, target)
                moved = True
        return moved

    async def pass_s(self, seconds: float, step_s: float = 0.05) -> None:
        """Let time pass, with timers and messages, in small steps."""
        until_s = self.seconds + seconds
        while self.seconds < until_s - 1e-9:
            self.seconds = min(until_s, self.seconds + step_s)
            for node in self.nodes.values():
                node.engine._wake()
                if node.watch is not None:
                    node.watch.tick()
            await self.settle()

    async def until(self, condition: Callable[[], bool], seconds: float = 20.0) -> None:
        """Advance time until the condition holds."""
        for _ in range(int(seconds / 0.05)):
            if condition():
                return
            await self.pass_s(0.05)
        raise AssertionError("the condition was never met")

    async def elect(self, node_id: str) -> GroupNode:
        """Make this node the leader, with its no-op applied everywhere."""
        node = self[node_id]
        for other in self.nodes.values():
            other.engine.raft.set_election_timer(1e6 if other is not node else 0.01)
        await self.until(lambda: node.role == LEADER and node.engine.is_serving)
        await self.pass_s(0.1)
        return node

    @property
    def leader(self) -> GroupNode | None:
        leading = [node for node in self.nodes.values() if node.role == LEADER]
        return max(leading, key=lambda node: node.engine.raft.term, default=None)

    def stop(self) -> None:
        for node in self.nodes.values():
            node.engine.stop("the test is over")

    async def __aenter__(self) -> Self:
        await self.elect("n1")
        return self

    async def __aexit__(self, *_: object) -> None:
        self.stop()
        assert not any(node.failures for node in self.nodes.values())

    def digests(self) -> set[str]:
        return {node.applier.machine.digest() for node in self.nodes.values()}
