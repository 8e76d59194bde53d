"""Searches and large values reveal nothing about unreadable tasks, and take a bounded amount of memory."""

import asyncio
import tracemalloc
from typing import Any

import pytest
from msgspec import json
from tests.support.in_process.node import ManualClock, running
from tests.support.in_process.services import ask, token

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import with_fields
from raftq_cluster.history import rows
from raftq_cluster.service.checks.worker_data import protected_queues

pytestmark = pytest.mark.asyncio


def follower(queue: str, value: str) -> dict[str, Any]:
    return {"queue": queue, "value": value, "after": ["report"]}


@pytest.mark.parametrize("queue", ["/blog/a", ""])
async def test_search_of_dependents_reveals_no_text_of_unreadable_task(
    monkeypatch: pytest.MonkeyPatch, queue: str
) -> None:
    """A page ends when its budget is used, so its length would show whether a hidden task has matched."""
    monkeypatch.setattr("raftq_cluster.backends.task_pages.TASKS_PER_STEP", 4)
    async with running(ManualClock()) as node:
        first = [{"queue": "/shop/a", "id": "report"}, follower("/shop/b", "pin-1")]
        await ask(node.service, "modify", inserts=first)
        blog = token(node.service, "blog", "all:/blog/*")
        await ask(blog, "modify", inserts=[follower("/blog/a", "pin-1 pin-2")] * 9)
        place = {"queue": queue} if queue else {}
        right, wrong = [
            await ask(blog, "tasks", **place, after="report", text=guess)
            for guess in ("pin-1", "pin-2")
        ]
        assert right == wrong
        assert {task.queue for task in right.tasks} == {"/blog/a"}


async def test_search_of_dependents_ends_its_page_before_values_get_large(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It loads the values whatever it shows of them, and those on disk can exceed the node's memory."""
    monkeypatch.setattr("raftq_cluster.backends.task_pages.TASKS_PER_STEP", 10)
    async with running(ManualClock()) as node:
        blog = token(node.service, "blog", "all:/blog/*")
        inserts = [{"queue": "/blog/a", "id": "report"}, *[follower("/blog/b", "x" * 6_000)] * 3]
        await ask(blog, "modify", inserts=inserts)
        page = await ask(blog, "tasks", after="report", text="x", omit_values=True)
        assert (len(page.tasks), bool(page.next)) == (1, True)


async def test_values_that_wait_for_a_thread_count_as_unread() -> None:
    """Each read from disk has its own copy, and a client can start them faster than its thread ends them."""
    async with running(ManualClock()) as node:
        blog, unread = token(node.service, "blog", "all:/blog/*"), node.service.quotas.unread
        await ask(blog, "modify", inserts=[{"queue": "/blog/a", "id": "t", "value": "x" * 300_000}])
        unread.total = 100_000
        async with asyncio.timeout(60):
            reads = [ask(blog, "tasks", queue="/blog/a", text="y") for _ in range(20)]
            results = await asyncio.gather(*reads, return_exceptions=True)
        assert {getattr(it, "code", "") for it in results} == {"", "too_busy"}
        assert unread.used == 0


async def test_protected_queues_decodes_no_argument() -> None:
    """It runs on the event loop, and a value can have two million of them."""
    fields = {str(number): 0 for number in range(10_000)}
    value = json.encode({"meta": fields})
    modify = op.Modify(
        None,
        "",
        [op.Insert("/a", "t", value=value, optional=with_fields((), job_header=value))],
    )
    tracemalloc.start()
    try:
        assert not list(protected_queues(modify))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < len(value)


async def test_history_does_not_decode_value_with_many_items() -> None:
    """Every node records it, and all would pause at the same time."""
    text = b'["\\u00e4",' + b"{}," * 100_000 + b"0]"
    tracemalloc.start()
    try:
        rows._json_field(text, "value", rows.Details())
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 5 * len(text)
