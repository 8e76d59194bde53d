"""Workflows that go wrong in other workflow and pipeline engines, each named in its test."""

import asyncio
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from tests.unit.workflows.deploys import deploy

import raftq


def decline() -> None:
    raise raftq.Reject("declined")


def test_step_that_failed_during_sleep_raises_when_it_is_awaited(app, jobs):
    # durabletask-js 0.4.0: an activity that fails while another task is awaited later yields undefined.
    @app.workflow
    async def order(flow) -> None:
        payment = flow.step(decline)
        await flow.sleep("1m")
        await payment

    handle = order.enqueue()
    jobs.advance("1m")
    with pytest.raises(raftq.JobFailed, match="declined"):
        handle.result()


def test_gather_keeps_children_that_a_later_wait_shares(app, jobs):
    # durabletask-js 0.4.0: whenAny takes its tasks away from an earlier whenAll.
    @app.job
    async def quote(number: int) -> int:
        return number

    @app.workflow
    async def order(flow) -> list[int]:
        quotes = [flow.child(quote.options(delay=60 + number), number) for number in range(3)]
        everything = asyncio.gather(*quotes)
        await asyncio.wait(quotes, return_when=asyncio.FIRST_COMPLETED)
        return await everything

    handle = order.enqueue()
    jobs.advance("2m")
    assert handle.result() == [0, 1, 2]


def test_parallel_steps_are_undone_after_the_steps_that_followed_them(app, jobs, log):
    # Medusa 2.23.1: one of two parallel steps is undone before the steps that followed it.
    @app.workflow
    async def order(flow) -> None:
        step = flow.options(undo=log.append).step
        await asyncio.gather(step(str, "customer"), step(str, "stock"))
        await step(str, "order")
        await step(str, "invoice")
        await flow.step(decline)

    order.enqueue()
    jobs.advance()
    assert log[:2] == ["invoice", "order"]
    assert sorted(log[2:]) == ["customer", "stock"]  # either thread may have finished first


@pytest.mark.parametrize(("child_takes", "winner"), [("10m", "child"), ("90m", "deadline")])
def test_wait_for_goes_by_end_times_after_pause(app, jobs, child_takes, winner):
    # Convex workflow 0.5.0: if both calls of a race have ended, the first call always wins.
    @app.job
    async def review() -> str:
        return "child"

    @app.workflow
    async def order(flow) -> str:
        try:
            return await asyncio.wait_for(flow.child(review.options(delay=child_takes)), 3_600)
        except TimeoutError:
            return "deadline"

    handle = order.enqueue()
    jobs.advance()
    app.client.configure(order.queue, paused=True)
    jobs.advance("2h")
    assert handle.status().state != "finished"
    app.client.configure(order.queue, paused=False)
    jobs.advance()
    assert handle.result() == winner


def test_job_keeps_its_attempts_as_step(app, jobs, log):
    # Payload 3.90.2: a task loses its retries when it runs inside another task.
    @app.job(attempts=3, backoff="1s")
    async def charge() -> None:
        log.append("charge")
        raise OSError("down")

    @app.workflow(attempts=1)
    async def order(flow) -> None:
        await flow.step(charge)

    handle = order.enqueue()
    jobs.advance("1m")
    assert (handle.status().state, len(log)) == ("failed", 3)


def test_requeue_repeats_only_the_item_of_map_whose_error_was_raised(app, jobs, log):
    # pipefunc 0.93.2: a resumed map keeps its stored errors, and does not run those items again.
    @app.job
    async def render(page: int) -> int:
        log.append(page)
        if page == 2 and log.count(2) == 1:
            raise raftq.Reject("no font")
        return page

    @app.workflow
    async def book(flow) -> list[int]:
        pages = await flow.map(render, range(4), return_exceptions=True)
        if isinstance(pages[2], Exception):
            raise pages[2]
        return pages

    handle = book.enqueue()
    jobs.advance()
    handle.requeue()
    jobs.advance()
    assert (handle.result(), sorted(log)) == ([0, 1, 2, 3], [0, 1, 2, 2, 3])


@dataclass
class Box:
    content: Any


@pytest.mark.parametrize(
    "wrap",
    [lambda it: {"a": it}, lambda it: [it], lambda it: (it,), Box],
    ids=["dict", "list", "tuple", "dataclass"],
)
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (Decimal("1.5"), Decimal("2.5")),
        (UUID(int=1), UUID(int=2)),
        (Path("a.csv"), Path("b.csv")),
        ((1, 23), (12, 3)),
    ],
    ids=["Decimal", "UUID", "Path", "digits"],
)
def test_replay_notices_changed_value_inside_argument(app, jobs, wrap, old, new):
    # Hamilton 1.90.0: its cache ignores a nested Decimal, UUID or Path. pytask 0.6.0: it takes (1, 23) for (12, 3).
    def release(value):
        async def order(flow) -> None:
            await flow.step(bool, wrap(value))
            await flow.receive("paid")

        return deploy(app, order)

    handle = release(old).enqueue()
    jobs.advance()
    release(new)
    handle.send("paid")
    jobs.advance()
    assert handle.read().waits.problem.code == "code_changed"
    release(old)
    jobs.advance("1m")
    assert handle.status().state == "finished"


@pytest.mark.parametrize("new", [{"pear": 1, "plum": 1}, {}])
def test_replay_compares_only_shared_keys_of_dicts_of_other_sizes(app, jobs, new):
    # The manual names this limit: a deploy may add a field, and a rollback removes it.
    def release(basket):
        async def order(flow) -> str:
            result = await flow.step(str, basket)
            await flow.receive("paid")
            return result

        return deploy(app, order)

    handle = release({"apple": 1}).enqueue()
    jobs.advance()
    release(new)
    handle.send("paid")
    jobs.advance()
    assert "apple" in handle.result()


def test_replay_notices_argument_that_has_moved_into_list(app, jobs):
    # Jug 2.7.0: total([50], 20) and total([50, 20]) share one cached result.
    def total(prices: list[int], discount: int = 0) -> int:
        return sum(prices) - discount

    def release(*arguments):
        async def order(flow) -> None:
            await flow.step(total, *arguments)
            await flow.receive("paid")

        return deploy(app, order)

    handle = release([50], 20).enqueue()
    jobs.advance()
    release([50, 20])
    handle.send("paid")
    jobs.advance()
    problem = handle.read().waits.problem
    assert problem.code == "code_changed"
    assert "[50]" in problem.text
    assert "[50,20]" in problem.text.replace(" ", "")


def test_map_keeps_positions_of_items_that_return_none(app, jobs):
    # AWS durable execution SDK for JavaScript 2.4.0: map drops the items without a result.
    @app.job
    async def look_up(number: int) -> int | None:
        if number < 0:
            decline()
        return None if number % 2 else number

    @app.workflow
    async def order(flow) -> tuple[list[int | None], list[str]]:
        plain = await flow.map(look_up, [0, 1, 2])
        mixed = await flow.map(look_up, [1, 3, -1, 5], return_exceptions=True)
        await flow.sleep("1m")
        return plain, [type(result).__name__ for result in mixed]

    handle = order.enqueue()
    jobs.advance()
    jobs.advance("1m")  # a new worker replays the journal
    assert handle.result() == ([0, None, 2], ["NoneType", "NoneType", "Reject", "NoneType"])
