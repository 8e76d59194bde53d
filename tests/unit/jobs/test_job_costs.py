"""``app.budget``, ``cost=`` and ``charge``: what producers and workers tell the nodes about costs."""

import asyncio

import pytest
from tests.support.apps.llm_provider import Provider, simulate

import raftq
from raftq.testing import InMemoryApp, MemoryQueue

ASK = "/support/ask"


class Support:
    """An app whose limit has a budget of tokens."""

    def __init__(self, **options):
        self.app = raftq.App("/support")
        self.tokens = self.app.budget("tokens", unit="tokens", rate="600/m")
        self.llm = self.app.limit("llm", budgets=[self.tokens], **options)
        self.has_begun = asyncio.Event()

    def job(self, function, **options):
        options = {"name": "ask", "uses": self.llm, "cost": lambda *_: {"tokens": 100}} | options
        return self.app.job(**options)(function)


class Cluster(MemoryQueue):
    """Records the cost of each change or delete that ends an attempt, or None if it has none."""

    def __init__(self):
        super().__init__()
        self.costs = asyncio.Queue()

    async def _call(self, verb, document):
        reply = await super()._call(verb, document)
        for part in (*document.changes, *document.deletes) if verb == "modify" else ():
            if not getattr(part, "cancel", ""):
                self.costs.put_nowait(part.cost or None)
        return reply


async def costs_of(support, *values, interrupt=None, **options):
    """Run a worker until one attempt for each value has ended, and return their costs."""
    cluster = Cluster()
    async with cluster.async_client() as client:
        inserts = [raftq.Insert(ASK, value, kind="job", cost={"tokens": 100}) for value in values]
        await client.modify(inserts=inserts)
        worker = support.app.worker(client=client, **options)
        serving = asyncio.create_task(worker.serve())
        if interrupt is not None:
            await support.has_begun.wait()
            await interrupt(client, worker)
        costs = [await cluster.costs.get() for _ in values]
        worker.stop_now()
        await serving
    return costs


def charge(tokens):
    raftq.current_job().charge(tokens=tokens)


@pytest.mark.parametrize(("real", "starts"), [(None, 4), (10, 8), (400, 1)])
def test_budget_starts_as_many_jobs_as_their_real_costs_allow(real, starts):
    support, calls = Support(), []
    ask = support.job(lambda: calls.append(real and charge(real)), max_running=1)
    with InMemoryApp(support.app) as jobs:
        for _ in range(8):
            ask.enqueue()
        jobs.advance()
        assert len(calls) == starts
        jobs.advance("5m")
        assert len(calls) == 8


@pytest.mark.slow
@pytest.mark.adds_no_coverage
def test_budget_uses_allowance_of_provider_without_refusal():
    provider = Provider()
    simulate(provider, "30000/m", seed=0, minutes=4)
    assert provider.refusals == 0
    assert provider.share_used(minutes=4) >= 0.95


def test_cost_gets_all_arguments_however_they_are_passed():
    def ask(prompt: str, output: int = 7, *, factor: int = 1) -> None: ...

    support = Support()
    function = support.job(ask, cost=lambda text, out, factor: {"tokens": factor * len(text) + out})
    with InMemoryApp(support.app):
        function.enqueue("abc")
        function.enqueue(output=1, prompt="abc", factor=10)
        costs = [task.cost["tokens"] for task in support.app.client.tasks(ASK)]
    assert sorted(costs) == [10, 31]


def test_cost_is_stored_by_follow_up_batch_and_stub():
    support = Support()
    ask = support.job(lambda: None).options(delay="1h")
    first = support.app.job(name="first")(lambda: raftq.current_job().then(ask) and None)
    stub = support.job(lambda: None, name="stub", uses=None, external=True)
    with InMemoryApp(support.app) as jobs:
        first.enqueue()
        with support.app.batch():
            ask.enqueue()
            stub.enqueue()
        jobs.advance()
        tasks = [*support.app.client.tasks(ASK), *support.app.client.tasks(stub.queue)]
    assert [task.cost for task in tasks] == [{"tokens": 100}] * 3


def test_inline_checks_charges_and_ignores_budget():
    support = Support()
    ask = support.job(lambda amounts: raftq.current_job().charge(**amounts), attempts=1)
    with support.app.inline():
        ask.enqueue({"tokens": 10**6})
        with pytest.raises(TypeError, match=r"gives token, but the budgets .* count tokens"):
            ask.enqueue({"token": 1})


@pytest.mark.asyncio
@pytest.mark.parametrize("is_async", [True, pytest.param(False, marks=pytest.mark.real_time)])
@pytest.mark.parametrize(
    ("outcome", "options"),
    [
        (None, {}),
        ("result", {}),
        ("result", {"keep": "1h"}),
        (OSError(), {}),
        (raftq.Reject(), {}),
        (raftq.Snooze("1h"), {}),
        (raftq.Snooze("1h", scope="limit"), {}),
        (raftq.StopWorker(), {}),
    ],
)
async def test_charges_add_up_in_commit_of_each_outcome(outcome, options, is_async):
    def ask():
        charge(3)
        charge(4)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def ask_async():
        return ask()

    support = Support()
    support.job(ask_async if is_async else ask, **options)
    assert await costs_of(support, {}) == [{"tokens": 7}]


async def cancel(client, _worker):
    (task,) = await client.tasks(ASK)
    await client.jobs.cancel(id=task.id)


async def stop(_client, worker):
    worker.stop_now()


@pytest.mark.asyncio
@pytest.mark.parametrize(("timeout", "interrupt"), [("1s", None), (0, cancel), (0, stop)])
async def test_charge_counts_after_timeout_cancellation_and_shutdown(timeout, interrupt):
    async def ask():
        charge(3)
        support.has_begun.set()
        try:
            await asyncio.sleep(3_600)
        finally:
            charge(4)

    support = Support()
    support.job(ask, timeout=timeout)
    assert await costs_of(support, {}, interrupt=interrupt) == [{"tokens": 7}]


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_charge_counts_after_shutdown_has_interrupted_thread():
    def ask():
        try:
            loop.call_soon_threadsafe(support.has_begun.set)
            while True:
                pass  # until the worker interrupts this thread
        finally:
            charge(7)

    support, loop = Support(), asyncio.get_running_loop()
    support.job(ask)
    assert await costs_of(support, {}, interrupt=stop) == [{"tokens": 7}]


@pytest.mark.parametrize(
    ("error", "is_refunded"),
    [
        (raftq.Snooze("5s", scope="limit"), True),
        (raftq.Snooze("5s", scope="limit_group"), True),
        (ConnectionError(), True),
        (raftq.Snooze("5s"), False),
        (raftq.RetryError(delay="5s"), False),
    ],
)
def test_estimate_is_refunded_only_if_api_has_refused(error, is_refunded):
    def ask():
        if errors:
            raise errors.pop()

    support, errors = Support(pause_on=ConnectionError), [error]
    function = support.job(ask, cost=lambda: {"tokens": 1_000}, keep="1h")
    with InMemoryApp(support.app) as jobs:
        job = function.enqueue()
        jobs.advance("6s")
        assert (job.status().state == "finished") == is_refunded


@pytest.mark.asyncio
async def test_estimate_is_refunded_if_code_cannot_run_job():
    async def ask(): ...

    support = Support()
    support.job(ask)
    assert await costs_of(support, {"unknown": 1}) == [{"tokens": 0}]


def test_estimate_of_job_that_is_always_refused_takes_nothing_from_others():
    def ask(tokens: int):
        if tokens > 600:
            raise raftq.Snooze("10s", scope="limit")

    support = Support()
    function = support.job(ask, cost=lambda tokens: {"tokens": tokens}, keep="1h")
    with InMemoryApp(support.app) as jobs:
        function.enqueue(10**6)
        others = [function.options(delay=delay).enqueue(1) for delay in ("1s", "55s")]
        jobs.advance("55s")
        assert [job.status().state for job in others] == ["finished"] * 2


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("real", "costs"), [(7, [{"tokens": 7}, {"tokens": 0}]), (None, [None, None])]
)
async def test_charge_of_one_job_replaces_estimates_of_whole_batch(real, costs):
    support = Support()

    @support.app.batch_job(size=2, uses=support.llm, cost=lambda item: {"tokens": item})
    async def ask(_items: list[int]) -> None:
        if real:
            raftq.current_jobs()[0].charge(tokens=real)

    assert await costs_of(support, {"item": 1}, {"item": 2}) == costs


def test_charge_after_end_of_function_is_refused():
    support, seen = Support(), []
    ask = support.job(lambda: seen.append(raftq.current_job()))
    with support.app.inline():
        ask.enqueue()
    with pytest.raises(raftq.MisuseError, match="too late"):
        seen[0].charge(tokens=1)


def test_task_gives_costs_to_its_change_delete_and_unclaim():
    with MemoryQueue().client() as client:
        (task,) = client.put_many([raftq.Insert(ASK, cost={"tokens": 5})])
    parts = task, task.change(cost={"tokens": 6}), task.delete(cost={"tokens": 7}), task.unclaim()
    assert [part.cost["tokens"] for part in parts] == [5, 6, 7, 0]


@pytest.mark.parametrize(
    ("cost", "message"),
    [
        (5, "must give amounts of up to 4 units"),
        ({"Tokens": 5}, "must give amounts of up to 4 units"),
        ({"points": 5}, "gives points, but the budgets of the job's limit count tokens"),
        ({"tokens": 1.5}, "as an integer"),
        ({"tokens": True}, "as an integer"),
        ({"tokens": -1}, "must give 0 to"),
        ({"tokens": 10**13}, "must give 0 to"),
    ],
)
def test_enqueue_refuses_invalid_cost(cost, message):
    with pytest.raises((TypeError, ValueError), match=f"cost= of {ASK} .*{message}"):
        Support().job(lambda: None, cost=lambda: cost).enqueue()


def one(_prompt: str = "") -> None: ...


async def estimate_async(_prompt): ...


@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda shop: shop.app.budget("tokens", unit="a"), "two budgets /support/tokens"),
        (lambda shop: shop.app.budget("llm", unit="a"), "a budget and a limit /support/llm"),
        (lambda shop: shop.job(one, name="tokens"), "a budget and a job"),
        (lambda shop: shop.app.budget("", unit="a"), "a budget needs a name"),
        (lambda shop: shop.app.budget("a", unit="API calls"), "unit= is a name"),
        (lambda shop: shop.app.budget("a", unit="a", rate="fast"), "/support/a: a rate"),
        (lambda shop: shop.app.limit("a", budgets=shop.tokens), "budgets= takes a list"),
        (lambda shop: shop.app.limit("a", budgets=[shop.llm]), "budgets= takes a list"),
        (
            lambda shop: shop.app.limit(
                "z", budgets=[shop.app.budget(name, unit="a") for name in "abcde"]
            ),
            "at most 4 budgets",
        ),
        (lambda shop: raftq.App("/b").limit("a", budgets=[shop.tokens]), "split the budget"),
        (lambda shop: shop.job(one, uses=shop.tokens), r"budgets=\[…\]"),
        (lambda shop: shop.job(one, uses=None), "it needs uses="),
        (lambda shop: shop.job(one, uses=shop.app.limit("a")), "a limit that has budgets="),
        (lambda shop: shop.job(one, cost={"tokens": 1}), "cost= is a function"),
        (lambda shop: shop.job(one, cost=lambda: {"tokens": 1}), "takes the job's arguments"),
        (lambda shop: shop.job(one, cost=estimate_async), "not an async def"),
        (lambda shop: shop.job(one, schedule="1h"), "which a node enqueues"),
        (lambda shop: shop.job(one, on="/support/raftq-topics/a"), "which a node enqueues"),
        (lambda shop: shop.job(one).options(key="a").schedule("1h"), "no effect on a schedule"),
        (lambda shop: shop.app.workflow(cost=len)(one), r"write flow\.child"),
    ],
)
def test_budget_refuses_mistake(declare, message):
    with pytest.raises((TypeError, ValueError), match=message):
        declare(Support())
