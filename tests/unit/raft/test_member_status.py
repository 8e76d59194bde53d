"""The status reports that members send each other."""

from unittest import mock

import pytest
from tests.support.virtual.engine_group import EngineGroup

from raftq_cluster.backends.raft.member_status import LOST_S, MemberStatuses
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


async def test_report_of_a_node_that_is_no_member_is_forgotten_once_it_is_silent() -> None:
    async with EngineGroup(2) as group:
        clocks, now_s = mock.Mock(on_status=lambda *_: False, status_fields=dict), 0.0
        rollbacks = mock.Mock(status_fields=dict)
        statuses = MemberStatuses(group["n1"].engine, clocks, rollbacks, "n1", lambda: now_s)
        for sender in ("n2", "removed"):
            statuses._on_status(sender, StatusUpdate({"applied": 5}))
        statuses.tick()
        assert statuses.report_of("removed").applied == 5  # it may be joining
        now_s = LOST_S + 1
        statuses.tick()
        assert [statuses.report_of(id_).applied for id_ in ("n2", "removed")] == [5, 0]
        clocks.forget.assert_called_once_with("removed")
