"""Engines of two versions: which log formats may be written, and which nodes then stop."""

import pytest
from tests.support.state_machine.later_version import LATER, LATER_FORMATS, is_later
from tests.support.virtual.engine_group import EngineGroup
from tests.support.virtual.raft_operations import put

from raftq_cluster.backends.raft.log_entries import format_command
from raftq_cluster.core.outcomes import Modified
from raftq_cluster.core.rules import NEWEST

pytestmark = pytest.mark.asyncio
NEW = {"n1": LATER_FORMATS, "n2": LATER_FORMATS}


async def raised(group, leader="n1"):
    """Have the leader write the later format, even if some nodes cannot read it."""
    await group.elect(leader)
    group[leader].engine.append_config(format_command(LATER))
    await group.pass_s(0.3)


async def put_one(group, at, id_):
    told = group.submit(at, put(id_))
    await group.pass_s(0.3)
    return told


async def test_newer_leader_writes_first_format_until_upgrade():
    group = EngineGroup(3, formats=NEW)
    await group.elect("n1")
    told = await put_one(group, "n3", "a")
    assert isinstance(told.outcomes[0], Modified)
    assert not any(is_later(command) for command in group["n1"].commands)
    assert len(group.digests()) == 1
    group.stop()


async def test_format_entry_switches_all_nodes_to_later_format():
    group = EngineGroup(3, formats={**NEW, "n3": LATER_FORMATS})
    await raised(group)
    for at in ("n1", "n2", "n3"):
        told = await put_one(group, at, f"of {at}")
        assert isinstance(told.outcomes[0], Modified)
        assert is_later(group["n2"].commands[-1])
    assert len(group.digests()) == 1
    assert all(node.failures == [] for node in group.nodes.values())
    group.stop()


async def test_next_leader_keeps_log_format():
    group = EngineGroup(3, formats={**NEW, "n3": LATER_FORMATS})
    await raised(group)
    group["n1"].engine.transfer.begin("n2")
    await group.pass_s(0.3)
    assert group.leader.id == "n2"
    await put_one(group, "n2", "a")
    assert is_later(group["n3"].commands[-1])
    assert len(group.digests()) == 1
    group.stop()


async def test_old_node_stops_at_unreadable_format_without_appending_it():
    group = EngineGroup(3, formats=NEW)
    await raised(group)
    told = await put_one(group, "n1", "a")
    (sentence,) = group["n3"].failures
    assert (
        f"the log continues in format {LATER}, and this version of raftq reads formats up to {NEWEST}"
        in sentence
    )
    assert not any(
        is_later(command) or command == format_command(LATER) for command in group["n3"].commands
    )
    assert isinstance(told.outcomes[0], Modified)
    group.stop()


async def test_uncommitted_format_of_lost_leader_has_no_effect():
    group = EngineGroup(3, formats=NEW)
    await group.elect("n1")
    group.isolate("n1")
    group["n1"].engine.append_config(format_command(LATER))
    group.submit("n1", put("lost"))
    await group.until(lambda: group.leader.id != "n1")
    group.heal()
    told = await put_one(group, "n3", "a")
    await group.pass_s(2.0)
    assert isinstance(told.outcomes[0], Modified)
    assert group["n1"].engine.log_format == LATER - 1
    assert not any(is_later(command) for command in group["n1"].commands)
    assert len(group.digests()) == 1
    group.stop()
