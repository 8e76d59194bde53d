"""Only the scheduler writes schedules, and the state machine finds their open runs."""

from tests.support.state_machine.task_table import TaskTable, change, claim, modify

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import OptionalFields, schedule_name
from raftq_cluster.core.handlers.guards.schedules import RESERVED
from raftq_cluster.core.queries import Tasks
from raftq_cluster.core.tables.settings import SettingsRow

SCHEDULES = "/shop/raftq-schedules"


def test_client_cannot_claim_or_move_schedule() -> None:
    table = TaskTable()
    insert = modify(inserts=[op.Insert(SCHEDULES, "s")])
    assert table.do(insert) == RESERVED
    (row,) = table.do(op.with_header(insert, is_scheduler=True)).inserted
    assert table.do(claim(SCHEDULES)) == RESERVED
    assert table.do(modify(changes=[change(row, queue="/shop/mail")])) == RESERVED


def test_client_can_use_other_queues_but_cannot_turn_their_tasks_into_schedules() -> None:
    table = TaskTable()
    table.do(op.with_header(modify(inserts=[op.Insert(SCHEDULES, "s")]), is_scheduler=True))
    table.insert("/shop/mail")
    row = table.change(table.claim_one("/shop/mail"), priority=1)
    assert table.do(modify(changes=[change(row, queue=SCHEDULES)])) == RESERVED


def test_claim_needs_entry_to_refuse_schedules_that_are_not_due() -> None:
    table = TaskTable()
    insert = modify(inserts=[op.Insert(SCHEDULES, "s", op.DELAY, 60_000)])
    table.do(op.with_header(insert, is_scheduler=True))
    assert not table.machine.queues[SCHEDULES].claimable_count(table.now_ms)
    assert table.machine.claim_needs_entry(["/a", SCHEDULES], table.now_ms)


def test_queue_of_schedules_obeys_max_tasks_but_no_rate() -> None:
    table = TaskTable()
    table.configure("/shop/*", rate="1/s", max_tasks=5)
    assert table.machine.settings.resolve(SCHEDULES) == SettingsRow(max_tasks=5)


def test_tasks_lists_open_runs_of_schedule_oldest_first() -> None:
    table, query = TaskTable(), Tasks("/shop/mail", "", (), 10, omit_values=True, schedule="acme")
    run = OptionalFields(schedule=schedule_name("/shop/mail", "acme"), scheduled_at=1)
    table.insert("/shop/mail")
    rows = [table.insert("/shop/mail", optional=run) for _ in range(2)]
    while rows:
        assert [it.id for it in table.ask(query)] == [it.id for it in rows]
        assert table.ask(query._replace(queue="", schedule="")) == table.ask(query)  # of all
        table.delete(rows.pop())
    assert table.ask(query) == []


def test_app_is_refused_as_queue_of_group() -> None:
    table = TaskTable()
    record = op.DocInsert("/shop/raftq-functions", "mail", "", "mail", value=b"{}")
    table.do(modify(docs=op.DocParts([record])))
    pause = op.PauseGroup(None, "/shop", "acme", True, 0, "", "w1")
    plan = op.ConfigureGroup(None, "/shop", "acme", op.PLAN_LIMITS, 1, None, "w1")
    assert all("/shop is an app" in table.do(it).detail for it in (pause, plan))
