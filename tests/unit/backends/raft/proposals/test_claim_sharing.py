"""The leader logs the waiting claims of all nodes in the entry that inserts their tasks."""

import asyncio

import pytest
from tests.support.virtual.disk import VirtualDisk
from tests.support.virtual.engine_group import EngineGroup
from tests.support.virtual.raft_node import RaftNode
from tests.support.virtual.raft_operations import RecordingSink, drop, put, take
from tests.support.virtual.raft_subject import append, proposed

from raftq_cluster.backends.raft.log_entries import decode_proposals
from raftq_cluster.backends.raft.messages import ClaimWaits, HigherTerm
from raftq_cluster.codec.entries import encode_segment
from raftq_cluster.core.operations import DELAY, Change, Claim, Modify
from raftq_cluster.core.outcomes import Claimed, Modified, Outcome

pytestmark = pytest.mark.asyncio

Group = tuple[EngineGroup, dict[str, list[tuple[int, list[str]]]]]


@pytest.fixture
def handed():
    return {}


async def _group(handed) -> EngineGroup:
    """Three nodes with the leader n1, which record the numbers and task ids of their waiting claims."""
    group = EngineGroup(3)
    await group.elect("n1")
    await group.settle()
    for name, node in group.nodes.items():
        handed[name] = _listen(node)
    return group


def _listen(node) -> list[tuple[int, list[str]]]:
    got: list[tuple[int, list[str]]] = []

    def note(_index: int, number: int, _claim: Claim, outcome: Outcome) -> None:
        assert isinstance(outcome, Claimed)
        got.append((number, [row.id for row in outcome.tasks]))

    node.engine.claims.on_handoff = note
    return got


@pytest.mark.parametrize("waits_at", ["n1", "n2"])
@pytest.mark.parametrize("inserted_at", ["n1", "n2", "n3"])
async def test_shared_claim_gets_task_in_entry_that_inserts_it(handed, waits_at, inserted_at):
    group = await _group(handed)
    group[waits_at].engine.claims.wait(7, take())
    await group.settle()
    told = group.submit(inserted_at, put("x"))
    await group.settle()
    assert handed[waits_at] == [(7, ["x"])]
    assert group[waits_at].applier.index == told.index
    group.submit(inserted_at, put("y"))
    await group.settle()
    assert handed[waits_at] == [(7, ["x"])]  # it waits no more
    group.stop()


async def test_shared_claim_gets_response_before_producer(handed):
    group = await _group(handed)
    group["n1"].engine.claims.wait(7, take())
    await group.settle()
    told = group.submit("n1", put("x"))
    seen = []
    group["n1"].engine.claims.on_handoff = lambda *_: seen.append(len(told.calls))
    await group.settle()
    assert (seen, len(told.calls)) == ([0], 1)
    group.stop()


async def test_withdrawn_shared_claim_gets_no_task(handed):
    group = await _group(handed)
    for node in ("n1", "n2"):
        group[node].engine.claims.wait(1, take())
        group[node].engine.claims.stop_waiting(1)
        group[node].engine.claims.stop_waiting(1)
    await group.settle()
    group.submit("n1", put("x"))
    await group.settle()
    assert not any(handed.values())
    group.stop()


async def test_shared_claim_reregistered_in_flight_gets_one_task(handed):
    """The node has submitted the claim itself meanwhile, and found nothing."""
    group = await _group(handed)
    claims = group["n1"].engine.claims
    claims.wait(1, take())
    group.submit("n1", put("x"))
    await group.turn()  # the entry is made, and on no disk
    claims.stop_waiting(1)
    claims.wait(1, take())
    await group.settle()
    group.submit("n1", put("y"))
    await group.settle()
    assert handed["n1"] == [(1, ["x"])]
    group.stop()


async def test_shared_claims_reach_new_leader(handed):
    group = await _group(handed)
    for node in group.nodes.values():
        node.engine.claims.wait(1, take())
    await group.settle()
    group.isolate("n1")
    await group.elect("n2")
    await group.settle()
    group.submit("n3", put("x"))
    group.submit("n3", put("y"))
    await group.settle()
    assert sorted(handed["n2"] + handed["n3"]) == [(1, ["x"]), (1, ["y"])]
    group.stop()


async def test_shared_claim_of_disconnected_node_gets_no_task(handed):
    group = await _group(handed)
    group["n2"].engine.claims.wait(1, take())
    await group.settle()
    group.isolate("n2")
    told = group.submit("n1", put("x"))
    await group.settle()
    assert told.outcomes[0].inserted[0].id == "x"
    assert not group["n1"].applier.machine.tasks["x"].work.claimant
    group.connect("n1", "n2")
    await group.pass_s(1.0)
    group.submit("n1", drop("x", 0))
    await group.settle()
    group.submit("n1", put("y", "/other"), put("z"))
    await group.settle()
    assert handed["n2"] == [(1, ["z"])]  # it is known again
    group.stop()


async def test_shared_claim_of_silent_node_gets_no_task(handed):
    """Its connection still seems to be there."""
    group = await _group(handed)
    group["n2"].engine.claims.wait(1, take())
    await group.settle()
    group.hold("n2", "n1")
    await group.pass_s(1.0)
    group.submit("n1", put("x"))
    await group.settle()
    assert not group["n1"].applier.machine.tasks["x"].work.claimant
    group.stop()


@pytest.mark.parametrize("operations", [(put("x"),), (take(), take()), ((99,),)])
async def test_claim_waits_ignores_non_claim_operation(handed, operations):
    group = await _group(handed)
    term = group["n1"].engine.raft.term
    group.inject("n2", "n1", ClaimWaits(term, 5, 1, encode_segment(operations)))
    await group.settle()
    group.submit("n1", put("y"))
    await group.settle()
    assert not group["n1"].failures
    assert list(group["n1"].applier.machine.tasks) == ["y"]
    group.stop()


async def test_claim_waits_is_ignored_by_follower(handed):
    group = await _group(handed)
    message = ClaimWaits(group["n1"].engine.raft.term, 5, 1, encode_segment((take(),)))
    group.inject("n2", "n3", message)
    group.inject("n2", "n1", message._replace(term=message.term - 1))
    await group.settle()
    group.submit("n1", put("y"))
    await group.settle()
    assert not group["n1"].applier.machine.tasks["y"].work.claimant
    group.stop()


async def test_stop_releases_task_claimed_for_departed_client():
    node = await RaftNode(VirtualDisk()).start()
    released = RecordingSink()

    def release(_index: int, _number: int, claim: Claim, outcome: Outcome) -> None:
        assert isinstance(outcome, Claimed)
        changes = [Change(row.id, row.version, arrival=DELAY) for row in outcome.tasks]
        node.backend.submit([Modify(None, claim.claimant, (), changes, (), ())], released)

    node.backend.on_handoff(release)
    node.backend.wait(1, take())
    node.backend.submit([put("x")], RecordingSink())
    await asyncio.sleep(0)  # its entry is on the way, with the claim
    node.backend.stop_waiting(1)
    await node.backend.stop()
    assert isinstance(released.outcomes[0], Modified)


# --- one node, whose peers the test plays -------------------------------------------------------


async def test_stop_waiting_is_certain_only_at_leader_before_claim_is_logged(subject):
    n1 = subject()
    claims = n1.engine.claims
    await n1.give("n2", append(1))
    claims.wait(1, take())
    assert not claims.stop_waiting(1)
    await n1.follow(1)
    await n1.serve()
    claims.wait(2, take())
    claims.wait(3, take())
    await n1.submit(put("x"))
    assert (claims.stop_waiting(2), claims.stop_waiting(3)) == (False, True)


async def test_deposed_leader_hands_its_claims_to_next_leader(subject):
    n1 = subject()
    await n1.serve()
    n1.engine.claims.wait(1, take())
    await n1.give("n2", append(2))
    waits = ClaimWaits(2, n1.engine.process, 1, encode_segment((take(),)))
    assert n1.sent("n2", ClaimWaits) == [waits]
    assert not n1.engine.claims.stop_waiting(1)
    await n1.group.settle()
    assert n1.sent("n2", ClaimWaits) == [waits, waits._replace(data=b"")]


async def test_leader_logs_only_claim_that_peer_has_not_withdrawn(subject):
    n1 = subject()
    await n1.serve()
    claim = encode_segment((take(),))
    for number, data in (1, claim), (2, claim), (1, b""):
        await n1.give("n2", ClaimWaits(1, 77, number, data))
    await n1.submit(put("x"), put("y"))
    assert decode_proposals(n1.node.commands[-1])[0][1:] == [(77, -2)]


async def test_reelected_leader_forgets_claims_of_its_earlier_term(subject):
    """Their withdrawal may have gone to the leader in between."""
    n1 = subject()
    await n1.serve()
    await n1.give("n2", ClaimWaits(1, 77, 1, encode_segment((take(),))))
    await n1.give("n3", HigherTerm(2))
    await n1.serve()
    await n1.give("n2", ClaimWaits(3, 77, 2, encode_segment((take(),))))
    await n1.submit(put("x"), put("y"))
    assert decode_proposals(n1.node.commands[-1])[0][1:] == [(77, -2)]


async def test_shared_claim_is_handed_only_to_its_own_process(subject):
    n1 = subject()
    handed = []
    n1.engine.claims.on_handoff = lambda index, number, *_: handed.append((index, number))
    n1.engine.claims.wait(1, take())
    inserts = proposed(1, (77, 1), put("x"), put("y"))
    await n1.give("n2", append(1, rows=(*inserts, *proposed(1, (77, -1), take())), commit=2))
    assert handed == []
    own = proposed(1, (n1.engine.process, -1), take())
    await n1.give("n2", append(1, after=(2, 1), rows=own, commit=3))
    assert handed == [(3, 1)]
    await n1.give("n3", append(2))
    assert n1.sent("n3", ClaimWaits) == []
