"""The status reports that members send each other."""

from unittest import mock

import pytest
from tests.support.virtual.engine_group import EngineGroup

from raftq_cluster.backends.raft.member_status import MemberStatuses
from raftq_cluster.backends.raft.messages import StatusUpdate

pytestmark = pytest.mark.asyncio


@pytest.mark.parametrize("value", [None, 7, "text", (7,)])
async def test_status_update_with_malformed_workers_is_used_without_them(value: object) -> None:
    async with EngineGroup(2) as group:
        clocks = mock.Mock(on_status=lambda _peer, _told: False)
        statuses = MemberStatuses(group["n1"].engine, clocks, mock.Mock(), "n1", lambda: 0.0)
        group.inject("n2", "n1", StatusUpdate({"applied": 5, "workers": value}))
        other = statuses.members()[1]
        assert (other.applied, other.workers) == (5, ())
