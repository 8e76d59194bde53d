"""Replay: each branch gets its own results, races keep their winners, and changed code is noticed."""

import asyncio
import random
import time
import uuid
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

import pytest

import raftq
from raftq.workflows.execution import runner


async def hang() -> None:
    await asyncio.Event().wait()


def redeploy(app, function, **options):
    del app.functions[f"/shop/{function.__name__}"]
    return app.workflow(**options)(function)


class Account:
    def __init__(self, name, first):
        self.name, self.first = name, first

    async def login(self) -> None:
        await self.first()

    async def balance(self) -> str:
        return f"balance of {self.name}"


async def balance_of(account) -> str:
    return await account.balance()


@pytest.mark.parametrize("form", ["method", "argument", "lambda"])
def test_step_gives_each_concurrent_branch_its_own_result(app, jobs, form):
    has_bob_asked = asyncio.Event()

    async def let_ada_go():
        asyncio.get_running_loop().call_later(0.01, has_bob_asked.set)

    @app.workflow
    async def report(flow) -> list[str]:
        async def one(account):
            await flow.step(account.login)
            call = {
                "method": [account.balance],
                "argument": [balance_of, account],
                "lambda": [lambda: f"balance of {account.name}"],
            }[form]
            return await flow.step(*call)

        balances = await asyncio.gather(
            one(Account("ada", has_bob_asked.wait)), one(Account("bob", let_ada_go))
        )
        await flow.sleep("1m")
        return balances

    handle = report.enqueue()
    jobs.advance("2m")
    assert handle.result() == ["balance of ada", "balance of bob"]


def test_as_completed_keeps_its_order_in_replay(app, jobs):
    @app.workflow
    async def shop(flow) -> list[str]:
        offers = [asyncio.create_task(flow.receive(name)) for name in ("slow", "fast")]
        order = [await offer for offer in asyncio.as_completed(offers)]
        await flow.step(len, order[0])
        await flow.sleep("1m")
        return order

    handle = shop.enqueue()
    handle.send("fast", "fast")
    handle.send("slow", "slow")
    jobs.advance("2m")
    assert handle.result() == ["fast", "slow"]


def test_wait_for_does_not_repeat_timed_out_step_after_its_fallback(app, jobs, log):
    async def pay() -> None:
        log.append("pay")
        await hang()

    @app.workflow
    async def order(flow) -> None:
        try:
            await asyncio.wait_for(flow.step(pay), 0.01)
        except TimeoutError:
            await flow.step(log.append, "invoice")
        await flow.sleep("1m")

    handle = order.enqueue()
    jobs.advance("2m")
    assert (handle.status().state, log) == ("finished", ["pay", "invoice"])


def test_wait_does_not_restart_cancelled_loser(app, jobs, log):
    has_begun = asyncio.Event()

    async def slow() -> None:
        log.append("slow")
        has_begun.set()
        await hang()

    @app.workflow
    async def race(flow) -> None:
        racers = [flow.step(slow), flow.step(has_begun.wait)]
        await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)
        racers[0].cancel()
        await flow.sleep("1m")
        await flow.sleep("1m")

    handle = race.enqueue()
    jobs.advance("3m")
    assert log == ["slow"]
    assert [step.state for step in handle.read().steps] == ["cancelled", "done", "done", "done"]


def test_step_gets_copies_of_its_arguments(app, jobs):
    def add(cart: list[int]) -> None:
        cart.append(5)

    @app.workflow
    async def order(flow) -> list[int]:
        cart = [1]
        await flow.step(add, cart)
        return cart

    handle = order.enqueue()
    jobs.advance()
    assert handle.result() == [1]


def test_replay_stops_at_other_database_row(app, jobs):
    class Customer:
        def __init__(self, id_):
            self.id = id_

    rows = [Customer(1)]

    @app.workflow
    async def bill(flow) -> None:
        await flow.step(bool, rows[0])
        await flow.sleep("1d")

    handle = bill.enqueue()
    jobs.advance()
    rows[0] = Customer(2)
    with pytest.raises(raftq.CodeChanged, match=r"<object 1>.*<object 2>"):
        handle.check()


def test_replay_accepts_new_fields_and_other_sleeps(app, jobs):
    @dataclass
    class Old:
        number: int

    @dataclass
    class New:
        number: int
        coupons: list[str] = field(default_factory=list)

    @app.workflow
    async def order(flow) -> None:
        await flow.step(bool, Old(7))
        await flow.sleep("8h")

    handle = order.enqueue()
    jobs.advance()

    async def order(flow) -> None:
        await flow.step(bool, New(7))
        await flow.sleep("7h")

    redeploy(app, order)
    jobs.advance("7h30m")
    assert handle.status().state == "suspended"
    jobs.advance("1h")
    assert handle.status().state == "finished"


def test_workflow_keeps_job_argument_beyond_its_keep(app, jobs):
    @app.job(keep="1m")
    def price() -> int:
        return 7

    @app.workflow
    async def order(flow, priced: raftq.Job[int]) -> int:
        await flow.sleep("1h")
        return priced.result()

    handle = order.enqueue(price.enqueue())
    jobs.advance("2h")
    assert handle.result() == 7


def charge() -> None: ...


def test_workflow_with_changed_code_waits_with_problem_and_resumes_after_rollback(app, jobs):
    async def order(flow) -> None:
        await flow.step(charge)
        await flow.receive("approved")

    handle = app.workflow(old := order).enqueue()
    jobs.advance()

    async def order(flow) -> None:
        await flow.options(name="adyen.charge").step(charge)

    with pytest.raises(raftq.CodeChanged, match=r"step 1 was \S+\.charge\(\).*adyen\.charge"):
        redeploy(app, order).job(id=handle.id).check()
    handle.send("approved")
    jobs.advance("10m")
    problem = handle.read().waits.problem
    assert problem.code == "code_changed"
    assert jobs.queue.clock.time_ms() - problem.since == 600_000
    jobs.advance("1h")
    assert handle.status().state == "failed"
    redeploy(app, old)
    handle.requeue()
    jobs.advance()
    assert handle.status().state == "finished"


def test_workflow_with_misspelled_argument_has_problem(app, jobs):
    @app.workflow
    def order(flow, number: int) -> None: ...

    jobs.advance()
    handle = order.job(id=app.client.put("/shop/order", {"nummer": 7}).id)
    with pytest.raises(raftq.CodeChanged, match="unknown argument nummer"):
        handle.check()
    jobs.advance()
    assert "nummer" in handle.read().waits.problem.text


def test_patched_is_false_only_for_workflows_that_had_passed(app, jobs, log):
    async def order(flow, name: str) -> None:
        await flow.receive("first")
        await flow.step(charge)
        await flow.sleep("1d")

    passed, behind = [app.workflow(order).enqueue("passed"), redeploy(app, order).enqueue("behind")]
    passed.send("first")
    jobs.advance()

    async def order(flow, name: str) -> None:
        await flow.receive("first")
        if flow.patched("check"):
            await flow.step(log.append, name)
        await flow.step(charge)
        await flow.sleep("1d")

    redeploy(app, order)
    behind.send("first")
    jobs.advance("1d")
    assert log == ["behind"]
    assert {passed.status().state, behind.status().state} == {"finished"}


def test_now_random_and_uuid_are_equal_in_each_replay(app, jobs, log):
    @app.workflow
    def order(flow) -> float:
        began = flow.now()
        log.append((began, flow.random.random(), flow.uuid()))
        flow.sleep_until(began + timedelta(hours=1))
        flow.sleep(began - flow.now())
        return (flow.now() - began).total_seconds()

    handle = order.enqueue()
    jobs.advance("2h")
    assert handle.result() == 3_600
    assert log == [log[0]] * 2


def today() -> datetime:
    return datetime.now(UTC)


def test_worker_warns_about_clock_and_random_numbers_in_body(app, jobs):
    @app.workflow
    async def order(flow) -> None:
        await flow.step(time.time)
        await flow.step(lambda: uuid.uuid1().hex)
        assert all([today(), random.choice([1]), uuid.uuid4(), flow.random.choice([1])])

    with pytest.warns(raftq.NondeterminismWarning) as caught:
        jobs.advance()
    names = sorted(str(each.message).split()[4] for each in caught)
    assert names == ["datetime.now()", "random.choice()", "uuid.uuid4()"]
    assert {each.filename for each in caught} == {__file__}


@pytest.mark.parametrize(
    ("misuse", "says"),
    [
        (lambda _: asyncio.to_thread(print), "cannot do I/O or use threads"),
        (lambda _: asyncio.open_connection("localhost", 1), "cannot do I/O or use threads"),
        (lambda _: next(iter(asyncio.as_completed([hang()]))), "pass tasks"),
        (lambda _: raftq.current_job(), "has no current_job"),
        (lambda flow: flow.step(lambda: flow.sleep(1)), "a step cannot"),
        (lambda flow: flow.step(raftq.current_job), "use current_step"),
    ],
)
def test_workflow_fails_at_once_on_misuse(app, jobs, misuse, says):
    @app.workflow
    async def order(flow) -> None:
        await misuse(flow)

    handle = order.enqueue()
    jobs.advance()
    assert handle.status().state == "failed"
    assert says in handle.status().error


def test_workflow_is_dead_lettered_when_its_journal_is_full(app, jobs, monkeypatch):
    monkeypatch.setattr(runner, "MAX_ENTRIES", 5)

    @app.workflow
    async def poll(flow) -> None:
        while True:
            await flow.step(charge)

    handle = poll.enqueue()
    jobs.advance()
    assert "call flow.restart" in handle.status().error


def test_workflow_trusts_only_arguments_of_inserted_value(app, jobs, log):
    @app.workflow
    async def order(flow) -> None:
        await flow.step(log.append, "charge")
        await flow.receive("approved")

    order.enqueue()
    jobs.advance()
    forged = {"steps": [{"call": "x"}], "result": 1}
    (task,) = app.client.put_many([raftq.Insert("/shop/order", {}, job_header=forged)])
    handle = order.job(id=task.id)
    jobs.advance("1d")
    assert log == ["charge", "charge"]
    assert handle.read().waits.signals == ["approved"]
