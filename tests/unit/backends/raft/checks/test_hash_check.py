"""Nodes compare their applied hashes, and a diverged node stops."""

import pytest
import pytest_asyncio
from tests.support.state_machine.mutants import plant
from tests.support.state_machine.task_table import header
from tests.support.virtual.engine_group import EPOCH_NS, EngineGroup
from tests.support.virtual.raft_operations import drop, put, take

from raftq_cluster.backends.raft.consensus.wrapper_api import LEADER
from raftq_cluster.backends.raft.messages import AppliedHash, AppliedHashRequest
from raftq_cluster.backends.raft.proposals import applier
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.operations import MODIFY
from raftq_cluster.core.outcomes import Modified, Refused

pytestmark = pytest.mark.asyncio
EPOCH_MS = EPOCH_NS // 1_000_000


@pytest_asyncio.fixture
async def three():
    group = EngineGroup(3, compares=True)
    await group.elect("n1")
    yield group
    group.stop()


def keyed(id_, key):
    return put(id_)._replace(header=header(key, b"mark"))


# Each of these ends with the entry that shows the bug.
STORIES = {
    "loses a key": [keyed("a", "k")],
    "chooses another task": [*map(put, "abc"), take()],
    "skips an expiry": [put("late", at_ms=EPOCH_MS + 1_001_000), "wait", put("b")],
    "does not modify": [put("a")],
}


async def tell(group, story, node_id="n1"):
    for step in story:
        if step == "wait":
            await group.pass_s(3.0)
        else:
            group.submit(node_id, step)
            await group.settle()


def failed(group):
    return {node.id for node in group.nodes.values() if node.failures}


async def test_hash_check_verifies_agreeing_nodes(three):
    await tell(three, [*map(put, "abcd"), take(), drop("a", 7), put("late", at_ms=EPOCH_MS)])
    await three.pass_s(1.0)
    index = three["n1"].applier.index
    assert failed(three) == set()
    for node in three.nodes.values():
        others = {id_: index for id_ in three.nodes if id_ != node.id}
        assert node.watch.verified == others
        assert node.watch.verified_index == index
        assert node.watch.comparisons >= 2


@pytest.mark.parametrize("odd", ["n2", "n1"], ids=["a follower", "the leader"])
@pytest.mark.parametrize("bug", STORIES)
async def test_hash_check_stops_only_diverged_node(three, bug, odd):
    plant(three[odd].applier, bug)
    await tell(three, STORIES[bug])
    await three.pass_s(0.2)
    assert failed(three) == {odd}
    (sentence,) = three[odd].failures
    (difference,) = three[odd].differences
    assert f"the state of node {odd} differs from that of a majority at entry" in sentence
    assert difference.is_by_majority
    assert difference.reported[odd] not in {
        said for node, said in difference.reported.items() if node != odd
    }
    assert len(difference.reported) >= 3
    assert difference.entry <= three[odd].applier.index
    await three.kill(odd)
    await three.until(lambda: three.leader is not None and three.leader.engine.is_serving)
    told = three.submit("n3", put("after"))
    await three.pass_s(1.0)
    assert isinstance(told.outcomes[0], Modified)
    assert failed(three) == set()


async def test_hash_check_detects_different_entry_bytes_without_effect(three):
    link = three.hold("n1", "n2")
    three.submit("n1", keyed("a", "k" * 20))
    await three.settle()
    for place, frame in enumerate(link.frames):
        link.frames[place] = frame.replace(b"mark", b"MARK")
    link.is_held = False
    await three.pass_s(0.3)
    assert failed(three) == {"n2"}


async def test_diverged_node_serves_nothing(three):
    plant(three["n2"].applier, "does not modify")
    await tell(three, [put("a")])
    await three.pass_s(0.2)
    told = three.submit("n2", take())
    await three.settle()
    assert told.outcomes[0].code == "unavailable"


async def test_hash_check_without_majority_stops_node_differing_from_leader(three):
    await three.kill("n3")
    plant(three["n2"].applier, "does not modify")
    await tell(three, [put("a")])
    await three.pass_s(0.5)
    assert failed(three) == set()  # n3 may still be heard, and would decide
    await three.pass_s(1.0)
    assert failed(three) == {"n2"}
    (difference,) = three["n2"].differences
    assert not difference.is_by_majority
    assert difference.leader == "n1"
    assert "differs from that of the leader n1" in three["n2"].failures[0]


async def test_hash_check_waits_for_slow_voter_before_trusting_leader(three):
    slow = [three.hold("n3", other) for other in ("n1", "n2")]
    plant(three["n1"].applier, "does not modify")
    await tell(three, [put("a")])
    await three.pass_s(4.0)
    assert "n2" not in failed(three)
    for link in slow:
        link.is_held = False
    await three.pass_s(0.5)
    assert failed(three) == {"n1"}


async def test_hash_check_bounds_wait_for_silent_voter(three):
    for other in ("n1", "n2"):
        three.hold("n3", other)
    plant(three["n2"].applier, "does not modify")
    await tell(three, [put("a")])
    await three.pass_s(6.0)
    assert failed(three) == {"n2"}


async def test_hash_check_stops_follower_of_two_nodes_immediately():
    group = EngineGroup(2, compares=True)
    await group.elect("n1")
    plant(group["n1"].applier, "does not modify")
    await tell(group, [put("a")])
    await group.pass_s(0.2)
    assert failed(group) == {"n2"}
    group.stop()


async def test_hash_check_detects_divergence_after_partition_heals(three):
    plant(three["n3"].applier, "does not modify")
    three.isolate("n3")
    await tell(three, [put("a"), put("b")])
    await three.pass_s(2.0)
    assert failed(three) == set()
    three.heal()
    await three.pass_s(2.0)
    assert failed(three) == {"n3"}


async def test_hash_check_compares_lagging_node_after_catch_up(three):
    link = three.hold("n1", "n3")
    plant(three["n3"].applier, "does not modify")
    three.inject("n2", "n3", AppliedHash(three["n1"].applier.index + 1, 1))
    await tell(three, [put("a")])
    assert three["n3"].watch.comparisons == 0 or failed(three) == set()
    link.is_held = False
    await three.pass_s(1.5)
    assert failed(three) == {"n3"}


async def test_hash_check_tolerates_one_false_report(three):
    await tell(three, [put("a")])
    three.inject("n2", "n1", AppliedHash(three["n1"].applier.index, 12_345))
    await three.pass_s(3.0)
    assert failed(three) == set()


async def test_hash_check_skips_old_or_unknown_entries(three):
    await tell(three, [put("a")])
    watch = three["n1"].watch
    before = watch.comparisons
    three.inject("n2", "n1", AppliedHash(0, 99))
    assert watch.comparisons in (before, before + 1)
    three["n1"].applier._chains_from = three["n1"].applier.index
    three.inject("n2", "n1", AppliedHash(three["n1"].applier.index - 1, 99))
    three.inject("n2", "n1", AppliedHashRequest(three["n1"].applier.index - 1))
    await three.pass_s(1.0)
    assert failed(three) == set()


async def test_hash_check_ignores_report_for_evicted_entry(monkeypatch):
    monkeypatch.setattr(applier, "CHAINS_KEPT", 4)
    group = EngineGroup(3, compares=True)
    await group.elect("n1")
    both = [("n1", "n3"), ("n2", "n3"), ("n3", "n1"), ("n3", "n2")]
    await tell(group, [put("first")])
    links = [group.hold(*ends) for ends in both]
    group["n3"].watch._broadcast_hash()
    for number in range(12):
        await tell(group, [put(f"{number}")])
        await group.pass_s(0.2)
    old, ask = group.waiting("n3", "n1"), AppliedHashRequest(group["n3"].applier.index)
    assert any(type(message) is AppliedHash for message in old)
    assert group["n1"].applier.chain_at(ask.entry) is None
    group.inject("n3", "n1", ask)
    for link in links:
        link.is_held = False
    await group.pass_s(3.0)
    await tell(group, [put("last")])
    await group.pass_s(1.0)
    index = group["n1"].applier.index
    assert failed(group) == set()
    assert [node.watch.verified_index for node in group.nodes.values()] == [index] * 3
    group.stop()


async def test_hash_request_for_unapplied_entry_gets_response_after_apply(three):
    await tell(three, [put("a")])
    await three.pass_s(0.5)
    entries, answers = three.hold("n1", "n2"), three.hold("n2", "n3")
    index = three["n2"].applier.index + 1
    three.inject("n3", "n2", AppliedHashRequest(index))
    await tell(three, [put("b"), put("c")])
    entries.is_held = False
    await three.pass_s(0.1)
    assert three["n2"].applier.index == index + 1
    answer = AppliedHash(index, three["n1"].applier.chain_at(index))
    assert answer in three.waiting("n2", "n3")
    answers.is_held = False


async def test_hash_chain_continues_after_restart(three):
    await tell(three, [*map(put, "abc"), take()])
    disk = await three.kill("n3")
    await tell(three, [put("d")])
    node = three.add("n3", disk)
    await three.pass_s(2.0)
    await tell(three, [put("e")])
    await three.pass_s(1.0)
    assert failed(three) == set()
    assert node.watch.verified_index == three["n1"].applier.index


async def test_hash_check_detects_rejection_on_one_node_only(three):
    machine = three["n2"].applier.machine
    machine.handlers = {
        **machine.handlers,
        MODIFY: lambda _state, _operation: Refused("dependency"),
    }
    await tell(three, [drop("none")])  # is refused everywhere: no difference
    await three.pass_s(0.5)
    assert failed(three) == set()
    await tell(three, [put("a")])
    await three.pass_s(0.5)
    assert failed(three) == {"n2"}


async def test_hash_check_ignores_comparison_of_replaced_state(three):
    node = three["n3"]
    right, node.applier.machine = node.applier.machine, Machine()
    node.applier.machine.applied_hash = 999
    for source in ("n1", "n2"):
        three.hold(source, "n3")
    # The node asks about the difference, and gets no response yet.
    three.inject("n1", "n3", AppliedHash(node.applier.index, 12_345))
    assert node.watch._inquiry is not None
    node.applier.replace(right, node.applier.index, node.applier.members)  # as an install does
    for source in ("n1", "n2"):
        three.link(source, "n3").is_held = False
    await three.pass_s(2.0)
    assert failed(three) == set()


async def test_diverged_leader_is_replaced(three):
    plant(three["n1"].applier, "does not modify")
    await tell(three, [put("a")])
    await three.pass_s(0.2)
    assert failed(three) == {"n1"}
    await three.kill("n1")
    await three.until(
        lambda: any(node.role == LEADER and node.engine.is_serving for node in three.nodes.values())
    )
