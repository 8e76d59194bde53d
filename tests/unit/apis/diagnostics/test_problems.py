"""Problems are reported, the most severe first; a healthy cluster has none."""

import shlex
from dataclasses import replace
from typing import Any

import pytest
from tests.support.in_process.held_backend import START_MS, HeldBackend
from tests.support.state_machine.task_table import change, claim, configure, modify

from raftq_cluster.apis.diagnostics.node_problems import node_problems
from raftq_cluster.apis.diagnostics.problems import find_problems
from raftq_cluster.apis.diagnostics.task_problems import NEW_MS
from raftq_cluster.apis.diagnostics.thresholds import LATE_MS, UNSERVED_MS
from raftq_cluster.backends.status import MemberStatus
from raftq_cluster.core import operations as op
from raftq_cluster.core.queries import Tasks
from raftq_cluster.core.rules import FIRST
from raftq_cluster.core.tables.indexes.error_masks import MAX_LINE_CHARS
from raftq_cluster.service.events.rates import STEP_MS
from raftq_cluster.service.events.trends import MIN_FAILED, MIN_FAILED_IN_A_ROW, RECENT_STEPS
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio


@pytest.fixture(autouse=True)
def _time_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each check writes to the log, and so lets the time of the test's clock pass."""
    monkeypatch.setattr("raftq_cluster.service.service.TEST_WRITE_CACHE_S", -1)


async def test_problems_report_new_failures_and_late_and_paused_queues() -> None:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    assert (await find_problems(service))[1] == []
    await service.run([modify(inserts=[op.Insert(name, name) for name in ("a", "b", "c")])])
    _, (claimed,) = await service.run([claim("a")])
    failed = change(claimed.tasks[0], queue="a/err", arrival=op.DELAY, err="boom")
    await service.run([modify(changes=[failed]), configure("c", paused=True)])
    backend.clock_ms += LATE_MS + 2_000
    _, problems = await find_problems(service)
    assert [(problem.kind, problem.queue, problem.tasks) for problem in problems] == [
        ("tasks_failed", "a", 1),
        ("queue_backlog", "b", 1),
        ("queue_paused", "c", 1),
    ]
    assert (problems[0].why, problems[0].error, problems[0].since) == ("boom", "boom", START_MS)
    assert problems[0].do.endswith("raftq requeue a/err --error boom")
    assert (
        problems[1].do
        == "start a consumer; or pause the queue if it only stores data: raftq queues pause b"
    )
    assert problems[2].do == "raftq queues resume c"
    service.claim(claim("b", "d"), 60_000, lambda _index, _outcomes: None)
    service.submit([modify(inserts=[op.Insert("b", "b2")])], lambda _index, _outcomes: None)
    backend.clock_ms += LATE_MS + 2_000
    kinds = [problem.kind for problem in (await find_problems(service))[1]]
    assert kinds == [
        "no_worker",
        "tasks_failed",
        "queue_paused",
    ]  # a worker had asked for tasks of b
    backend.clock_ms += NEW_MS
    assert "tasks_failed" not in [problem.kind for problem in (await find_problems(service))[1]]
    await service.stop()


async def test_problems_report_always_failing_queue_until_task_succeeds() -> None:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()

    async def attempt(**fields: object) -> None:
        _, (claimed,) = await service.run([claim("a", claimant="w4")])
        ended = change(claimed.tasks[0], arrival=op.DELAY, **fields)
        await service.run([modify(changes=[ended], claimant="w4")])
        backend.clock_ms += 1_000

    backend.clock_ms += 500
    service.claim(claim("a", claimant="w4"), 60_000, lambda _index, _outcomes: None)
    await service.run([modify(inserts=[op.Insert("a", name) for name in "tuvwxyz"])])
    for _ in range(MIN_FAILED_IN_A_ROW):
        assert (await find_problems(service))[1] == []
        await attempt(attempt=1, err="boom\nTraceback", ms=60_000)
    (problem,) = (await find_problems(service))[1]
    assert (problem.kind, problem.queue, problem.since) == ("tasks_retrying", "a", START_MS)
    assert problem.what == "All tasks in a are failing"
    assert problem.why == "boom. They will be retried. Succeeded since the first failure: none."
    await attempt(queue="done")
    assert (await find_problems(service))[1] == []
    await service.stop()


async def test_problems_report_failing_third_within_a_minute() -> None:
    backend, worker = HeldBackend(), "vm-1.7.0123abcd+2.4.1"
    service = Service(backend)
    await service.start()
    service.claim(claim("a", claimant=worker), 60_000, lambda _index, _outcomes: None)
    inserts = [op.Insert("a", f"t{number}") for number in range(3 * MIN_FAILED + 1)]
    await service.run([modify(inserts=inserts)])
    for number in range(3 * MIN_FAILED - 2):
        assert (await find_problems(service))[1] == []
        _, (claimed,) = await service.run([claim("a", claimant=worker)])
        fields = {"queue": "kept"} if number % 3 else {"attempt": 1, "err": "KeyError: 'gross'"}
        ended = change(claimed.tasks[0], arrival=op.DELAY, ms=99_999, **fields)
        await service.run([modify(changes=[ended], claimant=worker)])
        backend.clock_ms += 1_000
    (problem,) = (await find_problems(service))[1]
    assert problem.what == "5 of 13 tasks in a are failing"
    assert (problem.kind, problem.error, problem.tasks) == (
        "tasks_retrying",
        "KeyError: 'gross'",
        MIN_FAILED,
    )
    assert problem.releases == "First failures: 5 in release 2.4.1."
    rows = (await service.read(Tasks("a", "", (), 100, omit_values=True))).value
    gone = [row for row in rows if row.err][:2]
    for row in gone:
        to_errors = change(row, queue="a/err", arrival=op.DELAY, err=f"gave up {row.id}")
        await service.run([modify(changes=[to_errors])])
    backend.clock_ms += 1_000  # only whole seconds are counted
    problem = (await find_problems(service))[1][0]  # before those of the dead-lettered tasks
    assert (problem.what, problem.tasks) == (
        "5 of 13 tasks in a are failing",
        MIN_FAILED - len(gone),
    )
    backend.clock_ms += RECENT_STEPS * STEP_MS
    assert (await find_problems(service))[1][0].kind == "no_worker"
    await service.stop()


async def test_problems_report_old_error_while_many_tasks_fail_with_it() -> None:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()

    async def fail(error: str, later_ms: int) -> list[str]:
        await service.run([modify(inserts=[op.Insert("a", service.new_id())])])
        _, (claimed,) = await service.run([claim("a")])
        failed = change(claimed.tasks[0], queue="a/err", arrival=op.DELAY, err=error)
        await service.run([modify(changes=[failed])])
        backend.clock_ms += later_ms
        return [problem.error for problem in (await find_problems(service))[1]]

    await fail("past", 0)
    assert await fail("boom", NEW_MS) == []
    for _ in range(MIN_FAILED - 1):
        assert await fail("boom", STEP_MS) == []
    assert await fail("boom", STEP_MS) == ["boom"]
    backend.clock_ms += RECENT_STEPS * STEP_MS
    assert (await find_problems(service))[1] == []
    await service.stop()


async def test_problems_report_queue_immediately_when_last_worker_leaves() -> None:
    backend, worker = HeldBackend(), "vm-1.7.0123abcd"
    service = Service(backend)
    await service.start()
    give_up = service.claim(
        claim("a", "b", claimant=worker), 60_000, lambda _index, _outcomes: None
    )
    backend.clock_ms += 1_000
    give_up()
    await service.run(
        [modify(inserts=[op.Insert("a", "t"), op.Insert("b", "u"), op.Insert("c", "v")])]
    )
    ended_at = backend.clock_ms
    backend.clock_ms += UNSERVED_MS - 1
    assert (await find_problems(service))[1] == []
    backend.clock_ms += 2
    (problem,) = (await find_problems(service))[1]
    assert (problem.kind, problem.severity, problem.since, problem.tasks) == (
        "no_worker",
        "critical",
        ended_at,
        2,
    )
    assert problem.what == "No worker is polling a and 1 more"
    assert problem.do.startswith("start consumers on vm-1 again, and check their logs; or pause ")
    service.claim(claim("b", claimant="new"), 60_000, lambda _index, _outcomes: None)
    backend.clock_ms += UNSERVED_MS
    (problem,) = (await find_problems(service))[1]
    assert problem.queue == "a"
    await service.stop()


async def test_problems_treat_worker_holding_tasks_as_present() -> None:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    service.claim(
        claim("a", "b", claimant="w", lease_ms=60_000), 60_000, lambda _index, _outcomes: None
    )
    await service.run([modify(inserts=[op.Insert("a", "t")])])  # the worker takes it
    await service.run([modify(inserts=[op.Insert("b", "u")])])
    backend.clock_ms += UNSERVED_MS + 1_000
    assert (await find_problems(service))[1] == []
    backend.clock_ms += 60_000  # its lease has expired
    (problem,) = (await find_problems(service))[1]
    assert (problem.kind, problem.tasks) == ("no_worker", 2)
    await service.stop()


async def test_problems_report_killed_worker_before_leases_expire() -> None:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    await service.run([modify(inserts=[op.Insert("a", "t")])])
    await service.run([claim("a", claimant="w", lease_ms=600_000)])
    give_up = service.claim(claim("a", claimant="w"), 60_000, lambda _index, _outcomes: None)
    give_up()
    await service.run([modify(inserts=[op.Insert("a", "u")])])
    backend.clock_ms += UNSERVED_MS + 1_000
    (problem,) = (await find_problems(service))[1]
    assert (problem.kind, problem.tasks) == ("no_worker", 1)
    await service.run([claim("a", claimant="other", lease_ms=600_000)])
    await service.run([modify(inserts=[op.Insert("a", "v")])])
    backend.clock_ms += UNSERVED_MS + 1_000
    assert (await find_problems(service))[1] == []
    await service.stop()


async def test_problems_rank_stalled_writes_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftq_cluster.service.service.TEST_WRITE_TIMEOUT_S", 0)
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    backend.hold_everything = True
    (problem,) = (await find_problems(service))[1]
    assert (problem.kind, problem.severity, problem.what) == (
        "cannot_commit",
        "critical",
        "The cluster cannot commit writes",
    )
    backend.hold_everything = False
    assert (await find_problems(service))[1] == []
    await service.stop()


async def test_problems_explain_stalled_disk_on_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftq_cluster.service.service.TEST_WRITE_TIMEOUT_S", 0)
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    status = service.cluster()
    (own,) = [member for member in status.members if member.id == status.node]
    hung = replace(status, leader="n2", members=(own._replace(disk_stalled=True),))
    monkeypatch.setattr(service, "cluster", lambda: hung)
    backend.hold_everything = True  # no change comes back through this node's log
    assert [problem.kind for problem in (await find_problems(service))[1]] == ["node_warning"]
    hung = replace(hung, leader=status.node)
    assert [problem.kind for problem in (await find_problems(service))[1]] == [
        "cannot_commit",
        "node_warning",
    ]
    await service.stop()


async def test_problems_merge_error_of_failed_and_retrying_tasks() -> None:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    await service.run([modify(inserts=[op.Insert("a", name) for name in "tuvw"])])
    for fields in [{"attempt": 1}] * MIN_FAILED_IN_A_ROW + [{"queue": "a/err"}]:
        _, (claimed,) = await service.run([claim("a")])
        ended = change(claimed.tasks[0], arrival=op.DELAY, ms=60_000, err="boom", **fields)
        await service.run([modify(changes=[ended])])
        backend.clock_ms += 1_000
    assert [problem.kind for problem in (await find_problems(service))[1]] == ["tasks_failed"]
    await service.stop()


async def test_problems_truncate_long_error() -> None:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    await service.run([modify(inserts=[op.Insert("a", name) for name in "tuv"])])
    for _ in range(MIN_FAILED_IN_A_ROW):
        _, (claimed,) = await service.run([claim("a")])
        retried = change(claimed.tasks[0], arrival=op.DELAY, ms=60_000, attempt=1, err="x" * 5_000)
        await service.run([modify(changes=[retried])])
        backend.clock_ms += 1_000
    (problem,) = (await find_problems(service))[1]
    assert problem.why.partition(".")[0] == "…".join(["x" * (MAX_LINE_CHARS // 2)] * 2)
    await service.stop()


async def test_problems_rank_missing_leader_and_lost_nodes_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    service = Service(HeldBackend())
    await service.start()
    members = (
        MemberStatus("n1", "follower", "", "", "", 1, 0, 0, ""),
        MemberStatus("n2", "lost", "", "", "", 1, 0, 9_000, ""),
    )
    status = replace(service.cluster(), leader="", members=members, warnings=("the disk is full",))
    monkeypatch.setattr(service, "cluster", lambda: status)
    _, problems = await find_problems(service)
    assert [(problem.kind, problem.node) for problem in problems] == [
        ("no_leader", ""),
        ("node_lost", "n2"),
        ("node_warning", status.node),
    ]
    await service.stop()


async def test_problems_advise_to_replace_a_lost_node_only_if_it_is_not_running(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    service = Service(HeldBackend())
    await service.start()
    members = (
        MemberStatus("n1", "leader", "", "", "", 1, 0, 0, ""),
        MemberStatus("n2", "lost", "", "", "", 1, 0, 9_000, ""),
    )
    status = replace(service.cluster(), node="n1", leader="n1", members=members)
    monkeypatch.setattr(service, "cluster", lambda: status)
    _, (problem,) = await find_problems(service)
    assert problem.do.startswith("if n2 is running, check the network; otherwise ")
    assert problem.do.endswith("raftq cluster replace n2 HOST:PORT")
    await service.stop()


@pytest.mark.parametrize(
    ("trouble", "what", "node"),
    [
        ({"is_full": True, "disk_ms": 0}, "The disk of n2 is nearly full", "n2"),
        ({"disk_stalled": True}, "The disk of n2 is stalled", "n2"),
        ({"clock": "off", "clock_offset_ms": -3_600_000}, "The clock of n2 is 1h00m slow", "n2"),
        ({"clock": "split"}, "No majority of the nodes agrees on the time", "n1"),
        (
            {"is_full": True, "disk_ms": 0, "role": "lost"},
            "n2 is unreachable",
            "n2",
        ),  # it refuses nothing
    ],
)
async def test_problems_report_host_trouble_of_any_node_by_name(
    monkeypatch: pytest.MonkeyPatch, trouble: dict[str, object], what: str, node: str
) -> None:
    service = Service(HeldBackend())
    await service.start()
    status = service.cluster()
    other = MemberStatus("n2", "follower", "", "", "", 1, 0, 0, "")._replace(**trouble)
    status = replace(status, members=(*status.members, other))
    monkeypatch.setattr(service, "cluster", lambda: status)
    (problem,) = (await find_problems(service))[1]
    assert (problem.what, problem.node) == (what, node)
    assert problem.do
    assert problem.since == (START_MS if "disk_ms" in trouble else 0)
    await service.stop()


async def test_problems_mention_stalled_disk_of_lost_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    service = Service(HeldBackend())
    await service.start()
    lost = MemberStatus("n2", "lost", "", "", "", 1, 0, 0, "", disk_stalled=True)
    status = replace(service.cluster(), members=(*service.cluster().members, lost))
    monkeypatch.setattr(service, "cluster", lambda: status)
    (problem,) = (await find_problems(service))[1]
    assert problem.why == "It last reported a stalled disk."
    await service.stop()


@pytest.mark.parametrize("leader", ["", "n1"])
async def test_problems_blame_database_for_stalled_writes_on_postgresql(
    monkeypatch: pytest.MonkeyPatch, leader: str
) -> None:
    monkeypatch.setattr("raftq_cluster.service.service.TEST_WRITE_TIMEOUT_S", 0)
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    status = replace(
        service.cluster(), backend="postgres", node="n1", leader=leader, outage="read-only"
    )
    monkeypatch.setattr(service, "cluster", lambda: status)
    backend.hold_everything = bool(leader)
    (problem,) = (await find_problems(service))[1]
    cause = "PostgreSQL does not finish a commit" if leader else "cannot serve: read-only"
    assert cause in problem.what + problem.why
    assert "check the database" in problem.do
    backend.hold_everything = False
    await service.stop()


async def test_problems_report_unreadable_store(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def read(*_: object, **_options: bool) -> None:
        raise Refusal("unavailable", "the database did not answer")

    service = Service(HeldBackend())
    await service.start()
    monkeypatch.setattr(service, "read", read)
    (problem,) = (await find_problems(service))[1]
    assert (problem.kind, problem.why) == ("no_leader", "the database did not answer")
    await service.stop()


async def test_problems_shell_quote_queue_name_in_command() -> None:
    backend, name = HeldBackend(), "/a/x;touch${IFS}pwned;#"
    service = Service(backend)
    await service.start()
    await service.run([modify(inserts=[op.Insert(name, "t"), op.Insert(name, "u")])])
    _, (claimed,) = await service.run([claim(name)])
    failed = change(claimed.tasks[0], queue=f"{name}/err", arrival=op.DELAY, err="boom")
    await service.run([modify(changes=[failed]), configure(name, paused=True)])
    backend.clock_ms += LATE_MS + 1_000
    _, (failure, paused) = await find_problems(service)
    words = list(shlex.shlex(failure.do, posix=True, punctuation_chars=True))
    assert words[-3:] == [f"{name}/err", "--error", "boom"]
    assert list(shlex.shlex(paused.do, posix=True, punctuation_chars=True))[-1] == name
    await service.stop()


async def test_problems_report_growing_queue_within_a_minute_with_run_time() -> None:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    await service.run([modify(inserts=[op.Insert("a", "first")])])
    await service.run([claim("a", lease_ms=LATE_MS)])
    for step in range(3):
        assert (await find_problems(service))[1] == []
        await service.run([modify(inserts=[op.Insert("a", f"{step}-{n}") for n in range(20)])])
        backend.clock_ms += STEP_MS
    (problem,) = (await find_problems(service))[1]
    assert (problem.kind, problem.what, problem.tasks) == (
        "queue_backlog",
        "The backlog of a is growing",
        60,
    )
    assert (
        problem.why
        == "81 tasks arrive per minute, and workers start 1. 1 task of a is running, the first for 45s."
    )
    assert problem.do == "start more consumers; or see what the first is doing: raftq get first"
    await service.stop()


@pytest.mark.parametrize(
    "limit", ["max_running", "max_running_per_group", "rate", "rate_per_group"]
)
async def test_problems_ignore_backlog_that_a_limit_holds_back(limit: str) -> None:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    limits: dict[str, Any] = {limit: "1/h" if "rate" in limit else 1}
    inserts = [op.Insert("a", "t"), op.Insert("a", "u")]
    await service.run([configure("a", **limits), modify(inserts=inserts)])
    await service.run([claim("a", lease_ms=LATE_MS * 2)])
    backend.clock_ms += LATE_MS + 2_000
    kinds = [problem.kind for problem in (await find_problems(service))[1]]
    assert kinds == ([] if "rate" in limit else ["workers_stalled"])
    await service.stop()


async def test_problems_report_late_workflows_only_if_workers_hold_them_up() -> None:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    limit = configure("a", order="fifo", max_running=1)
    await service.run([limit, modify(inserts=[op.Insert("a", "started"), op.Insert("a", "new")])])
    sleep = op.Change("started", 1, arrival=op.DELAY, ms=2 * LATE_MS)
    start = modify(changes=[sleep], appends=[op.Append("started", 1, 0, b"1")])
    await service.run([claim("a"), start])
    backend.clock_ms += LATE_MS + 2_000
    assert (await find_problems(service))[1] == []
    backend.clock_ms += 2 * LATE_MS
    assert [problem.queue for problem in (await find_problems(service))[1]] == ["a"]
    await service.stop()


async def test_problems_exclude_lost_learner_from_fault_tolerance() -> None:
    voters = [MemberStatus(f"n{n}", "follower", "", "", "", 1, 0, 0, "") for n in (1, 2, 3)]
    learner = MemberStatus("n4", "lost", "", "", "", 1, 0, 9_000, "", is_voter=False)
    status = replace(HeldBackend().status(), members=(*voters, learner))
    (lost,) = node_problems(status, START_MS)
    assert "work stops" not in lost.why
    no_leader, _lost = node_problems(replace(status, leader=""), START_MS)
    assert "n4" not in no_leader.do


@pytest.mark.parametrize(
    ("running", "lost", "nodes"),
    [(1, 1, "n2"), (1, 2, "n2 or n3"), (2, 3, "n3 or n4 or n5"), (1, 4, "2 of n2, n3, n4, n5")],
)
async def test_problems_count_the_nodes_that_a_quorum_lacks(running, lost, nodes) -> None:
    members = tuple(
        MemberStatus(f"n{number}", role, "", "", "", 1, 0, 0, "")
        for number, role in enumerate(["follower"] * running + ["lost"] * lost, 1)
    )
    status = replace(HeldBackend().status(), leader="", members=members)
    no_leader, *_ = node_problems(status, START_MS)
    assert no_leader.do.startswith(f"start {nodes} again; ")


async def test_problems_advise_no_recovery_while_a_lost_voter_refuses_connections() -> None:
    members = (
        MemberStatus("n1", "follower", "", "", "", 1, 0, 0, ""),
        MemberStatus("n2", "lost", "", "", "", 1, 0, 0, ""),
        MemberStatus("n3", "lost", "", "", "", 1, 0, 0, "", refusal="n1 is not a member"),
    )
    status = replace(HeldBackend().status(), leader="", members=members)
    no_leader, n2, n3 = node_problems(status, START_MS)
    assert ("force-new-cluster" in no_leader.do, "--join" in no_leader.do) == (False, True)
    assert ("exited" in n2.why, "exited" in n3.why) == (True, False)
    assert "n1 is not a member" in n3.why


async def test_node_problems_warn_until_upgrade_is_finalized(monkeypatch) -> None:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    assert [*node_problems(service.cluster(), START_MS)] == []
    status = replace(backend.status(), log_format=FIRST)
    monkeypatch.setattr(backend, "status", lambda: status)
    (problem,) = node_problems(service.cluster(), START_MS)
    assert (problem.severity, problem.what) == ("warning", "The upgrade is not finalized")
    assert problem.do.endswith(": raftq cluster upgrade")
    await service.stop()
