"""Lists of queues: those that wait for long, and the largest ones."""

import pytest
from tests.support.in_process.backend_subjects import START_MS, Subject
from tests.support.state_machine.task_table import claim, configure, modify

from raftq_cluster.backends.api import FIRST_PAGE, TaskPage
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.handlers.queries import reads
from raftq_cluster.core.outcomes import QueueTotals

pytestmark = pytest.mark.asyncio


@pytest.fixture(autouse=True)
def few_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let long lists be made in parts, as those of very many queues are."""
    monkeypatch.setattr(reads, "MAX_SCANNED", 2)
    monkeypatch.setattr(reads, "MAX_ROWS", 2)


def insert(id_: str, queue: str = "/a", *, delay_ms: int = 0) -> op.Modify:
    arrival = op.DELAY if delay_ms else op.KEEP
    return modify(inserts=[op.Insert(queue, id_, arrival, delay_ms)])


async def test_stuck_queues_lists_late_queues_before_paused(
    subject: Subject,
) -> None:
    await subject.run(insert("x", "/paused"), configure("/paused", paused=True))
    subject.pass_ms(5_000)
    await subject.run(insert("y", "/b"), insert("z", "/a"), insert("held", "/held"), claim("/held"))
    subject.pass_ms(5_000)
    await subject.run(insert("new", "/new"))
    stuck = await subject.ask(queries.StuckQueues(START_MS + 9_000, 10))
    assert [(row.name, row.ready) for row in stuck] == [("/a", 1), ("/b", 1), ("/paused", 1)]
    assert await subject.ask(queries.StuckQueues(START_MS, 1)) == stuck[2:]


async def test_largest_queues_includes_totals(subject: Subject) -> None:
    await subject.run(insert("old", "/paused"), configure("/paused", paused=True))
    subject.pass_ms(5_000)
    await subject.run(insert("x"), insert("y"), insert("z"), claim("/a"), insert("bad", "/a/err"))
    await subject.run(insert("kept", "/b/done/gc=0"), insert("late", "/b", delay_ms=1))
    total, rows = await subject.ask(queries.LargestQueues((), (), 2))
    assert [(row.name, row.tasks) for row in rows] == [("/a", 3), ("/a/err", 1)]
    (a,) = await subject.ask(queries.Queues((), ("/a",), 1))
    assert total == QueueTotals(
        queues=5, ready=2, paused=1, claimed=1, delayed=1, failed=1, finished=1,
        oldest_ready_at=a.oldest_ready_at, claimable=2, claimable_since=a.oldest_ready_at, demand=3,
    )  # fmt: skip
    assert (await subject.ask(queries.LargestQueues(("/a",), (), 9)))[0].queues == 2


async def test_queries_find_nothing_for_name_with_nul(subject: Subject) -> None:
    await subject.run(insert("x"), insert("y"))
    assert await subject.ask(queries.Queues(("\0",), ("/\0",), 9)) == []
    assert len(await subject.ask(queries.Queues(("\0", "/"), (), 9))) == 1
    assert await subject.ask(queries.Namespaces(("\0",), ("\0",), 9)) == []
    tasks = queries.Tasks("/a", "", ("\0", "x"), 9, False)
    assert [row.id for row in await subject.ask(tasks)] == ["x"]
    assert await subject.ask(tasks._replace(queue="\0", ids=())) == []
    page = await subject.ask(TaskPage(tasks._replace(claimant="\0", ids=()), FIRST_PAGE))
    assert page.rows == []
