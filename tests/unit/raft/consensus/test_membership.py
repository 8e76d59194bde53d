"""Changes of the member list (thesis, 4)."""

import pytest
from tests.support.virtual.raft_subject import members

from raftq_cluster.backends.raft.engine_api import ConfigChangeRefusedError
from raftq_cluster.backends.raft.log_entries import config_command

pytestmark = pytest.mark.asyncio


async def test_new_leader_changes_no_members_before_it_has_committed_an_entry(subject):
    """The correction of 2015: an earlier leader's uncommitted change could otherwise compete with this one."""
    n1 = subject()
    await n1.lead()
    with pytest.raises(ConfigChangeRefusedError):
        n1.engine.append_config(config_command(members(2)))
    await n1.acknowledge("n2")
    n1.engine.append_config(config_command(members(2)))
