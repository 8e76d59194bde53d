"""A diverged backend writes a report, stops, and refuses to restart."""

import pytest
from tests.support.state_machine.mutants import plant
from tests.support.virtual.raft_cluster import RaftCluster
from tests.support.virtual.raft_node import DIRECTORY
from tests.support.virtual.raft_operations import put
from tests.support.waiting import until

from raftq_cluster.backends.raft.storage.data_dir import DIVERGED_REPORT_NAME
from raftq_cluster.config import StartError
from raftq_cluster.core.outcomes import Modified

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]


async def test_diverged_node_writes_report_and_stops_while_others_continue(three):
    odd = three.follower()
    plant(three.running(odd).applier, "does not modify")
    await three.do(three.leader(), put("a"))
    await until(lambda: bool(three.fatal[odd]))
    (sentence,) = three.fatal[odd]
    assert f"the state of node {odd} differs" in sentence
    assert str(DIRECTORY / DIVERGED_REPORT_NAME) in sentence
    report = three.disks[odd].content(DIRECTORY / DIVERGED_REPORT_NAME).decode()
    assert all(f"  {node_id}  " in report for node_id in three.backends)
    await three.end(odd)
    assert isinstance((await three.do(three.leader(), put("b")))[0], Modified)
    with pytest.raises(StartError, match="its state differed"):
        await three.start(odd)
    three.disks[odd].unlink(DIRECTORY / DIVERGED_REPORT_NAME)  # triggered manually
    await three.backends.pop(odd).stop()
    await three.start(odd)  # the injected bug was in memory only
    await until(lambda: three.running(odd).hash_check.verified_index > 0)
    assert three.fatal[odd] == [sentence]


async def test_diverged_node_stops_even_if_report_cannot_be_written(three):
    odd = three.follower()
    plant(three.running(odd).applier, "does not modify")
    three.running(odd)._files.data_dir.close()
    three.disks[odd].make_directory(DIRECTORY / f"{DIVERGED_REPORT_NAME}.new")
    await three.do(three.leader(), put("a"))
    await until(lambda: bool(three.fatal[odd]))
    assert f"the state of node {odd} differs" in three.fatal[odd][0]


async def test_snapshot_install_continues_hash_chain():
    cluster = RaftCluster(snapshot_bytes=20_000, entries_kept=5)
    await cluster.form(2)
    for number in range(60):
        await cluster.do("n1", put(f"{number}", value=bytes(1_000)))
    await cluster.join("n3", "n1")
    await cluster.do("n1", put("last"))
    await until(lambda: cluster.running("n3").hash_check.verified_index > 0)
    assert cluster.running("n3").applier._chains_from > 0
    status = cluster.backends["n3"].status()
    seen = {member.id: member.verified for member in status.members}
    assert seen["n3"] == max(seen["n1"], seen["n2"]) > 0
    assert status.comparisons > 0
    assert not any(cluster.fatal.values())
    await cluster.close()
