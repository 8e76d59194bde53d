"""Races are decided by the journal's order, and arguments are captured at the call."""

import asyncio

import pytest


@pytest.mark.parametrize("is_swapped", [False, True])
@pytest.mark.parametrize(("sent_after", "is_approved"), [("1m", True), ("90m", False)])
def test_first_returns_what_has_ended_first(app, jobs, is_swapped, sent_after, is_approved):
    @app.workflow
    def order(flow) -> bool:
        deadline, approval = flow.begin.sleep("1h"), flow.begin.receive("ok")
        flow.sleep("2h")
        return flow.first(*[deadline, approval][:: -1 if is_swapped else 1]) is approval

    handle = order.enqueue()
    jobs.advance(sent_after)
    handle.send("ok")
    jobs.advance("2h")
    assert handle.result() is is_approved


def test_first_returns_the_older_of_two_buffered_signals(app, jobs):
    @app.workflow
    def order(flow) -> str:
        flow.sleep("1h")
        return flow.wait(flow.first(flow.begin.receive("paid"), flow.begin.receive("withdrawn")))

    handle = order.enqueue()
    for name in ("withdrawn", "paid"):
        handle.send(name, name)
    jobs.advance("2h")
    assert handle.result() == "withdrawn"


def test_as_completed_yields_finished_work_in_the_order_of_its_end(app, jobs):
    @app.job
    def quote(minutes: int) -> int:
        return minutes

    @app.workflow
    async def order(flow) -> list[int]:
        quotes = [flow.child(quote.options(delay=f"{each}m"), each) for each in (3, 1, 90, 2)]
        await flow.sleep("1h")
        return [await each for each in asyncio.as_completed(quotes)]

    handle = order.enqueue()
    jobs.advance("2h")
    assert handle.result() == [1, 2, 3, 90]


@pytest.mark.parametrize("is_async", [False, True])
def test_map_copies_its_items_at_the_call(app, jobs, is_async):
    @app.job
    def pack(item: list[int]) -> list[int]:
        return item

    def begin(map_):
        items = [[1], [2]]
        begun = map_(pack, items, concurrency=1)
        items[1].append(3)
        items.clear()
        return begun

    async def in_loop(flow) -> list[list[int]]:
        return await begin(flow.map)

    def in_thread(flow) -> list[list[int]]:
        return flow.wait(begin(flow.begin.map))

    handle = app.workflow(in_loop if is_async else in_thread).enqueue()
    jobs.advance()
    assert handle.result() == [[1], [2]]


class Cart:
    def __init__(self):
        self.discount = 0

    def add_discount(self) -> None:
        self.discount += 10

    def total(self) -> int:
        return 100 - self.discount


def add_discount(cart) -> None:
    cart.add_discount()


def test_worker_warns_once_about_step_that_changes_a_shared_object(app, jobs, caplog):
    @app.workflow
    async def order(flow) -> None:
        cart = Cart()
        for _ in range(2):
            await flow.step(add_discount, cart)
            await flow.step(cart.add_discount)
            await flow.step(cart.total)

    order.enqueue()
    jobs.advance()
    warnings = [message for message in caplog.messages if "has changed" in message]
    assert len(warnings) == 2
    assert f"{__name__}.add_discount" in warnings[0]
    assert "Cart.add_discount" in warnings[1]


@pytest.mark.parametrize("loser", ["is abandoned", "is cancelled", "is read later"])
def test_worker_warns_about_signal_that_an_abandoned_receive_has_taken(app, jobs, caplog, loser):
    @app.workflow
    def order(flow) -> None:
        for _ in range(3):
            approval = flow.begin.receive("ok")
            if flow.first(approval, flow.begin.sleep("1h")) is approval:
                return
            if loser == "is cancelled":
                flow.cancel(approval)
            if loser == "is read later":
                flow.sleep("1h")
                flow.wait(approval)

    handle = order.enqueue()
    jobs.advance("90m")
    handle.send("ok")
    jobs.advance("5h")
    handle.cancel()
    jobs.advance()
    warnings = [message for message in caplog.messages if "the signal ok" in message]
    assert len([each for each in warnings if "never read" in each]) == (loser == "is abandoned")
