"""A node collects its whole heap only if the state does not explain its size, and without stopping the cluster."""

import asyncio
from contextlib import suppress
from typing import Any, Final

import pytest

from raftq_cluster.backends.member_changes import MemberChange, TransferLeadership
from raftq_cluster.backends.status import Load, MemberStatus, Status
from raftq_cluster.process_memory import gc_paused
from raftq_cluster.service.leak_collector import (
    BEGIN_BY_MS,
    MIN_LIMIT_BYTES,
    TURN_MS,
    LeakCollector,
)
from raftq_cluster.service.refusals import Refusal

DUE: Final = MIN_LIMIT_BYTES + 1
URGENT: Final = 2 * MIN_LIMIT_BYTES + 1


def member(id_: str, role: str = "follower", **fields: Any) -> MemberStatus:
    return MemberStatus(id_, role, "", "", "", 0, 0, 0, "", is_voter=role != "learner", **fields)


def voters(**third: Any) -> list[MemberStatus]:
    return [member("n1"), member("n2", "leader"), member("n3", **third)]


class Node:
    """A fake service and heap. ``steps`` has its transfers and collections."""

    def __init__(self, id_: str, members: list[MemberStatus], used_bytes: int = 0) -> None:
        self.id, self.members = id_, members
        self.used_bytes, self.leaked_bytes = used_bytes, 0
        self.state = Load(0, 0, 0, 0)
        self.time_ms = self.transfer_ms = self.counted = 0
        self.can_transfer = True
        self.steps: list[str] = []
        self.collector = LeakCollector(
            self, self._count, lambda: self.used_bytes + self.leaked_bytes, self._collect
        )

    def now_ms(self) -> int:
        return self.time_ms

    def load(self) -> Load:
        return self.state

    def status(self) -> Status:
        leaders = [it.id for it in self.members if it.role == "leader"]
        leader = self.id if self.id in leaders else "".join(leaders)
        return Status("c", self.id, "", "", 1, leader, 0, tuple(self.members))

    async def change_members(self, change: MemberChange) -> None:
        assert change == TransferLeadership("")
        self.steps.append("transfer")
        self.time_ms += self.transfer_ms
        if not self.can_transfer:
            raise Refusal("unavailable", "no other node can take over now")
        self.members = [member("n1", "leader"), member("n2"), self.members[2]]

    def _collect(self) -> None:
        self.steps.append("collect")
        self.leaked_bytes = 0

    def _count(self) -> None:
        self.counted += 1

    def pass_turns(self, count: int = 6) -> list[str]:
        """Return the steps in these turns."""
        self.steps = []
        for _ in range(count):
            self.time_ms += TURN_MS - self.time_ms % TURN_MS
            asyncio.run(self.collector.check())
        return self.steps


def alone(used_bytes: int = 0) -> Node:
    return Node("n1", [member("n1", "leader")], used_bytes)


def test_leak_collector_collects_once_and_reports_it(caplog: pytest.LogCaptureFixture) -> None:
    node = alone()
    node.leaked_bytes = DUE - 1
    assert node.pass_turns() == []
    node.leaked_bytes = DUE
    assert node.pass_turns() == ["collect"]
    assert node.counted == 1
    assert [vars(record)["freed_bytes"] for record in caplog.records] == [DUE]


@pytest.mark.parametrize("state", [Load(0, DUE, 0, 0), Load(0, 0, 0, DUE), Load(10**6, 0, 0, 0)])
def test_leak_collector_ignores_what_the_state_explains(state: Load) -> None:
    node = alone()
    node.state, node.used_bytes = state, URGENT
    assert node.pass_turns() == []


def test_leak_collector_ignores_bursts() -> None:
    node = alone()
    for node.used_bytes in (URGENT, 0, URGENT, 0):
        assert node.pass_turns(1) == []


def test_leak_collector_ignores_a_snapshot_that_is_being_loaded() -> None:
    node = alone()
    with gc_paused():
        node.used_bytes = URGENT
        assert node.pass_turns() == []


def test_leak_collector_ignores_what_the_process_had_at_its_start() -> None:
    assert alone(URGENT).pass_turns() == []


def test_leak_collector_repeats_a_futile_collection_only_when_the_memory_has_doubled() -> None:
    node = alone()
    for node.used_bytes, steps in ((DUE, ["collect"]), (2 * DUE, []), (2 * DUE + 1, ["collect"])):
        assert node.pass_turns() == steps


def test_leak_collector_keeps_its_limit_if_it_frees_everything() -> None:
    node = alone()
    for _ in range(3):
        node.leaked_bytes = DUE
        assert node.pass_turns() == ["collect"]


@pytest.mark.parametrize("role", ["follower", "leader"], ids=["raft", "postgres"])
def test_leak_collector_gives_each_node_its_own_turn(role: str) -> None:
    members = [member(id_, role) for id_ in ("n1", "n2", "n3")]
    nodes = [Node(it.id, members[at:] + members[:at]) for at, it in enumerate(members)]
    for node in nodes:
        node.leaked_bytes = URGENT
    steps = [[step for node in nodes for step in node.pass_turns(1)] for _ in range(4)]
    assert steps == [[], ["collect"], ["collect"], ["collect"]]


def test_leak_collector_transfers_the_leadership_first() -> None:
    node = Node("n2", voters())
    node.leaked_bytes = DUE
    assert node.pass_turns() == ["transfer", "collect"]


def test_leak_collector_waits_for_its_next_turn_after_a_slow_transfer() -> None:
    node = Node("n2", voters())
    node.leaked_bytes, node.transfer_ms = URGENT, BEGIN_BY_MS
    assert node.pass_turns(4) == ["transfer"]
    assert node.pass_turns(3) == ["collect"]


def test_leak_collector_stays_leader_and_collects_only_if_that_is_urgent() -> None:
    node = Node("n2", voters())
    node.leaked_bytes, node.can_transfer = DUE, False
    assert node.pass_turns(4) == ["transfer"]
    node.leaked_bytes = URGENT
    assert node.pass_turns(3) == ["transfer", "collect"]


@pytest.mark.parametrize("third", [{"role": "lost"}, {"disk_stalled": True}, {"outage": "behind"}])
@pytest.mark.parametrize("id_", ["n1", "n2"], ids=["follower", "leader"])
def test_leak_collector_waits_for_an_impaired_voter_until_that_is_urgent(
    id_: str, third: dict[str, Any]
) -> None:
    node = Node(id_, voters(**third))
    node.leaked_bytes = DUE
    assert node.pass_turns() == []
    node.leaked_bytes = URGENT
    assert node.pass_turns()[-1] == "collect"


def test_leak_collector_of_a_learner_waits_for_no_voter() -> None:
    node = Node("n4", [*voters(role="lost"), member("n4", "learner")])
    node.leaked_bytes = DUE
    assert node.pass_turns() == ["collect"]


def test_leak_collector_of_a_sole_voter_waits_for_no_learner() -> None:
    lost = member("n3", "learner")._replace(role="lost")
    node = Node("n1", [member("n1", "leader"), member("n2", "learner"), lost])
    node.leaked_bytes = DUE
    assert node.pass_turns() == ["collect"]


@pytest.mark.asyncio
async def test_leak_collector_checks_early_in_each_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    node, times_ms = alone(), list[int]()

    async def check() -> None:
        times_ms.append(node.now_ms())

    loop = asyncio.get_running_loop()
    began_s = loop.time()
    monkeypatch.setattr(node, "now_ms", lambda: 7_000 + round(1_000 * (loop.time() - began_s)))
    monkeypatch.setattr(node.collector, "check", check)
    with suppress(TimeoutError):
        await asyncio.wait_for(node.collector.run(), 3 * TURN_MS / 1_000)
    assert [time_ms // TURN_MS for time_ms in times_ms] == [1, 2, 3]
    assert all(time_ms % TURN_MS < BEGIN_BY_MS for time_ms in times_ms)
