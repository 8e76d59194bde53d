"""Task dependencies, on every backend. The state machine's own tests have the edges."""

import pytest
from tests.support.in_process.backend_subjects import START_MS, Subject
from tests.support.state_machine.doc_table import transact
from tests.support.state_machine.task_table import claim, modify, settle, target

from raftq_cluster.backends.api import TaskPage
from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.outcomes import TaskRow

pytestmark = pytest.mark.asyncio

KEPT = "/a/done/gc=0"


async def insert_after(subject: Subject, id_: str, *after: str) -> TaskRow:
    inserts = [op.Insert("/b", id_)]
    row: TaskRow = (await subject.do(transact(inserts=inserts, links=[(0, after)]))).inserted[0]
    return row


async def task(subject: Subject, id_: str) -> TaskRow:
    (row,) = await subject.ask(queries.Tasks("", "", (id_,), 1, False))
    return row


async def test_dependent_is_claimable_after_dependencies_end_in_any_way(
    subject: Subject,
) -> None:
    inserts = [
        op.Insert("/a", "deleted"),
        op.Insert("/a", "kept"),
        op.Insert("q", "acked", serial=True),
    ]
    rows = (await subject.do(modify(inserts=inserts))).inserted
    await subject.do(claim("q", serial=True))
    await insert_after(subject, "child", "deleted", "kept", "acked", "never there")
    await insert_after(subject, "other", "kept")
    assert (await subject.do(claim("/b"))).tasks == ()
    await subject.do(modify(deletes=[target(rows[0])]))
    assert (await task(subject, "child")).after == "kept acked"
    keep = op.Change("kept", rows[1].version, KEPT, op.DELAY, 60_000)
    (released,) = (await subject.run(modify(changes=[keep]), claim("/b")))[1].tasks
    assert released.id == "other"
    await subject.do(settle(dialect.ACK, "q", rows[2].serial))
    (released,) = (await subject.do(claim("/b"))).tasks
    assert (released.id, released.after) == ("child", "")


async def test_task_page_lists_dependents(subject: Subject) -> None:
    await subject.do(modify(inserts=[op.Insert("/a", "parent"), op.Insert("/a", "other")]))
    children = [f"child{number}" for number in range(5)]
    for id_ in children:
        await insert_after(subject, id_, "parent", "other")
    await insert_after(subject, "no child", "other")
    everything = queries.Tasks("", "", (), 2, True)
    found, cursor = [], "0"
    while cursor:
        rows, cursor = await subject.ask(TaskPage(everything, cursor, "parent"))
        found += [row.id for row in rows]
    assert found == children
    assert await subject.ask(TaskPage(everything, "0", "child0")) == ([], "")


async def test_links_are_dropped_with_dependent(subject: Subject) -> None:
    parent = (await subject.do(modify(inserts=[op.Insert("/a", "parent")]))).inserted[0]
    child = await insert_after(subject, "child", "parent")
    await subject.do(modify(deletes=[target(child)]))
    child = await insert_after(subject, "child", "parent")
    freed = await subject.do(
        modify(changes=[op.Change("child", child.version, None, op.AT, START_MS)])
    )
    assert freed.changed[0].after == ""
    await subject.do(modify(deletes=[target(parent)]))
    assert [row.id for row in (await subject.do(claim("/b"))).tasks] == ["child"]
    assert subject.backend.load().value_bytes == 0


async def test_dependency_chain_advances_within_one_batch(subject: Subject) -> None:
    inserts = [op.Insert("/b", "one"), op.Insert("/b", "two"), op.Insert("/b", "three")]
    rows = (
        await subject.do(transact(inserts=inserts, links=[(1, ("one",)), (2, ("two",))]))
    ).inserted
    assert [row.after for row in rows] == ["", "one", "two"]
    for row in rows:
        (claimed,) = (await subject.do(claim("/b", limit=3))).tasks
        assert claimed.id == row.id
        await subject.do(modify(deletes=[target(claimed)]))
