"""Every node reports the same problems, even if some nodes cannot reach each other."""

from collections.abc import AsyncIterator
from dataclasses import replace
from unittest import mock

import pytest
import pytest_asyncio
from msgspec import structs
from tests.support.in_process.held_backend import START_MS, HeldBackend
from tests.support.virtual.engine_group import EngineGroup

from raftq.wire.diagnosis import Problem
from raftq_cluster.apis.diagnostics.node_problems import node_problems
from raftq_cluster.backends.raft.checks.clock_offsets import ClockStates
from raftq_cluster.backends.raft.health.member_status import MemberStatuses

pytestmark = pytest.mark.asyncio


class Cluster:
    """Three engines that exchange status reports on a virtual clock."""

    def __init__(self, group: EngineGroup) -> None:
        self.group = group
        self.statuses: dict[str, MemberStatuses] = {}
        self.warnings: dict[str, list[str]] = {id_: [] for id_ in group.nodes}
        for id_ in group.nodes:
            self.start_reporting(id_)

    def start_reporting(self, id_: str) -> None:
        clocks = mock.Mock(latest=ClockStates({}, {}), status_fields=dict)
        clocks.on_status.return_value = False
        rollbacks = mock.Mock(status_fields=dict)
        self.statuses[id_] = MemberStatuses(
            self.group[id_].engine, clocks, rollbacks, id_, lambda: self.group.seconds
        )
        self.statuses[id_].advertise("", "", list, lambda: self.warnings[id_], str)

    async def run(self, seconds: int = 8) -> None:
        for _ in range(seconds):
            await self.group.pass_s(1.0)
            for id_ in self.group.nodes:
                self.statuses[id_].tick()
            await self.group.settle()

    def problems_at(self, id_: str) -> list[Problem]:
        leader = self.group[id_].engine.consensus.leader
        members = self.statuses[id_].members()
        status = replace(HeldBackend().status(), node=id_, leader=leader, members=members)
        status = replace(status, outage=self.group[id_].engine.outage)
        return list(node_problems(replace(status, warnings=tuple(self.warnings[id_])), START_MS))

    def problems(self) -> list[tuple[str, str, str]]:
        """Return severity, node and text of the problems, and assert that all running nodes agree."""
        first, *others = (  # each node dates a loss by its own last contact
            [structs.replace(problem, since=0) for problem in self.problems_at(id_)]
            for id_ in self.group.nodes
        )
        assert others == [first] * len(others)
        return [(problem.severity, problem.node, problem.what) for problem in first]


@pytest_asyncio.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with EngineGroup(3) as group:
        await group.elect("n1")
        cluster = Cluster(group)
        await cluster.run()
        assert cluster.problems() == []
        yield cluster


async def test_node_problems_report_a_follower_that_is_cut_off_from_the_leader(cluster) -> None:
    cluster.group.cut("n1", "n3")
    cluster.group["n3"].engine.set_outage("no leader")
    await cluster.run()
    assert cluster.problems() == [("warning", "n3", "n3 is cut off from the leader n1")]
    assert cluster.problems_at("n2")[0].why.endswith("If one more node fails, work stops.")
    cluster.group.heal()
    cluster.group["n3"].engine.set_outage("")
    await cluster.run(3)
    assert cluster.problems() == []


async def test_node_problems_report_followers_that_cannot_reach_each_other(cluster) -> None:
    cluster.group.cut("n2", "n3")
    await cluster.run()
    assert cluster.problems() == [("warning", "n2", "n2 and n3 cannot reach each other")]


async def test_node_problems_report_the_warnings_of_all_nodes_once(cluster) -> None:
    cluster.warnings["n2"] = ["the CA expires"]
    cluster.warnings["n3"] = ["the CA expires", "a file is gone"]
    await cluster.run(1)
    assert cluster.problems() == [
        ("warning", "n2", "The CA expires"),
        ("warning", "n3", "A file is gone"),
    ]
    assert [problem.why for problem in cluster.problems_at("n1")] == ["On n2, n3.", "On n3."]


async def test_node_problems_include_what_only_a_third_node_hears(cluster) -> None:
    cluster.group.cut("n1", "n3")
    await cluster.run()
    cluster.warnings["n3"] = ["the certificate has expired"]
    cluster.statuses["n1"].disk_stalled = True
    await cluster.run(2)
    for id_ in cluster.group.nodes:
        assert [problem.what for problem in cluster.problems_at(id_)] == [
            "n3 is cut off from the leader n1",
            "The disk of n1 is stalled",
            "The certificate has expired",
        ]


@pytest.mark.parametrize("was_cut_off", [False, True])
async def test_node_problems_report_a_dead_node_as_lost_only(cluster, was_cut_off: bool) -> None:
    cluster.warnings["n3"] = ["an old warning"]
    if was_cut_off:
        cluster.group.cut("n1", "n3")
    await cluster.run()
    await cluster.group.kill("n3")
    await cluster.run()
    assert cluster.problems() == [("warning", "n3", "n3 is unreachable")]


async def test_node_problems_ignore_reports_from_before_a_restart(cluster) -> None:
    disk = await cluster.group.kill("n3")
    await cluster.run()
    cluster.group.add("n3", disk)
    cluster.start_reporting("n3")
    await cluster.group.pass_s(0.5)
    cluster.statuses["n3"].tick()  # the last reports of n1 and n2 still call n3 unreachable
    await cluster.group.settle()
    assert cluster.problems_at("n1") == cluster.problems_at("n2") == []


async def test_node_problems_are_critical_if_no_node_has_a_leader(cluster) -> None:
    await cluster.group.kill("n1")
    await cluster.group.kill("n2")
    await cluster.run(3)
    assert cluster.problems()[0][0] == "critical"


async def test_node_problems_report_a_lasting_outage_at_every_node(cluster) -> None:
    cluster.group["n3"].engine.set_outage("it is behind")
    await cluster.run(1)
    assert (len(cluster.problems_at("n3")), cluster.problems_at("n1")) == (1, [])
    await cluster.run(2)
    assert cluster.problems() == [("warning", "n3", "n3 cannot serve: it is behind")]
    cluster.group["n3"].engine.set_outage("")
    await cluster.run(1)
    assert cluster.problems() == []


async def test_node_problems_blame_no_follower_for_an_outage_of_the_leader(cluster) -> None:
    for id_ in cluster.group.nodes:
        cluster.group[id_].engine.set_outage("it is slow")
    await cluster.run(3)
    assert cluster.problems() == [("warning", "n1", "n1 cannot serve: it is slow")]
