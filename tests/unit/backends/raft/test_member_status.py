"""The status reports that members send each other."""

from unittest import mock

import pytest
from tests.support.virtual.engine_group import EngineGroup

from raftq_cluster.backends.raft.checks.clock_monitor import ClockMonitor
from raftq_cluster.backends.raft.checks.rollback_detector import RollbackDetector
from raftq_cluster.backends.raft.health.member_status import LOST_S, MemberStatuses
from raftq_cluster.backends.raft.log_clock import LogClock
from raftq_cluster.backends.raft.messages import StatusUpdate

pytestmark = pytest.mark.asyncio


def with_real_checks(
    group: EngineGroup, id_: str, ahead_s: int = 0
) -> tuple[MemberStatuses, ClockMonitor, RollbackDetector]:
    """Let a node, whose wall clock is ``ahead_s`` ahead, exchange reports. They pass through the real codec."""
    engine = group[id_].engine
    clock = LogClock(lambda: (1_700_000_000 + ahead_s) * 10**9, lambda: 0)
    clocks = ClockMonitor(id_, clock, lambda: 0.0, max_skew_ms=500)
    clocks.engine = engine
    rollbacks = RollbackDetector(mock.Mock(positions={}), engine, mock.Mock(), pytest.fail)
    return MemberStatuses(engine, clocks, rollbacks, id_, lambda: 0.0), clocks, rollbacks


async def test_status_update_reveals_clock_skew() -> None:
    async with EngineGroup(3) as group:
        statuses, clocks, _ = with_real_checks(group, "n1")
        with_real_checks(group, "n2")
        with_real_checks(group, "n3", ahead_s=60)
        statuses.tick()
        await group.settle()
        assert clocks.verdict() == (
            {"n1": "ok", "n2": "ok", "n3": "off"},
            {"n1": 0, "n2": 0, "n3": 60_000},
        )


async def test_status_update_reveals_restored_disk() -> None:
    async with EngineGroup(2) as group:
        await group.elect("n1")
        _, _, rollbacks = with_real_checks(group, "n1")
        statuses, _, _ = with_real_checks(group, "n2")
        statuses.tick()
        await group.settle()
        engine = group["n2"].engine
        term, index = engine.consensus.durable_position()
        peer = mock.Mock(node_id="n2", data_dir_id=engine.members[1].data_dir_id)
        peer.log_end = (term, index)
        assert not rollbacks.check_rollback(peer)
        peer.log_end = (term, index - 1)
        assert f"entry {index} in term {term}" in rollbacks.check_rollback(peer)


CLOCK = {"sent_us": 1, "wall_us": 1, "log_us": 1, "heard": {}, "established": False}


@pytest.mark.parametrize(
    ("fields", "is_used"),
    [
        ({"clock": CLOCK}, True),
        ({"clock": CLOCK | {"added_later": 1}}, True),
        ({"clock": None}, False),
        ({"clock": []}, False),
        ({"clock": {"sent_us": 1}}, False),
        ({"clock": CLOCK | {"sent_us": "x"}}, False),
        ({"clock": CLOCK | {"heard": {"n1": 7}}}, False),
        ({"clock": CLOCK | {"heard": {"n1": (True, "x")}}}, False),
        ({"held": (0, 0)}, True),
        ({"held": None}, False),
        ({"held": (1,)}, False),
        ({"held": (1, -2)}, False),
        ({"held": (1, True)}, False),
    ],
)
async def test_status_update_gives_checks_only_valid_fields(
    fields: dict[str, object], is_used: bool
) -> None:
    async with EngineGroup(2) as group:
        check = mock.Mock(on_status=mock.Mock(return_value=False))
        statuses = MemberStatuses(group["n1"].engine, check, check, "n1", lambda: 0.0)
        group.inject("n2", "n1", StatusUpdate({"applied": 5, **fields}))
        assert (statuses.report_of("n2").applied, check.on_status.called) == (5, is_used)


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
