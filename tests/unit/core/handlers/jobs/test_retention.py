"""The setting ``retention_ms``: an SQS queue keeps a task only for so long, in whatever state it is."""

import pytest
from tests.support.state_machine.task_table import TaskTable, change_settings

from raftq_cluster.core import operations as op
from raftq_cluster.core.events import DELETED
from raftq_cluster.core.field_types import OptionalFields
from raftq_cluster.core.handlers.jobs import expiry
from raftq_cluster.core.queries import QueueSettings
from raftq_cluster.core.restore import restore

QUEUE = "/sqs/a"


@pytest.fixture
def table() -> TaskTable:
    table = TaskTable()
    table.do(change_settings("/sqs/*", retention_ms=1_000))
    return table


def ids(table: TaskTable, queue: str = QUEUE) -> list[str]:
    return sorted(row.id for row in table.tasks(queue))


def test_retention_deletes_tasks_in_every_state(table: TaskTable) -> None:
    table.insert(QUEUE, "held")
    table.claim_one(QUEUE, claimant="")
    table.insert(QUEUE, "ready", optional=OptionalFields(expires_ms=5_000))
    table.insert(QUEUE, "delayed", arrival=op.DELAY, ms=5_000)
    table.pass_ms(999)
    table.insert(QUEUE, "young")
    assert len(ids(table)) == 4
    table.pass_ms(1)
    assert ids(table) == ["young"]
    assert {(it.kind, it.by, it.error) for it in table.events} == {
        (DELETED, "", "its retention period has ended")
    }


def test_retention_leaves_earlier_expiry_in_force(table: TaskTable) -> None:
    table.insert(QUEUE, "soon", optional=OptionalFields(expires_ms=10))
    table.insert(QUEUE, "other")
    table.pass_ms(10)
    assert ids(table) == ["other"]


@pytest.mark.parametrize(("retention_ms", "kept"), [(0, ["a"]), (9_000, ["a"]), (500, [])])
def test_retention_change_applies_to_existing_tasks(
    table: TaskTable, retention_ms: int, kept: list[str]
) -> None:
    table.insert(QUEUE, "a")
    table.do(change_settings(QUEUE, retention_ms=retention_ms))
    table.pass_ms(1_000 if kept else 500)
    assert ids(table) == kept
    assert [row.retention_ms for row in table.ask(QueueSettings(QUEUE))] == [retention_ms]


@pytest.mark.parametrize("queue", ["/a", "/sqs/a/done/gc=0"])
def test_retention_spares_other_queues(table: TaskTable, queue: str) -> None:
    table.do(change_settings("*", retention_ms=1_000))
    table.insert(queue, "a")
    table.pass_ms(1_000)
    assert ids(table, queue) == ["a"]


@pytest.mark.parametrize(("retention_ms", "kept"), [(1_000, []), (9_000, ["a"])])
def test_retention_spares_paused_queue_until_it_is_resumed(
    table: TaskTable, retention_ms: int, kept: list[str]
) -> None:
    table.insert(QUEUE, "a")
    table.do(change_settings(QUEUE, paused=True))
    table.pass_ms(5_000)
    assert ids(table) == ["a"]
    table.do(change_settings("/sqs/*", retention_ms=retention_ms))
    table.do(change_settings(QUEUE, paused=False))
    table.pass_ms(0)
    assert ids(table) == kept


def test_retention_of_new_tasks_survives_restore(table: TaskTable) -> None:
    for id_ in "ab":
        table.insert(QUEUE, id_)
    table.machine = restore(table.machine.snapshot())
    table.pass_ms(1_000)
    assert ids(table) == []


def test_retention_starts_again_after_move_and_survives_restore(table: TaskTable) -> None:
    row = table.insert("/sqs/source", "a")
    table.pass_ms(900)
    table.change(row, queue=QUEUE)
    table.machine = restore(table.machine.snapshot())
    table.pass_ms(999)
    assert ids(table) == ["a"]
    table.pass_ms(1)
    assert ids(table) == []


def test_retention_of_held_task_wakes_claims_for_its_group(table: TaskTable) -> None:
    table.do(change_settings(QUEUE, order="strict"))
    table.insert(QUEUE, "poison", group="g")
    table.claim_one(QUEUE)
    table.pass_ms(300)
    table.insert(QUEUE, "good", group="g")
    assert table.machine.next_due_ms() == table.now_ms + 700
    table.pass_ms(700)
    assert (table.ready, table.claim_one(QUEUE).id) == ({QUEUE: 1}, "good")


def test_retention_blocks_claims_until_all_old_tasks_are_deleted(
    table: TaskTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(expiry, "MAX_EXPIRED_TASKS", 1)
    for id_ in "ab":
        table.insert(QUEUE, id_, arrival=op.DELAY, ms=5_000)
    table.pass_ms(1)
    table.insert(QUEUE, "young")
    table.now_ms += 999
    assert (table.claim(QUEUE), table.machine.is_behind()) == ((), True)
    table.pass_ms(0)
    assert (table.ready, ids(table)) == ({QUEUE: 1}, ["young"])
