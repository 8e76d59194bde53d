"""The rounds of a single engine, with manually completed syncs."""

import asyncio
from random import Random

import pytest
import pytest_asyncio
from tests.support.virtual.held_disk import HeldDisk
from tests.support.virtual.raft_operations import RecordingSink, put

from raftq_cluster.backends.raft.consensus.environment import Environment
from raftq_cluster.backends.raft.engine.api import StoppedError
from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.log_clock import LogClock
from raftq_cluster.backends.raft.log_entries import Member
from raftq_cluster.backends.raft.proposals.applier import Applier
from raftq_cluster.backends.raft.proposals.proposals import (
    MAX_ENTRY_OPERATIONS,
    MAX_PENDING_BYTES,
    WAIT_S,
    Proposal,
    pack_proposals,
)
from raftq_cluster.backends.raft.storage.errors import StorageFailedError, StorageFullError
from raftq_cluster.backends.raft.transport.null import NullNetwork
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import Modified


class NoSnapshots:
    def begin_or_continue(self, peer, term):
        raise AssertionError(peer, term)

    def forget(self, peer):
        raise AssertionError(peer)


class Node:
    """An engine, its recorded callbacks, and its disk."""

    def __init__(self, disk):
        self.disk = disk
        self.failures = []
        self.rounds_applied = 0
        self.applier = Applier(Machine(), disk.memory.base_index, (Member("n1", "", True),))
        self.late_s = 0.0
        surroundings = Environment(
            clock=LogClock(), random=Random(1), monotonic=lambda: 1.0 + self.late_s
        )
        self.engine = Engine(
            "n1", disk, self.applier, self, surroundings, NullNetwork(), NoSnapshots()
        )

    def applied(self):
        self.rounds_applied += 1

    def members_changed(self):
        pass

    def failed(self, sentence):
        self.failures.append(sentence)

    def submit(self, *operations):
        told = RecordingSink()
        for segment in pack_proposals(operations, 0, told):
            self.engine.submit(segment)
        return told

    async def serve(self):
        """Become the leader, and apply the no-op."""
        self.engine.start()
        for _ in range(100):
            if self.engine.is_serving:
                return self
            await self.turn()
            if self.disk.is_syncing and not self.disk.automatic:
                self.disk.complete_sync()
        raise AssertionError(f"the engine does not serve: {self.failures}")

    async def turn(self):
        """Let the loop run what is due now, twice: a callback and what it scheduled."""
        for _ in range(3):
            await asyncio.sleep(0)

    async def sync(self):
        self.disk.complete_sync()
        await self.turn()


@pytest_asyncio.fixture
async def node():
    node = Node(HeldDisk())
    await node.serve()
    yield node
    node.engine.stop("the test is over")


@pytest.mark.asyncio
async def test_engine_responds_only_after_sync(node):
    told = node.submit(put("a"))
    await node.turn()
    assert node.disk.is_syncing
    assert told.calls == []
    await node.sync()
    assert [type(outcome) for outcome in told.outcomes] == [Modified]


@pytest.mark.asyncio
async def test_sync_does_not_cover_writes_made_during_it(node):
    first = node.submit(put("a"))
    await node.turn()
    later = [node.submit(*[put(f"{i}.{j}") for j in range(MAX_ENTRY_OPERATIONS)]) for i in range(2)]
    await node.turn()
    assert len(node.disk.commands()) == 4  # the no-op, the first, and two full entries
    await node.sync()
    assert len(first.calls) == 1
    assert [told.calls for told in later] == [[], []]
    await node.sync()
    assert [len(told.outcomes) for told in later] == [MAX_ENTRY_OPERATIONS] * 2


@pytest.mark.asyncio
async def test_engine_writes_single_operation_without_timer(node):
    begun = node.disk.syncs_begun
    node.submit(put("a"))
    await asyncio.sleep(0)
    assert node.disk.syncs_begun == begun + 1


@pytest.mark.asyncio
async def test_engine_batches_one_loop_turn_into_one_entry_and_sync(node):
    begun = node.disk.syncs_begun
    told = [node.submit(put(str(i))) for i in range(50)]
    await node.turn()
    assert (len(node.disk.commands()), node.disk.syncs_begun) == (2, begun + 1)
    await node.sync()
    assert {one.index for one in told} == {2}


@pytest.mark.asyncio
async def test_engine_batches_submissions_during_sync_into_one_entry(node):
    node.submit(put("a"))
    await node.turn()
    for i in range(50):
        node.submit(put(str(i)))
        await node.turn()
    assert len(node.disk.commands()) == 2
    await node.sync()
    assert len(node.disk.commands()) == 3
    assert node.disk.is_syncing


@pytest.mark.asyncio
async def test_engine_responds_before_starting_next_entry(node):
    first = node.submit(put("a"))
    await node.turn()
    node.submit(put("b"), put("c"))
    answers_at_sync = []
    begin = node.disk.begin_sync
    node.disk.begin_sync = lambda done: (answers_at_sync.append(len(first.calls)), begin(done))
    await node.sync()
    async with asyncio.timeout(10.0):
        while not answers_at_sync:
            await node.turn()
    assert answers_at_sync == [1]


@pytest.mark.asyncio
async def test_engine_waits_briefly_for_just_served_clients(node):
    node.submit(*(put(f"a{number}") for number in range(3)))
    await node.turn()
    node.submit(put("b"))
    node.late_s += 0.001
    await node.sync()
    assert not node.disk.is_syncing
    node.late_s += 0.002
    async with asyncio.timeout(10.0):
        while not node.disk.is_syncing:
            await node.turn()


@pytest.mark.asyncio
async def test_engine_applies_in_submission_order(node):
    told = [node.submit(put("same")) for _ in range(3)]
    await node.turn()
    await node.sync()
    assert [type(one.outcomes[0]).__name__ for one in told] == ["Modified", "Refused", "Refused"]


@pytest.mark.asyncio
async def test_sync_failure_stops_engine_with_unknown_outcomes(node):
    in_log = node.submit(put("a"))
    await node.turn()
    waiting = node.submit(put("b"))
    node.disk.fail_sync(StorageFailedError(node_path(), "syncing failed: Input/output error"))
    assert node.failures == ["log: syncing failed: Input/output error"]
    assert in_log.outcomes[0].code == "outcome_unknown"
    assert waiting.outcomes[0].code == "unavailable"
    assert node.submit(put("c")).outcomes[0].code == "unavailable"


def node_path():
    from pathlib import Path

    return Path("log")


@pytest.mark.asyncio
async def test_engine_rejects_on_full_disk_and_resumes_with_space(node):
    node.disk.append_error = StorageFullError(
        node_path(), "writing failed: No space left on device"
    )
    refused = node.submit(put("a"), put("b"))
    await node.turn()
    assert [outcome.code for outcome in refused.outcomes] == ["store_full"] * 2
    assert node.failures == []
    node.disk.append_error = None
    told = node.submit(put("a"))
    await node.turn()
    await node.sync()
    assert isinstance(told.outcomes[0], Modified)


@pytest.mark.asyncio
async def test_apply_failure_stops_engine(node):
    told = node.submit(put("a"))
    await node.turn()
    node.applier.machine.index = 99  # as if memory had been damaged
    await node.sync()
    assert len(node.failures) == 1
    assert node.failures[0].startswith("poison entry: log entry 2 ")
    assert told.outcomes[0].code == "outcome_unknown"


@pytest.mark.slow
@pytest.mark.asyncio
async def test_submit_rejects_above_pending_byte_limit(node):
    node.submit(put("a"))
    await node.turn()
    told = RecordingSink()
    node.engine.submit(Proposal([put("b")], bytes(MAX_PENDING_BYTES), RecordingSink()))
    node.engine.submit(Proposal([put("c")], b"c", told))
    assert told.outcomes[0].code == "unavailable"


@pytest.mark.asyncio
async def test_submit_times_out_as_unavailable_without_leader():
    node = Node(HeldDisk())
    told = node.submit(put("a"))
    await node.turn()
    assert told.calls == []
    node.late_s = WAIT_S + 1
    node.engine._wake()
    await node.turn()
    assert told.outcomes[0].code == "unavailable"
    node.engine.stop("the test is over")


@pytest.mark.asyncio
async def test_submit_times_out_as_unknown_once_appended(node):
    told = node.submit(put("a"))
    await node.turn()
    node.late_s = WAIT_S + 1
    node.engine._wake()
    await node.turn()
    assert told.outcomes[0].code == "outcome_unknown"


@pytest.mark.asyncio
async def test_engine_replays_log_before_serving(node):
    for i in range(5):
        node.submit(put(str(i)))
        await node.turn()
        await node.sync()
    node.submit(put("never on disk"))
    await node.turn()
    after = await Node(node.disk.power_cut()).serve()
    assert after.applier.machine.usage()[0] == 5
    after.engine.stop("the test is over")


@pytest.mark.asyncio
async def test_read_barrier_waits_until_serving():
    node = Node(HeldDisk())
    node.engine.start()
    read = asyncio.ensure_future(node.engine.read_barrier())
    await node.turn()
    assert not read.done()
    await node.sync()
    await node.sync()
    await read
    node.engine.stop("the test is over")


@pytest.mark.asyncio
async def test_read_barrier_returns_immediately_when_all_is_applied(node):
    node.submit(put("a"))
    await node.turn()
    await asyncio.wait_for(node.engine.read_barrier(), 30)


@pytest.mark.asyncio
async def test_read_barrier_fails_on_stop():
    node = Node(HeldDisk())
    node.engine.start()
    read = asyncio.ensure_future(node.engine.read_barrier())
    await node.turn()
    node.engine.stop("the test is over")
    with pytest.raises(StoppedError, match="the test is over"):
        await read
    with pytest.raises(StoppedError, match="the test is over"):
        await node.engine.read_barrier()


@pytest.mark.asyncio
async def test_drain_finishes_in_flight_and_rejects_new_operations(node):
    first = node.submit(put("a"))
    drained = asyncio.ensure_future(node.engine.drain(5.0))
    await node.turn()
    assert node.submit(put("b")).outcomes[0].code == "unavailable"
    assert not drained.done()
    await node.sync()
    assert await drained
    assert isinstance(first.outcomes[0], Modified)


@pytest.mark.asyncio
async def test_drain_returns_false_on_timeout(node):
    told = node.submit(put("a"))
    await node.turn()
    assert not await node.engine.drain(0.01)
    node.engine.stop("stopping")
    assert told.outcomes[0].code == "outcome_unknown"


@pytest.mark.asyncio
async def test_is_settled_is_true_only_with_nothing_in_flight(node):
    assert node.engine.is_quiescent
    node.submit(put("a"))
    assert not node.engine.is_quiescent
    await node.turn()
    assert not node.engine.is_quiescent
    await node.sync()
    assert node.engine.is_quiescent


@pytest.mark.asyncio
async def test_now_ms_continues_from_log_time_when_wall_clock_is_behind():
    node = Node(HeldDisk(automatic=True))
    node.applier.machine.now_ms = 4_000_000_000_000
    await node.serve()
    assert node.engine.now_ms() >= 4_000_000_000_000
    node.engine.stop("the test is over")
