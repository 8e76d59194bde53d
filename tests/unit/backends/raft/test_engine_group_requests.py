"""Several nodes: forwarded operations and power cuts."""

import pytest
import pytest_asyncio
from tests.support.virtual.engine_group import EngineGroup
from tests.support.virtual.raft_operations import put

from raftq_cluster.backends.raft.consensus.wrapper import RaftWrapper
from raftq_cluster.backends.raft.messages import ForwardProposals, ProposalsRejected
from raftq_cluster.core.outcomes import Modified

pytestmark = pytest.mark.asyncio


@pytest_asyncio.fixture
async def three():
    async with EngineGroup(3) as group:
        yield group


# --- forwarding ---------------------------------------------------------------------------------


async def test_forwarded_proposal_is_applied_once_after_leader_death(three):
    three.hold("n1", "n2"), three.hold("n1", "n3")
    told = three.submit("n2", put("a"), put("b"))
    await three.settle()  # the leader has it; nobody else does
    await three.kill("n1")
    await three.pass_s(2.0)
    assert [type(outcome) for outcome in told.outcomes] == [Modified, Modified]
    assert len(told.calls) == 1
    assert three["n3"].applier.machine.usage()[0] == 2


async def test_forwarded_proposal_ignores_late_rejection_by_old_leader(three):
    follower = three["n3"].engine
    old_term = follower.consensus.term
    three["n1"].engine.transfer.begin("n2")
    await three.pass_s(0.1)
    assert follower.consensus.leader == "n2"
    three.hold("n3", "n2")
    told = three.submit("n3", put("a"))
    await three.settle()
    three.inject("n1", "n3", ProposalsRejected(old_term, follower.process, (1,), "unavailable", ""))
    three.link("n3", "n2").is_held = False
    await three.pass_s(0.1)
    assert three["n3"].applier.machine.usage()[0] == 1
    assert isinstance(told.outcomes[0], Modified)


async def test_forwarded_proposal_is_not_resent_if_next_leader_has_it(three):
    three.hold("n1", "n2")
    told = three.submit("n2", put("a"))
    await three.settle()  # committed by n1 and n3; n2 has not heard
    three["n2"].engine.pause_applying(True)
    await three.kill("n1")
    leader = await three.elect("n3")
    logged = leader.commands
    three.submit("n2", put("b"))
    await three.pass_s(0.5)
    assert (three["n2"].engine.consensus.leader, told.calls) == ("n3", [])
    assert leader.commands == logged
    three["n2"].engine.pause_applying(False)
    await three.pass_s(0.5)
    assert isinstance(told.outcomes[0], Modified)
    assert leader.applier.operations == 2


async def test_forwarded_proposal_is_resent_and_applied_once_after_reconnect(three):
    three.hold("n2", "n1")
    told = [three.submit("n2", put(f"{i}")) for i in range(3)]
    await three.turn()
    three.cut("n1", "n2")
    three.link("n2", "n1").is_held = False
    three.heal()
    await three.pass_s(1.0)
    assert all(isinstance(one.outcomes[0], Modified) for one in told)
    assert three["n1"].applier.machine.usage()[0] == 3


async def test_forwarded_proposal_received_twice_is_logged_once(three):
    three.hold("n1", "n2"), three.hold("n1", "n3")
    told = three.submit("n2", put("a"))
    await three.settle()
    logged = three["n1"].commands
    three.link("n1", "n3").is_held = False
    three.connect("n1", "n2")  # n2 cannot know that n1 has it, and sends it again
    three.link("n1", "n2").is_held = False
    await three.pass_s(1.0)
    assert isinstance(told.outcomes[0], Modified)
    assert three["n1"].commands == logged


async def test_submission_order_survives_leader_change(three):
    three.hold("n1", "n3"), three.hold("n1", "n2")
    told = [three.submit("n2", put("same", value=b"%d" % number)) for number in range(4)]
    await three.settle()
    await three.kill("n1")
    await three.pass_s(2.0)
    kinds = [type(one.outcomes[0]).__name__ for one in told]
    assert kinds == ["Modified", "Refused", "Refused", "Refused"]


async def test_submit_fails_fast_during_an_outage(three):
    await three.kill("n1")
    await three.kill("n3")
    first = three.submit("n2", put("a"))
    await three.pass_s(1.0)
    assert first.calls == []  # another leader may yet take it
    three["n2"].engine.set_outage("no leader")
    second = three.submit("n2", put("b"))
    await three.pass_s(0.2)
    assert [told.outcomes[0].code for told in (first, second)] == ["unavailable"] * 2


async def test_submit_without_majority_ends_unknown_or_unavailable(three):
    three.isolate("n1")
    at_leader = three.submit("n1", put("a"))
    await three.kill("n2")
    at_follower = three.submit("n3", put("b"))
    await three.pass_s(6.0)
    assert at_leader.outcomes[0].code in ("outcome_unknown", "unavailable")
    assert at_follower.outcomes[0].code == "unavailable"


async def test_leader_rejects_malformed_forwarded_segment(three):
    term = three["n1"].engine.raft.term
    three.inject("n2", "n1", ForwardProposals(term, 77, ((1, b"\xc1"), (2, b"\x91\x91\x63"))))
    told = three.submit("n1", put("a"))
    await three.settle()
    assert isinstance(told.outcomes[0], Modified)


# --- power cuts, disks --------------------------------------------------------------------------


async def test_acknowledged_writes_survive_power_cut_of_all_nodes(three):
    told = [three.submit(f"n{1 + i % 3}", put(f"{i}")) for i in range(9)]
    await three.settle()
    assert all(one.calls for one in told)
    disks = {id_: await three.kill(id_) for id_ in list(three.nodes)}
    for id_, disk in disks.items():
        three.add(id_, disk)
    await three.until(lambda: three.leader is not None and three.leader.engine.is_serving)
    await three.pass_s(0.5)
    assert {node.applier.machine.usage()[0] for node in three.nodes.values()} == {9}


async def test_submit_does_not_tick_core_timers(three, monkeypatch):
    ticks: list[str] = []
    monkeypatch.setattr(RaftWrapper, "tick", lambda raft: ticks.append(raft.role))
    told = three.submit("n1", put("a"))
    await three.settle()
    assert told.outcomes
    assert ticks == []
