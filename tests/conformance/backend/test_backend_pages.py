"""Pages of a queue: every task that stays is on one of them, whatever happens to it meanwhile."""

import pytest
from tests.support.in_process.backend_subjects import Subject
from tests.support.state_machine.task_table import change, claim, modify

from raftq_cluster.backends import task_pages
from raftq_cluster.backends.api import TaskPage
from raftq_cluster.backends.task_filter import TaskFilter
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries

pytestmark = pytest.mark.asyncio


def page_of(queue: str = "/a", cursor: str = "0", limit: int = 3, state: str = "") -> TaskPage:
    return TaskPage(queries.Tasks(queue, "", (), limit, True, state), cursor)


async def fill(subject: Subject, count: int, queue: str = "/a") -> list[str]:
    ids = [f"{queue[1:]}{number:02}" for number in range(count)]
    for id_ in ids:
        await subject.do(modify(inserts=[op.Insert(queue, id_)]))
    return ids


async def test_task_pages_list_all_tasks_in_insertion_order(subject: Subject) -> None:
    ids = await fill(subject, 7)
    await fill(subject, 2, "/b")
    found, cursor = [], "0"
    while cursor:
        rows, cursor = await subject.ask(page_of(cursor=cursor))
        found.append([row.id for row in rows])
    assert found == [ids[:3], ids[3:6], ids[6:]]
    assert await subject.ask(page_of("/none")) == ([], "")


async def test_task_pages_miss_no_task_changed_between_pages(
    subject: Subject,
) -> None:
    ids = await fill(subject, 9)
    (held,) = (await subject.do(claim("/a"))).tasks
    seen, cursor = set[str](), "0"
    while cursor:
        rows, cursor = await subject.ask(page_of(cursor=cursor))
        seen |= {row.id for row in rows}
        await subject.do(modify(changes=[change(held, arrival=op.DELAY)]))
        (held,) = (await subject.do(claim("/a"))).tasks
        await subject.do(modify(inserts=[op.Insert("/a", f"new{held.version}{held.id}")]))
    assert seen >= set(ids)


async def test_task_page_filters_by_state(subject: Subject) -> None:
    await fill(subject, 5)
    held = {row.id for row in (await subject.do(claim("/a", limit=2))).tasks}
    rows, cursor = await subject.ask(page_of(limit=9, state="claimed"))
    assert ({row.id for row in rows}, cursor) == (held, "")
    rows, _ = await subject.ask(page_of(limit=9, state="ready"))
    assert len(rows) == 3


async def test_task_page_restarts_on_cursor_of_other_backend(subject: Subject) -> None:
    ids = await fill(subject, 5)
    _, mine = await subject.ask(page_of())
    other = "3-1" if mine.startswith("=") else "=a03"
    rows, _ = await subject.ask(page_of(cursor=other))
    assert [row.id for row in rows] == ids[:3]


async def test_task_page_scans_long_queue_incrementally(
    subject: Subject, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_pages, "TASKS_PER_STEP", 4)
    await fill(subject, 3, "/b")
    ids = await fill(subject, 15)
    await subject.do(modify(deletes=[op.Target(ids[0], 0)]))
    seen, cursor = [], "0"
    while cursor:
        rows, cursor = await subject.ask(page_of(cursor=cursor, limit=3))
        seen += [row.id for row in rows]
        if len(seen) == 6:  # another listing begins, and the first one continues
            await subject.do(modify(deletes=[op.Target(ids[1], 0), op.Target(ids[10], 0)]))
            assert [row.id for row in (await subject.ask(page_of()))[0]] == ids[2:5]
    assert seen == [id_ for id_ in ids[1:] if id_ != ids[10]]


async def test_task_pages_include_task_moved_in_after_earlier_listing(
    subject: Subject, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_pages, "TASKS_PER_STEP", 4)
    (moved,) = await fill(subject, 1, "/b")
    ids = await fill(subject, 9)
    _, older = await subject.ask(page_of(limit=2))
    assert older
    (row,) = await subject.ask(queries.Tasks("/b", "", (), 1, True))
    await subject.do(modify(changes=[change(row, queue="/a")]))
    seen, cursor = set(), "0"
    while cursor:
        rows, cursor = await subject.ask(page_of(cursor=cursor, limit=2))
        seen |= {row.id for row in rows}
    assert seen == {moved, *ids}


async def test_task_pages_continue_past_task_that_becomes_blocked(
    subject: Subject, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_pages, "TASKS_PER_STEP", 4)
    ids = await fill(subject, 9)
    rows, cursor = await subject.ask(page_of(limit=1))
    (last,) = await subject.ask(queries.Tasks("/a", "", (ids[3],), 1, True))
    waits = modify(changes=[change(last, options=op.ChangeOptions(after=(ids[8],)))])
    assert (await subject.do(waits)).changed[0].after == ids[8]
    seen = [row.id for row in rows]
    while cursor:
        rows, cursor = await subject.ask(page_of(cursor=cursor, limit=1))
        seen += [row.id for row in rows]
    assert seen == ids


async def test_search_continues_in_later_requests_and_has_each_task_once_that_is_claimed_meanwhile(
    subject: Subject, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_pages, "TASKS_PER_STEP", 2)
    ids = [f"a{number:02}" for number in range(12)]
    await subject.do(modify(inserts=[op.Insert("/a", id_, group=id_, err="late") for id_ in ids]))
    await subject.do(modify(inserts=[op.Insert("/a", "other", group="z")]))
    monkeypatch.setattr(task_pages, "SEARCH_STEPS", 1)
    search = page_of(limit=99)._replace(filter=TaskFilter(err="late"))
    rows, cursor = await subject.ask(search)
    assert not rows  # one step has found too few
    await subject.do(claim("/a", limit=8))
    while cursor:
        more, cursor = await subject.ask(search._replace(cursor=cursor))
        rows += more
    assert [row.id for row in rows] == ids


async def test_searches_end_although_they_evict_each_other_from_the_cache(
    subject: Subject, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("TASKS_PER_STEP", "SEARCH_STEPS", "MAX_CACHED_LISTINGS"):
        monkeypatch.setattr(task_pages, name, 1)
    await fill(subject, 3)
    cursors = dict.fromkeys("ab", "0")
    for err in "abab":
        search = page_of(cursor=cursors[err])._replace(filter=TaskFilter(err=err))
        _, cursors[err] = await subject.ask(search)
    assert cursors == {"a": "", "b": ""}
