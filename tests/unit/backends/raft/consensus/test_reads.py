"""Linearizable reads (paper, 8; thesis, 6.4)."""

import asyncio

import pytest
from tests.support.virtual.raft_operations import put
from tests.support.virtual.raft_subject import append, noops

from raftq_cluster.backends.raft.consensus.read_index import RETRY_S, ReadIndex
from raftq_cluster.backends.raft.engine.api import StoppedError
from raftq_cluster.backends.raft.messages import (
    AppendAck,
    AppendEntries,
    AppendReject,
    HeartbeatAck,
    HigherTerm,
    ReadIndexInTerm,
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


@pytest.mark.parametrize("learners", [0, 3])
@pytest.mark.parametrize(("first", "second"), [("n2", "n4"), ("n3", "n2"), ("n4", "n3")])
async def test_read_requires_more_than_half_of_the_voters(subject, learners, first, second):
    n1 = subject(4, learners)
    await n1.lead()
    await n1.acknowledge("n2", "n3")
    n1.engine.confirm()
    await n1.echo_round("n2", "n3", "n4")  # these replies precede the next read
    read = n1.engine.confirm()
    await n1.echo_round(first, "n5", "n6", "n7")  # a voter, and three learners or strangers
    assert not read.done()
    await n1.echo_round(second)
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
    await n1.give("n2", HeartbeatAck(n1.raft.term, 1))
    assert (first.done(), second.done()) == (True, False)
    await n1.echo_round("n2")
    assert second.done()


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
    await n1.give("n3", ReadIndexRequest(2))
    await n1.echo_round("n2")
    assert n1.sent("n3", ReadIndexReply) == [ReadIndexReply(2, 2)]


@pytest.mark.parametrize(("voters", "learners"), [(1, 0), (1, 2), (2, 0), (3, 0)])
async def test_only_single_voter_reads_without_round(subject, voters, learners):
    n1 = subject(voters, learners)
    if voters > 1:
        await n1.lead()
    await n1.group.settle()
    await n1.acknowledge("n2")
    assert n1.engine.is_serving
    assert n1.engine.can_read_locally == (voters == 1)


async def test_first_read_of_a_term_waits_for_its_round(subject):
    n1 = subject()
    await n1.lead()
    await n1.acknowledge("n2", "n3")
    read = n1.engine.confirm()
    await n1.group.settle()
    n1.engine.consensus.on_slow_frame("n2")
    await n1.acknowledge("n3")  # the reply to an append that was sent before the read
    assert not read.done()
    assert [message.round for message in n1.sent("n2", AppendEntries)][-2:] == [0, 1]
    await n1.give("n2", AppendReject(1, 1, 1, 1))  # even a rejection confirms the leadership
    assert read.done()


async def test_read_request_is_answered_with_commit_index_after_a_later_round(subject):
    n1 = subject()
    await n1.lead()
    await n1.acknowledge("n2")
    await n1.give("n3", ReadIndexRequest(7))
    n1.group.submit("n1", put("a"))
    await n1.group.settle()
    await n1.acknowledge("n2")
    await n1.give("n3", ReadIndexRequest(8))
    assert n1.sent("n3", ReadIndexReply) == []
    await n1.give("n2", HeartbeatAck(1, 1))
    assert n1.sent("n3", ReadIndexReply) == [ReadIndexReply(7, 1)]
    await n1.give("n2", AppendAck(1, 1, 2, 2))
    assert n1.sent("n3", ReadIndexReply) == [ReadIndexReply(7, 1), ReadIndexReply(8, 2)]


async def test_read_of_deposed_leader_asks_next_leader(subject):
    n1 = subject()
    await n1.lead()
    await n1.acknowledge("n2")
    read = n1.engine.confirm()
    await n1.group.settle()
    await n1.give("n2", append(2, after=(1, 1), rows=noops(2), commit=2))
    await n1.give("n3", HeartbeatAck(1, 1))
    assert not read.done()
    (request,) = n1.sent("n2", ReadIndexInTerm)
    await n1.give("n2", ReadIndexReply(request.number, 2))
    assert read.done()


async def test_read_of_follower_that_becomes_leader_waits_for_own_round(subject):
    n1 = subject()
    await n1.give("n2", append(1))
    read = n1.engine.confirm()
    await n1.follow(1)
    await n1.lead()
    await n1.acknowledge("n2")
    assert not read.done()
    await n1.echo_round("n2")
    assert read.done()


async def test_follower_read_waits_until_read_index_replaces_conflicting_entry(subject):
    n1 = subject()
    await n1.follow(1, 1)
    await n1.give("n3", append(2, after=(1, 1), commit=2))
    read = n1.engine.confirm()
    await n1.group.settle()
    (request,) = n1.sent("n3", ReadIndexInTerm)
    await n1.give("n3", ReadIndexReply(request.number, 2))
    assert not read.done()
    await n1.give("n3", append(2, after=(1, 1), rows=noops(2), commit=2))
    assert read.done()


async def test_follower_read_ignores_reply_to_request_before_restart(subject):
    n1 = subject()
    reads, numbers = [], []
    for _ in range(2):
        await n1.restart()
        await n1.give("n2", append(1))
        reads.append(n1.engine.confirm())
        await n1.group.settle()
        numbers += [request.number for request in n1.sent("n2", ReadIndexInTerm)]
    assert isinstance(reads[0].exception(), StoppedError)
    for number in numbers[0], numbers[1] - 1, numbers[1] + 1:
        await n1.give("n2", ReadIndexReply(number, 0))
    assert not reads[1].done()
    await n1.give("n2", ReadIndexReply(numbers[1], 0))
    assert reads[1].done()


async def test_follower_read_ignores_reply_to_request_before_own_leadership(subject):
    n1 = subject()
    await n1.give("n2", append(1))
    n1.engine.confirm()
    await n1.group.settle()
    (earlier,) = n1.sent("n2", ReadIndexInTerm)
    await n1.follow(1)
    await n1.lead()
    await n1.acknowledge("n2")
    await n1.echo_round("n2")
    await n1.give("n3", append(3, after=(2, 2)))
    read = n1.engine.confirm()
    await n1.group.settle()
    (request,) = n1.sent("n3", ReadIndexInTerm)
    assert request.number > earlier.number
    await n1.give("n2", ReadIndexReply(earlier.number, 0))
    assert not read.done()
    await n1.give("n3", ReadIndexReply(request.number, 2))
    assert read.done()


async def test_follower_repeats_unanswered_read_request(subject):
    n1 = subject()
    await n1.give("n2", append(1))
    n1.engine.confirm()
    await n1.group.pass_s(RETRY_S / 2)
    assert len(n1.sent("n2", ReadIndexInTerm)) == 1
    await n1.group.pass_s(RETRY_S)
    assert len(n1.sent("n2", ReadIndexInTerm)) == 2


async def test_follower_echoes_only_rounds_of_its_leader(subject):
    n1 = subject()
    await n1.give("n2", append(1)._replace(round=5))
    await n1.give("n3", append(2)._replace(round=1))
    await n1.give("n2", append(1)._replace(round=6))
    n1.engine.consensus.on_slow_frame("n3")
    await n1.group.settle()
    assert n1.sent("n2", HeartbeatAck) == [HeartbeatAck(1, 5)]
    assert n1.sent("n3", HeartbeatAck) == [HeartbeatAck(2, 1), HeartbeatAck(2, 0)]
    assert n1.sent("n3", AppendAck) == [AppendAck(2, 1, 1, 0)]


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
        self.reads.ask("n1", now_s, 1)
        return future

    def reply(self, number):
        self.reads.on_response(number, 7)
        self.reads.release(7)


@pytest.mark.parametrize("replied", [1, 2])
async def test_read_index_reply_to_request_or_retry_releases_read(replied):
    follower = Follower()
    read = follower.read(0.0)
    for now_s in (RETRY_S / 2, RETRY_S, RETRY_S):
        follower.reads.ask("n1", now_s, 1)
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
    follower.reads.ask("n1", RETRY_S, 1)
    assert follower.requests == [1]
    assert not follower.reads.is_waiting


# --- reads in a whole group -----------------------------------------------------------------------


async def test_read_on_any_node_sees_acknowledged_writes(three):
    three.hold("n1", "n3")
    told = three.submit("n2", put("a"))
    await three.settle()
    assert isinstance(told.outcomes[0], Modified)
    node = three["n3"]
    node.auto_sync = False  # so it can neither commit nor apply the write
    read = node.engine.confirm()
    task_counts = []
    read.add_done_callback(lambda _: task_counts.append(node.applier.machine.usage()[0]))
    three.link("n1", "n3").is_held = False
    await three.pass_s(0.5)
    assert task_counts == []
    node.auto_sync = True
    await three.settle()
    assert task_counts == [1]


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
    asked = [m for m in three.waiting("n2", "n1") if type(m).__name__ == "ReadIndexInTerm"]
    assert len(asked) == 1


async def test_heartbeat_ack_of_other_term_confirms_no_read(three):
    three.isolate("n1")
    read = three["n1"].engine.confirm()
    await three.turn()
    term = three["n1"].engine.raft.term
    three.inject("n2", "n1", HeartbeatAck(term - 1, 10**6))
    three.inject("n2", "n1", HeartbeatAck(term + 1, 10**6))
    await three.settle()
    assert not read.done()
