"""What the router of shards reads from operations and outcomes."""

from tests.support.state_machine.task_table import TaskTable, claim, modify, renew, settle, target

from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers.store.fencing import misses_tasks
from raftq_cluster.core.routing_keys import Part, names_in, parts_of


def test_parts_of_claim_are_its_queues() -> None:
    assert parts_of(claim("/a", "/b")) == [Part("/a"), Part("/b")]


def test_parts_of_modification_begin_with_tasks_named_by_id() -> None:
    parts = parts_of(modify(inserts=[op.Insert("/a", "new")], deletes=[op.Target("old", 0)]))
    assert [(part.id, part.is_task_by_id) for part in parts] == [("old", True), ("new", False)]


def test_misses_tasks_tells_missing_task_from_stale_version_in_renewal() -> None:
    table = TaskTable()
    inserted = table.insert("/a")
    table.claim_one("/a")
    stale, missing = table.entry(renew(target(inserted)), renew(op.Target("elsewhere", 1)))
    assert (misses_tasks(stale), misses_tasks(missing)) == (False, True)


def test_names_in_returns_the_queue_of_a_settled_task() -> None:
    table = TaskTable()
    table.enq("mail")
    row = table.deq("mail")
    assert names_in(table.do(settle("ack", "mail", row.serial))) == ["mail"]
