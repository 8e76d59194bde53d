"""Who may use the headroom of a full store: the leading run, and the work that shares the first half."""

from cProfile import Profile
from typing import Any

import pytest
from tests.support.state_machine.workflow_table import (
    JOBS,
    QUEUE,
    WorkflowTable,
    changing,
    deleting,
    fields_of,
    request,
    suspending,
)

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import JOB, WORKFLOW, OptionalFields, with_fields
from raftq_cluster.core.handlers.guards import draining
from raftq_cluster.core.handlers.guards.growth import BEGIN, CONTINUE, END
from raftq_cluster.core.outcomes import Modified
from raftq_cluster.core.request_header import Ceilings, StoreLimit
from raftq_cluster.core.restore import restore

EIGHTH = 100_000
LARGE = b'"%b"' % (b"x" * 998)
NEXT = "/app/next"


def fits(table: WorkflowTable, level: int, *parts: Any, is_disk: bool = False) -> bool:
    """Send a modification to a store that has just used up this level of its headroom."""
    full_at = table.machine.growth(request()).store_bytes - level * EIGHTH
    limit = StoreLimit("any", 1, "", full_at, 8 * EIGHTH, limits_errors=is_disk)
    header = op.RequestHeader(ceilings=Ceilings(limits=[limit]))
    return isinstance(table.send(*parts, header=header), Modified)


def running(table: WorkflowTable, queue: str = JOBS) -> Any:
    table.insert(queue)
    return table.claim_one(queue)


def follow_up(row: Any, id_: str, queue: str = NEXT) -> list[Any]:
    return [deleting(row), op.Insert(queue, id_, value=LARGE, kind=JOB)]


def leaders(table: WorkflowTable) -> set[str]:
    return {id_ for run in table.machine.leading_runs.values() for id_ in run}


def with_other_leader() -> WorkflowTable:
    table = WorkflowTable()
    assert fits(table, CONTINUE, *follow_up(running(table), "leader", "/app/other"))
    return table


def test_refused_commit_takes_the_lead_and_passes_it_to_its_follow_ups() -> None:
    table = WorkflowTable()
    assert not fits(table, END, *follow_up(first := running(table), "a"))
    assert fits(table, END - 1, *follow_up(first, "a"))
    assert not fits(table, CONTINUE, *follow_up(second := running(table), "b", "/app/other"))
    parts = follow_up(table.claim_one(NEXT), "aa")
    assert fits(table, END - 1, *parts, op.Insert(NEXT, "ab"))
    assert leaders(table) == {"aa", "ab"}
    table.accepted(deleting(table.task("aa")), deleting(table.task("ab")))
    assert fits(table, END - 1, *follow_up(second, "b"))
    assert leaders(table) == {"b"}


def with_errors(size_bytes: int) -> WorkflowTable:
    table = WorkflowTable()
    table.accepted(op.Insert("/app/failing", "inserted", err="x" * (size_bytes // 2)))
    table.accepted(changing(table.insert("/app/failing"), err="x" * (size_bytes // 2)))
    return table


def test_errors_take_no_room_from_the_leading_run_except_on_a_full_disk() -> None:
    table = with_errors(4 * EIGHTH)
    parts = follow_up(running(table), "a")
    assert not fits(table, END + 3, *parts, is_disk=True)
    assert not fits(table, END + 4, *parts)
    assert fits(table, END + 3, *parts)
    assert not fits(table, END + 3, *follow_up(running(table), "b", "/app/other"))
    assert fits(table, END + 3, *follow_up(table.claim_one(NEXT), "aa"), op.Insert(NEXT, "ab"))
    table.accepted(deleting(table.task("inserted")))
    assert not fits(table, END + 3, *follow_up(table.claim_one(NEXT), "ac"), op.Insert(NEXT, "ad"))


@pytest.mark.parametrize(
    ("over_bytes", "is_disk", "leads"),
    [(16_000, False, {"a"}), (28_000, False, set()), (16_000, True, set())],
)
def test_leading_run_exceeds_a_share_by_at_most_a_second_headroom(
    over_bytes: int, is_disk: bool, leads: set[str]
) -> None:
    table = with_errors(14 * 16_000 + over_bytes)  # the share has 14 times its headroom of 16,000
    limit = StoreLimit("any", 1, "", 16 * 16_000, 0, limits_errors=is_disk, reserve=0)
    header = op.RequestHeader(ceilings=Ceilings(limits=[limit]))
    table.send(*follow_up(running(table), "a"), header=header)
    assert leaders(table) == leads


def test_each_prefix_has_its_own_lead() -> None:
    table = with_other_leader()
    assert fits(table, CONTINUE, *follow_up(running(table, "/blog/job"), "a", "/blog/next"))


def test_only_one_leading_run_gets_the_last_eighth_of_the_reserve() -> None:
    table = with_other_leader()
    assert fits(table, CONTINUE, *follow_up(running(table, "/blog/job"), "a", "/blog/next"))
    assert not fits(table, END - 1, *follow_up(running(table, "/wiki/job"), "w", "/wiki/next"))
    parts = follow_up(table.claim_one("/blog/next"), "aa", "/blog/next")
    assert fits(table, END - 1, *parts, op.Insert("/blog/next", "ab"))
    assert leaders(table) == {"aa", "ab"}
    parts = [*follow_up(table.claim_one("/app/other"), "b"), op.Insert(NEXT, "c")]
    assert not fits(table, END - 1, *parts)
    table.accepted(deleting(table.task("aa")), deleting(table.task("ab")))
    assert fits(table, END - 1, *parts)


def test_lead_is_not_inherited_once_the_store_has_room() -> None:
    table = with_other_leader()
    assert fits(table, -1, *follow_up(table.claim_one("/app/other"), "a"))
    assert not table.machine.leading_runs


def test_neither_new_work_nor_a_task_without_a_worker_nor_several_tasks_take_the_lead() -> None:
    table = WorkflowTable()
    assert not fits(table, 1, op.Insert(JOBS, "new"))
    assert not fits(table, CONTINUE, *follow_up(table.insert(QUEUE), "a"))
    assert not fits(table, CONTINUE, *follow_up(running(table), "a"), deleting(running(table)))


@pytest.mark.parametrize("waits_for", ["timer", "worker"])
def test_run_that_only_waits_loses_the_lead_to_a_write_of_the_next_level(waits_for: str) -> None:
    table = with_other_leader()
    if waits_for == "timer":
        table.accepted(changing(table.task("leader"), arrival=op.DELAY, ms=1_000))
    else:
        table.pass_ms(draining.MAX_READY_MS)
    row = running(table)
    assert not fits(table, CONTINUE + 1, *follow_up(row, "a"))
    assert fits(table, CONTINUE, *follow_up(row, "a"))
    assert (leaders(table), fields_of(table.task("leader")).leads) == ({"a"}, "")


def test_restored_replica_ends_a_lead_with_the_same_applied_hash() -> None:
    original, replica = WorkflowTable(), WorkflowTable()
    run = [op.Insert("/app/other", id_, arrival=op.DELAY, ms=1_000) for id_ in ("late", "early")]
    for table in (original, replica):
        assert fits(table, CONTINUE, deleting(running(table)), *run)
        table.accepted(changing(table.task("early"), arrival=op.DELAY))
    replica.machine = restore(replica.machine.snapshot())  # which loads the ready task first
    for table in (original, replica):
        table.pass_ms(2 * draining.MAX_READY_MS)
        assert fits(table, CONTINUE, *follow_up(running(table), "a"))
        assert leaders(table) == {"a"}
    assert replica.machine.applied_hash == original.machine.applied_hash


def hold_back(table: WorkflowTable, how: str, group: str = "", prefix: str = "/app") -> None:
    """Keep a group from starting tasks in a shared limit: by a pause, or by a debt of ``how`` seconds."""
    table.configure(f"{prefix}/plan", shared=True, unit="t", rate_per_group="100/s")
    table.configure(f"{prefix}/llm", shared=True, budgets=f"{prefix}/plan")
    table.configure(f"{prefix}/ask", uses=f"{prefix}/llm")
    if how == "pause":
        table.do(op.PauseGroup(None, f"{prefix}/llm", group, True))
    else:
        table.insert(f"{prefix}/ask", group=group, optional=with_fields((), cost=f"t={how}00"))
        table.claim_one(f"{prefix}/ask")


@pytest.mark.parametrize("how", ["pause", "100"])
def test_group_that_is_held_back_takes_no_lead(how: str) -> None:
    table = WorkflowTable()
    hold_back(table, how)
    assert not fits(table, CONTINUE, *follow_up(row := running(table), "a"))
    assert fits(table, CONTINUE - 1, *follow_up(row, "a"))
    assert leaders(table) == set()


@pytest.mark.parametrize("hold", [("10",), ("100", "other"), ("pause", "other"), ("100", "", "/b")])
def test_short_debt_or_hold_of_another_group_or_prefix_allows_the_lead(hold: Any) -> None:
    table = WorkflowTable()
    hold_back(table, *hold)
    assert fits(table, CONTINUE, *follow_up(running(table), "a"))


def test_run_of_group_that_is_held_back_loses_the_lead_at_once() -> None:
    table = with_other_leader()
    hold_back(table, "100")
    table.insert(JOBS, group="other")
    assert fits(table, CONTINUE, *follow_up(table.claim_one(JOBS), "a"))


def test_group_is_held_back_until_its_last_pause_in_the_prefix_ends() -> None:
    table = WorkflowTable()
    row = running(table)
    for queue in ("/app/a", "/app/a", "/app/b", "/blog/a"):
        table.do(op.PauseGroup(None, queue, "", True))
    for queue in ("/app/a", "/app/b"):
        assert not fits(table, CONTINUE, *follow_up(row, "a"))
        table.do(op.PauseGroup(None, queue, "", False))
    assert fits(table, CONTINUE, *follow_up(row, "a"))


def calls_to_take_the_lead(how: str, *, members: int, holds: int) -> int:
    """Count the calls that take the lead from a run that is held back, beside the ``holds`` of another group."""
    table = WorkflowTable()
    run = [op.Insert("/app/other", f"member{number}") for number in range(members)]
    assert fits(table, CONTINUE, deleting(running(table)), *run)
    for number in range(holds):
        hold_back(table, "pause", "unrelated", f"/app/{number}")
    hold_back(table, how)
    table.insert(JOBS, group="other")
    parts = follow_up(table.claim_one(JOBS), "a")
    with Profile() as profile:
        assert fits(table, CONTINUE, *parts)
    assert leaders(table) == {"a"}
    return sum(entry.callcount for entry in profile.getstats())


@pytest.mark.parametrize("how", ["pause", "100"])
def test_pauses_and_budgets_are_not_searched_for_each_task_of_the_leading_run(how: str) -> None:
    small, large = (
        calls_to_take_the_lead(how, members=members, holds=10)
        - calls_to_take_the_lead(how, members=members, holds=0)
        for members in (2, 20)
    )
    assert large < 2 * small


def test_follow_up_into_a_backlog_takes_the_lead_above_the_level_of_first_entries() -> None:
    table = with_other_leader()
    table.pass_ms(draining.MAX_READY_MS)
    table.insert(NEXT)
    assert not fits(table, BEGIN + 1, *follow_up(row := running(table), "a"))
    assert fits(table, BEGIN, *follow_up(row, "a"))


@pytest.mark.parametrize(("order", "first"), [("priority", "a"), ("fifo", "old")])
def test_leading_jobs_overtake_unless_their_queue_is_ordered(order: str, first: str) -> None:
    table = WorkflowTable()
    table.configure(NEXT, order=order)
    table.insert(NEXT, "old")
    assert fits(table, CONTINUE, *follow_up(running(table), "a"))
    assert table.claim_one(NEXT).id == first


def test_follow_up_gets_little_headroom_if_its_queue_has_a_backlog() -> None:
    table = with_other_leader()
    assert fits(table, CONTINUE - 1, *follow_up(running(table), "a"))
    assert not fits(table, draining.INTO_BACKLOG, *follow_up(row := running(table), "b"))
    postponed = changing(table.claim_one(NEXT), arrival=op.DELAY, ms=1_000)
    table.accepted(postponed)
    assert not fits(table, draining.INTO_BACKLOG, *follow_up(row, "b"))
    table.accepted(changing(table.task("a"), err="it has failed"))
    assert fits(table, CONTINUE - 1, *follow_up(row, "b"))


def test_child_may_begin_where_another_workflow_may_not() -> None:
    table = with_other_leader()
    table.waiting_for(op.Insert(NEXT, "child", kind=WORKFLOW))
    assert not fits(table, BEGIN, table.appending(running(table, "/app/new")))
    assert fits(table, CONTINUE - 1, table.appending(table.claim_one(NEXT)))


def test_last_entry_of_another_run_leaves_the_reserve_alone() -> None:
    table = with_other_leader()
    row = table.started()
    assert not fits(table, CONTINUE, table.appending(row), changing(row, queue=QUEUE + "/err"))


def test_signal_reaches_a_waiting_workflow_although_waiting_ones_fill_the_store() -> None:
    table = WorkflowTable()
    table.accepted(suspending(table.started()))
    assert fits(table, CONTINUE, op.Post("flow", name="approved", value=LARGE))
    assert not fits(table, CONTINUE, op.Post("flow", name="again", value=LARGE))
    assert leaders(table) == {"flow"}


def test_no_run_leads_before_the_upgrade() -> None:
    table = WorkflowTable()
    table.machine.set_rules(2)
    assert not fits(table, CONTINUE, *follow_up(running(table), "a"))


def test_duplicate_of_a_follow_up_does_not_join_the_leading_run() -> None:
    table, keyed = WorkflowTable(), OptionalFields(key="k")
    table.insert(NEXT, "old", optional=keyed)
    duplicate = op.Insert(NEXT, "b", optional=keyed, options=op.InsertOptions(key_rule=op.KEEP_OLD))
    assert fits(table, CONTINUE, *follow_up(running(table), "a"), duplicate)
    assert leaders(table) == {"a"}
