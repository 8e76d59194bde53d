"""Linearizable reads (paper, 8; thesis, 6.4)."""

import asyncio

import pytest
from tests.support.virtual.raft_operations import put

from raftq_cluster.backends.raft.consensus.read_index import RETRY_S, ReadIndex
from raftq_cluster.backends.raft.messages import (
    HeartbeatAck,
    HigherTerm,
    ReadIndexReply,
    ReadIndexRequest,
)
from raftq_cluster.core.outcomes import Modified

pytestmark = pytest.mark.asyncio


async def test_new_leader_serves_no_read_before_it_has_committed_an_entry(subject):
    n1 = subject()
    await n1.follow(1)  # the previous leader may have committed this entry
    await n1.lead()
    read = n1.engine.confirm()
    await n1.echo_round("n2", "n3")
    assert not read.done()
    await n1.acknowledge("n2")
    await n1.echo_round("n2")
    assert read.done()


@pytest.mark.parametrize(("voters", "learners"), [(4, 0), (4, 3)])
async def test_read_requires_more_than_half_of_the_voters(subject, voters, learners):
    n1 = subject(voters, learners)
    await n1.lead()
    await n1.acknowledge("n2", "n3")
    read = n1.engine.confirm()
    await n1.echo_round("n2", "n5", "n6", "n7")  # a voter, and three learners or strangers
    assert not read.done()
    await n1.echo_round("n3")
    assert read.done()


async def test_read_is_not_confirmed_by_earlier_round_or_slow_frame(subject):
    n1 = subject()
    await n1.lead()
    await n1.acknowledge("n2")
    first = n1.engine.confirm()
    await n1.echo_round("n2")
    second = n1.engine.confirm()
    await n1.group.settle()
    n1.engine.consensus.on_slow_frame("n2")
    await n1.give("n2", HeartbeatAck(n1.core.term, 1))
    assert (first.done(), second.done()) == (True, False)


async def test_only_single_voter_reads_without_round(subject):
    n1 = subject()
    await n1.lead()
    await n1.acknowledge("n2")
    assert n1.engine.is_serving
    assert not n1.engine.can_read_locally


async def test_read_round_ends_with_its_leadership(subject):
    """Its read index is outdated if another node has led meanwhile."""
    n1 = subject()
    await n1.lead()
    await n1.acknowledge("n2")
    await n1.give("n3", ReadIndexRequest(1))
    await n1.give("n2", HigherTerm(5))
    await n1.lead()
    await n1.acknowledge("n2")
    n1.engine.confirm()
    await n1.echo_round("n2")
    assert n1.sent("n3", ReadIndexReply) == []


# --- a follower's requests ------------------------------------------------------------------------


class Follower:
    def __init__(self):
        self.requests = []
        self.reads = ReadIndex(self._send)

    def _send(self, _leader, request):
        self.requests.append(request.number)
        return True

    def read(self, now_s):
        future = asyncio.get_running_loop().create_future()
        self.reads.add(future)
        self.reads.ask("n1", now_s)
        return future

    def reply(self, number):
        self.reads.on_response(number, 7)
        self.reads.release(7)


@pytest.mark.parametrize("replied", [1, 2])
async def test_read_index_reply_to_request_or_retry_releases_read(replied):
    follower = Follower()
    read = follower.read(0.0)
    for now_s in (RETRY_S / 2, RETRY_S, RETRY_S):
        follower.reads.ask("n1", now_s)
    assert follower.requests == [1, 2]
    follower.reply(replied)
    assert read.done()
    assert not follower.reads.is_waiting


async def test_read_index_reply_does_not_release_later_read():
    follower = Follower()
    early, late = follower.read(0.0), follower.read(RETRY_S)
    follower.reply(1)
    assert (early.done(), late.done()) == (True, False)
    follower.reply(2)
    assert late.done()


async def test_read_index_request_of_cancelled_read_is_not_retried():
    follower = Follower()
    follower.read(0.0).cancel()
    follower.reads.ask("n1", RETRY_S)
    assert follower.requests == [1]
    assert not follower.reads.is_waiting


# --- reads in a whole group -----------------------------------------------------------------------


async def test_read_on_any_node_sees_acknowledged_writes(three):
    three.hold("n1", "n3")
    told = three.submit("n2", put("a"))
    await three.settle()
    assert isinstance(told.outcomes[0], Modified)
    read = three["n3"].engine.confirm()
    await three.settle()
    assert not read.done()  # it must not be served from the state of n3
    three.link("n1", "n3").is_held = False
    await three.pass_s(0.5)
    assert read.done()
    assert three["n3"].applier.machine.usage()[0] == 1


async def test_isolated_leader_serves_no_read(three):
    three.isolate("n1")
    read = three["n1"].engine.confirm()
    await three.pass_s(0.5)
    assert not read.done()
    three.heal()
    await three.pass_s(2.0)
    assert read.done()


async def test_read_needs_no_entry_or_sync(three):
    entries, syncs = len(three["n1"].commands), three["n1"].disk.syncs_begun
    reads = [node.engine.confirm() for node in three.nodes.values() for _ in range(5)]
    await three.settle()
    assert all(read.done() for read in reads)
    assert (len(three["n1"].commands), three["n1"].disk.syncs_begun) == (entries, syncs)


async def test_reads_of_one_turn_share_read_index_request(three):
    three.hold("n2", "n1")
    for _ in range(100):
        three["n2"].engine.confirm()
    await three.turn()
    asked = [m for m in three.waiting("n2", "n1") if type(m).__name__ == "ReadIndexRequest"]
    assert len(asked) == 1


async def test_heartbeat_ack_of_other_term_confirms_no_read(three):
    three.isolate("n1")
    read = three["n1"].engine.confirm()
    await three.turn()
    term = three["n1"].engine.core.term
    three.inject("n2", "n1", HeartbeatAck(term - 1, 10**6))
    three.inject("n2", "n1", HeartbeatAck(term + 1, 10**6))
    await three.settle()
    assert not read.done()
