"""One engine whose peers are played by the test, for directed tests of the rules of Raft.

    n1 = subject(voters=4)                  # the fixture of tests/unit/backends/raft
    await n1.lead()
    await n1.acknowledge("n2")
    assert n1.raft.commit_index == 0        # refused now,
    await n1.acknowledge("n3")
    assert n1.raft.commit_index == 1        # and accepted after one more message

A test asserts both sides, because a refusal alone may have another cause than the rule.
"""

from typing import TypeVar

from raftq_cluster.backends.raft.consensus.wrapper import RaftWrapper
from raftq_cluster.backends.raft.consensus.wrapper_api import CANDIDATE, LEADER
from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.log_entries import NOOP, Member, Origin, proposals_command
from raftq_cluster.backends.raft.messages import (
    AppendAck,
    AppendEntries,
    HeartbeatAck,
    Message,
    PreVoteReply,
    VoteReply,
)
from raftq_cluster.codec.entries import encode_entry, encode_segment
from raftq_cluster.core.operations import Operation
from tests.support.virtual.engine_group import EngineGroup, GroupNode
from tests.support.virtual.raft_operations import RecordingSink

Rows = tuple[tuple[int, bytes], ...]  # the term and the command of each entry
M = TypeVar("M")


def members(voters: int, learners: int = 0) -> tuple[Member, ...]:
    """Return the members n1, n2, …, with the voters first."""
    return tuple(
        Member(f"n{number}", f"n{number}:1", number <= voters, f"b-n{number}")
        for number in range(1, voters + learners + 1)
    )


def noops(*terms: int) -> Rows:
    return tuple((term, bytes((NOOP,))) for term in terms)


def proposed(term: int, origin: Origin, *operations: Operation) -> Rows:
    """Return one entry with one proposal."""
    entry = encode_entry(1_000, 1, [encode_segment(operations)])
    return ((term, proposals_command([origin], entry)),)


def append(
    term: int, *, after: tuple[int, int] = (0, 0), rows: Rows = (), commit: int = 0
) -> AppendEntries:
    """Return an AppendEntries message. ``after`` is the index and the term of the previous entry."""
    return AppendEntries(term, 1, 0, commit, *after, True, rows)


class Subject:
    """The node n1 of a group whose other nodes are silent."""

    def __init__(self, listed: tuple[Member, ...]) -> None:
        self.group = EngineGroup(len(listed), members=listed)
        for member in listed[1:]:
            self.group[member.id].engine.stop("the test speaks for this node")
            self.group.hold("n1", member.id)

    @property
    def node(self) -> GroupNode:
        return self.group["n1"]

    @property
    def engine(self) -> Engine:
        return self.node.engine

    @property
    def raft(self) -> RaftWrapper:
        return self.engine.raft

    async def give(self, peer: str, message: Message) -> None:
        """Deliver a message from a peer, and let n1 do all that follows from it."""
        self.group.inject(peer, "n1", message)
        await self.group.settle()

    async def submit(self, *operations: Operation) -> RecordingSink:
        """Submit operations as a client of n1, and let n1 do all that follows from it."""
        sink = self.group.submit("n1", *operations)
        await self.group.settle()
        return sink

    def sent(self, peer: str, kind: type[M]) -> list[M]:
        """Return the messages of one kind that n1 has sent to a peer since they last connected."""
        waiting: list[object] = [*self.group.waiting("n1", peer)]
        return [message for message in waiting if isinstance(message, kind)]

    async def restart(self) -> None:
        """Cut the power of n1, and start it again."""
        self.group.add("n1", await self.group.kill("n1"))
        await self.group.settle()

    async def sync(self) -> None:
        """Complete the running sync of a node whose ``auto_sync`` is off."""
        self.node.disk.complete_sync()
        await self.group.settle()

    async def follow(self, *terms: int) -> None:
        """Take uncommitted entries of these terms from the leader n2, and then lose that leader."""
        await self.give("n2", append(terms[-1], rows=noops(*terms)))
        self.group.cut("n1", "n2")
        self.group.connect("n1", "n2")

    async def campaign(self) -> None:
        """Win a pre-vote, and become a candidate."""
        self.raft.elect_now()
        await self.group.settle()
        term = self.raft.term
        for peer in self.engine.consensus.voters[1:]:
            await self.give(peer, PreVoteReply(term + 1, term, True))
        assert self.raft.role == CANDIDATE

    async def lead(self) -> None:
        """Win an election. No peer has acknowledged anything yet."""
        await self.campaign()
        for peer in self.engine.consensus.voters[1:]:
            await self.give(peer, VoteReply(self.raft.term))
        assert self.raft.role == LEADER

    async def serve(self) -> None:
        """Win an election, and commit the no-op with the acknowledgement of n2."""
        await self.lead()
        await self.acknowledge("n2")
        assert self.engine.is_serving

    async def acknowledge(self, *peers: str, index: int | None = None) -> None:
        """Let peers acknowledge the log up to ``index``, or all of it."""
        match = self.node.disk.memory.last_index if index is None else index
        for peer in peers:
            await self.give(peer, AppendAck(self.raft.term, 1, 0, match))

    async def echo_round(self, *peers: str) -> None:
        """Let peers answer the heartbeat of the latest read round."""
        await self.group.settle()
        for peer in peers:
            await self.give(peer, HeartbeatAck(self.raft.term, self.engine.consensus.reads.round))
