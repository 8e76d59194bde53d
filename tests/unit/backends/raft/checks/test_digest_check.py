"""On-demand verification: all nodes digest their state at one entry, and a diverged node stops."""

import asyncio

import pytest
from tests.support.state_machine.mutants import plant
from tests.support.virtual.disk import Loss, VirtualDisk
from tests.support.virtual.raft_cluster import RaftCluster
from tests.support.virtual.raft_node import DIRECTORY, RaftNode
from tests.support.virtual.raft_operations import drop, put
from tests.support.waiting import until

from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.raft.backend import RaftBackend
from raftq_cluster.backends.raft.checks import digest_check
from raftq_cluster.backends.raft.messages import StateDigest, StateDigestRequest
from raftq_cluster.backends.raft.storage.data_dir import DIVERGED_REPORT_NAME
from raftq_cluster.backends.verification import DIFFERENT, NONE, PENDING, SAME, SILENT
from raftq_cluster.core.operations import Verify
from raftq_cluster.core.restore import restore
from raftq_cluster.core.snapshots import digest

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]


def states(found):
    return {member.id: member.state for member in found.members}


async def verified(cluster, node_id, entry=0):
    """Poll until no member is pending."""
    found = await cluster.backends[node_id].verify(entry)
    while PENDING in states(found).values():
        found = await cluster.backends[node_id].verify(found.entry)
    return found


@pytest.mark.parametrize("node_id", ["n1", "n2", "n3"])
async def test_verify_compares_all_states_at_one_entry_from_any_node(three, node_id):
    await three.do("n1", *(put(f"{number}") for number in range(20)))
    found = await verified(three, node_id)
    assert states(found) == {"n1": SAME, "n2": SAME, "n3": SAME}
    (value,) = {member.digest for member in found.members}
    assert len(value) == 32
    again = await verified(three, "n1", found.entry)
    assert again == found


async def test_verify_digest_is_isolated_from_concurrent_writes(three, monkeypatch):
    monkeypatch.setattr(digest, "SLICE_RECORDS", 1)
    await three.do("n1", *(put(f"{number}") for number in range(50)))
    machine = three.running("n1").applier.machine
    told, then = [], []

    def at_the_entry(entry):
        then.append((entry, machine.digest()))
        three.running("n1").digests.begin(entry)

    three.running("n1").applier.on_digest(at_the_entry)
    three.backends["n1"].submit([Verify()], lambda index, _outcomes: told.append(index))
    await until(lambda: bool(told))
    await three.do("n1", *(drop(f"{number}", 0) for number in range(50)))
    found = await verified(three, "n1", told[0])
    assert states(found) == {"n1": SAME, "n2": SAME, "n3": SAME}
    assert then == [(told[0], found.members[0].digest)]


async def test_verify_stops_node_with_diverged_digest(three):
    odd = three.follower()
    plant(three.running(odd).applier, "keeps a wrong value")
    await three.do("n1", put("a", value=b"123"))
    await until(lambda: three.running("n1").hash_check.verified_index > 0)
    assert not any(three.fatal.values())
    other = next(node_id for node_id in three.backends if node_id != odd)
    found = await verified(three, other)
    assert states(found) == {**dict.fromkeys(three.backends, SAME), odd: DIFFERENT}
    await until(lambda: bool(three.fatal[odd]))
    assert f"differs from that of a majority at entry {found.entry}" in three.fatal[odd][0]
    report = three.disks[odd].content(DIRECTORY / DIVERGED_REPORT_NAME).decode()
    assert "digest of the whole state" in report
    assert not any(three.fatal[node_id] for node_id in three.backends if node_id != odd)


async def test_verify_stops_diverged_leader(three):
    odd = three.leader()
    plant(three.running(odd).applier, "keeps a wrong value")
    await three.do(three.follower(), put("a", value=b"123"))
    await verified(three, three.follower())
    await until(lambda: bool(three.fatal[odd]))


async def test_verify_reports_unreachable_member_as_silent(three):
    silent = three.follower()
    await three.end(silent)
    asked = next(iter(three.backends))
    found = await verified(three, asked)
    assert states(found) == {**dict.fromkeys(three.backends, SAME), silent: SILENT}
    await three.start(silent)
    # It meets the entry in its log, which is young: so it can still say what it had.
    await until(lambda: three.backends[silent].status().ready)
    # A ready node may so far be connected only to the leader.
    await until(lambda: three.running(asked).engine.is_connected(silent))
    assert states(await verified(three, asked, found.entry))[silent] == SAME


async def test_verify_has_no_digest_for_old_entry(three):
    assert set(states(await verified(three, "n1", 1)).values()) == {NONE}


async def test_verify_reports_future_entry_as_pending(three, monkeypatch):
    monkeypatch.setattr(digest_check, "REPORT_S", 0.05)
    found = await three.backends["n1"].verify(1_000_000)
    assert set(states(found).values()) == {PENDING}


async def test_verify_stops_follower_when_two_nodes_differ():
    cluster = RaftCluster()
    await cluster.form(2)
    plant(cluster.running(cluster.leader()).applier, "keeps a wrong value")
    await cluster.do("n1", put("a", value=b"123"))
    stops = cluster.follower()
    found = await verified(cluster, cluster.leader())
    assert states(found) == {cluster.leader(): SAME, stops: DIFFERENT}
    await until(lambda: bool(cluster.fatal[stops]))
    await cluster.close()


async def test_verify_bounds_running_and_remembered_comparisons(three, monkeypatch):
    monkeypatch.setattr(digest_check, "MAX_RUNNING", 0)
    found = await verified(three, "n1")
    assert set(states(found).values()) == {NONE}
    monkeypatch.setattr(digest_check, "MAX_RUNNING", 2)
    for _ in range(digest_check.MAX_REMEMBERED + 1):
        last = await verified(three, "n1")
    assert set(states(last).values()) == {SAME}
    assert len(three.running("n1").digests._comparisons) == digest_check.MAX_REMEMBERED


async def test_verify_has_no_digest_if_state_is_replaced_meanwhile(three, monkeypatch):
    monkeypatch.setattr(digest, "SLICE_RECORDS", 1)
    await three.do("n1", *(put(f"{number}") for number in range(50)))
    running = three.running("n1")
    machine, told = running.applier.machine, []

    def replace(index):
        running.applier.machine = restore(machine.snapshot(10))  # as if one had been installed
        told.append(index)

    def answered(index, _outcomes):
        asyncio.get_running_loop().call_soon(replace, index)

    three.backends["n1"].submit([Verify()], answered)
    await until(lambda: bool(told))
    found = await verified(three, "n1", told[0])
    assert states(found)["n1"] == NONE
    assert machine.copies is None


async def test_verify_without_majority_waits_then_trusts_leader(three, monkeypatch):
    gone, other = (node_id for node_id in three.backends if node_id != three.leader())
    await three.end(gone)
    plant(three.running(other).applier, "keeps a wrong value")
    await three.do(three.leader(), put("a", value=b"123"))
    found = await verified(three, three.leader())
    assert states(found)[other] == DIFFERENT
    assert three.fatal[other] == []
    monkeypatch.setattr(digest_check, "DECIDE_S", 0.0)
    three.running(other).digests.tick()
    assert "differs from that of the leader" in three.fatal[other][0]


async def test_verify_ignores_comparison_of_replaced_state(three, monkeypatch):
    gone, other = (node_id for node_id in three.backends if node_id != three.leader())
    await three.end(gone)
    applier = three.running(other).applier
    right = applier.machine
    plant(applier, "keeps a wrong value")
    await three.do(three.leader(), put("a", value=b"123"))
    assert states(await verified(three, three.leader()))[other] == DIFFERENT
    applier.machine = right  # as if it had been installed
    monkeypatch.setattr(digest_check, "DECIDE_S", 0.0)
    three.running(other).digests.tick()
    assert three.fatal[other] == []


async def test_digest_check_tolerates_unsolicited_reports(three):
    digests, told = three.running("n1").digests, []
    for number in range(50):
        digests._on_digest("n2", StateDigest(1_000 + number, "ab"))
        digests._on_request("n2", StateDigestRequest(number))
    assert len(digests._comparisons) == digest_check.MAX_REMEMBERED
    assert told == []
    assert not any(three.fatal.values())


async def test_verify_on_single_node_has_no_old_digest_after_restart():
    node = await RaftNode(VirtualDisk()).start()
    await node.do(put("a"))
    found = await node.backend.verify(0)
    assert states(found) == {"n1": SAME}
    assert await node.backend.verify(found.entry) == found
    node.clocks.pass_ms(digest_check.STALE_MS + 1)
    node = await node.after_power_cut(Loss.EVERYTHING)
    assert states(await node.backend.verify(found.entry)) == {"n1": NONE}
    assert (await node.backend.verify(0)).members[0].digest
    await node.backend.stop()


async def test_verify_raises_before_start():
    with pytest.raises(BackendError) as caught:
        await RaftBackend(DIRECTORY, on_fatal=pytest.fail).verify(0)
    assert caught.value.code == "unavailable"


async def test_verify_raises_when_entry_cannot_be_logged(three):
    for node_id in [id_ for id_ in three.backends if id_ != "n1"]:
        await three.end(node_id)
    three.running("n1").engine.stop("for the test")
    with pytest.raises(BackendError):
        async with asyncio.timeout(30):
            await three.backends["n1"].verify(0)
