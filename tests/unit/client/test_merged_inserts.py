"""Concurrent enqueues share requests, keep their order, and do not fail because of each other."""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import msgspec
import pytest
import pytest_asyncio
from tests.support.auth.tokens import Tokens, all_but, secret_of
from tests.support.in_process.node import (
    CLUSTER,
    ELSEWHERE,
    MEMORY,
    ManualClock,
    http_server,
    listening,
    running,
    stored_in,
    text_server,
)
from tests.support.waiting import until

import raftq
from raftq.client import loop_clients, merged_inserts
from raftq.client.sync_client import Bridge, bridge_of
from raftq.errors import ConnectionLost, InternalError
from raftq.jobs.handles import ref_of
from raftq.transport.http import HttpChannel
from raftq.transport.text import TextChannel
from raftq.wire.sizes import LARGE_BYTES
from raftq_cluster.service.limits import Limits

pytestmark = pytest.mark.asyncio

TIMEOUT_S = 6
NUMBERS = list(range(12))
LIMITS = Limits(max_operations=50, max_stored_bytes=4 * LARGE_BYTES)
# The scheme, the store, and whether the node has tokens.
DEPLOYMENTS = {
    "text": ("raftq", MEMORY, False),
    "http with tokens": ("http", MEMORY, True),
    "three nodes": ("raftq", CLUSTER, False),
    "shards": ("raftq", ELSEWHERE, False),
}
everywhere = pytest.mark.parametrize("shop", DEPLOYMENTS, indirect=True)

Send = Callable[[], Awaitable[Any]]
Fault = Callable[[Send, float], Awaitable[Any]]  # replaces an attempt; gets its timeout


@dataclass
class Shop:
    """An app with one job, and the network between it and a node."""

    app: raftq.App
    job: Any
    admin: raftq.AsyncClient
    requests: list[list[int]] = field(default_factory=list)  # the numbers of each attempt's jobs
    fault: Fault | None = None  # for all attempts
    shared_fault: Fault | None = None  # for the next attempt that has several jobs

    async def attempt(self, send: Send, body: bytes, timeout_s: float) -> Any:
        inserts = msgspec.json.decode(body).get("inserts")
        if not inserts:
            return await send()
        self.requests.append([insert["value"]["number"] for insert in inserts])
        fault = self.fault
        if self.shared_fault and len(inserts) > 1:
            fault, self.shared_fault = self.shared_fault, None
        return await (fault(send, timeout_s) if fault else send())

    def start(self, numbers: Iterable[int] = NUMBERS) -> list[asyncio.Task[Any]]:
        return [asyncio.create_task(self.job.aenqueue(number)) for number in numbers]

    async def start_with_fault_after_first(
        self, numbers: Iterable[int], fault: Fault
    ) -> list[asyncio.Task[Any]]:
        calls = self.start(numbers)
        await asyncio.sleep(0)  # the first attempt begins
        self.fault = fault
        return calls

    async def stored(self) -> list[int]:
        """Claim the jobs, and return their numbers in the order of the queue."""
        tasks = await self.admin.claim(self.job.queue, limit=1_000, wait=0)
        return [task.value["number"] for task in tasks]


@pytest_asyncio.fixture
async def shop(request, monkeypatch, tmp_path) -> AsyncIterator[Shop]:
    scheme, store, has_tokens = DEPLOYMENTS[getattr(request, "param", "text")]
    grants = ["insert,change:/shop/job", "insert:/shop/add_only"]
    tokens = Tokens(tmp_path, admin=all_but("backup"), shop=grants) if has_tokens else None
    monkeypatch.setattr(merged_inserts, "_lines", {})  # to check that none is left
    make_server = http_server if scheme == "http" else text_server
    if not request.node.get_closest_marker("real_time"):  # the virtual clock waits for no thread
        monkeypatch.setattr(Bridge, "arun", lambda bridge, start: start(bridge.client))
        monkeypatch.setattr(loop_clients, "FIRST_CALLS", 0)
    with stored_in(store):
        async with (
            running(ManualClock(), limits=LIMITS, tokens=tokens and tokens.store) as node,
            listening(make_server(node.authenticator)) as server,
        ):

            def url(name: str) -> str:
                host, port = server.address
                return f"{scheme}://{f'{secret_of(name)}@' if tokens else ''}{host}:{port}"

            app = raftq.App("/shop", url("shop"), timeout=TIMEOUT_S)

            @app.job(name="job")
            def job(number: int, padding: str = "") -> None: ...

            async with raftq.AsyncClient(url("admin")) as admin:
                await admin.configure(job.queue, order="fifo")
                shop = Shop(app, job, admin)
                intercept(monkeypatch, HttpChannel if scheme == "http" else TextChannel, shop)
                yield shop
                await until(lambda: not merged_inserts._lines)
                if not request.node.get_closest_marker("real_time"):
                    await bridge_of(app.client).client.close()
                await asyncio.to_thread(app.client.close)


def intercept(monkeypatch: pytest.MonkeyPatch, channel_class: Any, shop: Shop) -> None:
    send = channel_class.send

    def intercepted(channel: Any, verb: str, body: bytes, timeout_s: float) -> Awaitable[Any]:
        return shop.attempt(lambda: send(channel, verb, body, timeout_s), body, timeout_s)

    monkeypatch.setattr(channel_class, "send", intercepted)


async def take_a_second(send: Send, _timeout_s: float) -> Any:
    return (await asyncio.gather(send(), asyncio.sleep(1)))[0]


async def refuse_connection(_send: Send, _timeout_s: float) -> None:
    raise ConnectionLost("the connection was refused")


async def never_connect(_send: Send, timeout_s: float) -> None:
    await asyncio.sleep(timeout_s)
    raise ConnectionLost("no connection in time")


async def lose_request(_send: Send, _timeout_s: float) -> None:
    raise ConnectionLost("the connection ended", maybe_applied=True)


async def lose_reply(send: Send, _timeout_s: float) -> None:
    await send()
    raise ConnectionLost("the connection ended", maybe_applied=True)


async def stay_silent(send: Send, timeout_s: float) -> None:
    await asyncio.gather(send(), asyncio.sleep(timeout_s))
    raise ConnectionLost("no response in time", maybe_applied=True)


async def fail_after_applying(send: Send, _timeout_s: float) -> None:
    await send()
    raise InternalError


async def kinds(calls: Iterable[Awaitable[Any]]) -> list[str]:
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    return [type(outcome).__name__ for outcome in outcomes]


# --- sharing and order ---------------------------------------------------------------------------


@everywhere
async def test_aenqueue_shares_request_and_returns_each_caller_its_own_job(shop):
    jobs = await asyncio.gather(*shop.start())
    assert shop.requests == [[0], NUMBERS[1:]]
    number_of = {task.id: task.value["number"] for task in await shop.admin.tasks(shop.job.queue)}
    assert [number_of[job.id] for job in jobs] == await shop.stored() == NUMBERS


async def test_aenqueue_keeps_callers_together_that_call_again(shop):
    async def call_thrice(number: int) -> None:
        for _ in range(3):
            await shop.job.aenqueue(number)

    await asyncio.gather(*map(call_thrice, range(4)))
    assert [len(numbers) for numbers in shop.requests] == [1, 4, 4, 3]


@pytest.mark.real_time
@pytest.mark.parametrize("shop", ["text", "http with tokens"], indirect=True)
async def test_aenqueue_keeps_order_from_first_calls_in_background_thread_on(shop):
    numbers = list(range(2 * loop_clients.FIRST_CALLS))
    await asyncio.gather(*[shop.job.options(key="k", replace=True).aenqueue(n) for n in numbers])
    assert shop.requests == [[number] for number in numbers]
    assert await shop.stored() == numbers[-1:]


@everywhere
async def test_aenqueue_keeps_order_of_large_and_small_values(shop):
    sizes = [LARGE_BYTES, 0, 0, 300_000, 300_000, 0]
    await asyncio.gather(*[shop.job.aenqueue(n, "x" * size) for n, size in enumerate(sizes)])
    assert shop.requests[-2:] == [[1, 2, 3], [4, 5]]
    assert await shop.stored() == NUMBERS[:6]


async def test_aenqueue_shares_smaller_requests_if_node_limits_their_parts(shop):
    await asyncio.gather(*shop.start(range(60)))
    assert len(shop.requests) < 10
    assert await shop.stored() == list(range(60))


@everywhere
async def test_aenqueue_with_equal_keys_stores_first_job_in_order(shop):
    functions = [shop.job.options(key="k") if n % 3 == 2 else shop.job for n in NUMBERS]
    jobs = await asyncio.gather(*[functions[n].aenqueue(n) for n in NUMBERS])
    assert [(job.id, job.is_new) for job in jobs[2::3]] == [
        (jobs[2].id, True),
        *[(jobs[2].id, False)] * 3,
    ]
    assert await shop.stored() == [0, 1, 2, 3, 4, 6, 7, 9, 10]


@everywhere
async def test_aenqueue_lets_last_replacement_win(shop):
    await asyncio.gather(*[shop.job.options(key="k", replace=True).aenqueue(n) for n in NUMBERS])
    assert await shop.stored() == NUMBERS[-1:]


async def test_aenqueue_with_busy_key_does_not_take_round_trip_for_each_job(shop):
    shop.fault = take_a_second
    async with asyncio.timeout(4):
        await asyncio.gather(*[shop.job.options(key="k").aenqueue(n) for n in NUMBERS])


@pytest.mark.parametrize("is_replaced_first", [False, True])
@pytest.mark.parametrize("is_by_key", [False, True])
async def test_aenqueue_lets_dependent_wait_for_concurrent_replacement(
    shop, is_replaced_first, is_by_key
):
    old = await shop.job.options(key="k").aenqueue(0)
    calls = [
        shop.job.options(after=[shop.job.job("k") if is_by_key else old]).aenqueue(2),
        shop.job.options(key="k", replace=True).aenqueue(3),
    ]
    await asyncio.gather(shop.job.aenqueue(1), *(calls[::-1] if is_replaced_first else calls))
    assert sorted(await shop.stored()) == [1, 3]


async def test_aenqueue_stores_options_and_context_of_each_caller(shop):
    trace = ContextVar[str]("trace")
    shop.app.headers(lambda _job: {"trace": trace.get()})

    llm = shop.app.limit("llm", budgets=[shop.app.budget("tokens", unit="tokens", rate="100/s")])

    @shop.app.job(uses=llm, cost=lambda number: {"tokens": number})
    def costly(number: int) -> None: ...

    async def call(number: int) -> None:
        trace.set(f"t{number}")
        await costly.options(group=f"g{number}", priority=number).aenqueue(number)

    await asyncio.gather(*map(call, (1, 2, 3)))
    assert shop.requests == [[1], [2, 3]]
    assert {
        task.priority: (task.group, task.headers, task.cost)
        for task in await shop.admin.tasks(costly.queue)
    } == {n: (f"g{n}", {"trace": f"t{n}"}, {"tokens": n}) for n in (1, 2, 3)}


async def test_apublish_shares_request_and_delivers_in_order(shop):
    @shop.app.topic
    def paid(number: int) -> None: ...

    await shop.admin.subscriptions.add(paid.queue, shop.job.queue)
    await asyncio.gather(*[paid.apublish(number) for number in NUMBERS])
    assert shop.requests == [[0], NUMBERS[1:]]
    await shop.admin.wait_empty(paid.queue)
    assert await shop.stored() == NUMBERS


# --- refusals ------------------------------------------------------------------------------------


@everywhere
async def test_aenqueue_of_bad_job_fails_alone_and_keeps_order_of_others(shop):
    await shop.job.options(key="k", group="a", delay="1h").aenqueue(-1)
    bad = {
        3: shop.job.options(priority=10**30),
        5: shop.job.options(headers={"a": "\ud800"}),
        9: shop.job.options(key="k", group="b"),
    }
    found = await kinds([bad.get(n, shop.job).aenqueue(n) for n in NUMBERS])
    assert {n: kind for n, kind in enumerate(found) if kind != "Job"} == {
        3: "InvalidRequest",
        5: "UnicodeEncodeError",
        9: "InvalidRequest",
    }
    assert await shop.stored() == [n for n in NUMBERS if n not in bad]


async def test_aenqueue_among_bad_jobs_does_not_take_round_trip_for_each_job(shop):
    shop.fault, bad = take_a_second, shop.job.options(priority=10**30)
    async with asyncio.timeout(3.5):
        found = await kinds([(bad if n % 3 == 2 else shop.job).aenqueue(n) for n in NUMBERS])
    assert found == ["Job", "Job", "InvalidRequest"] * 4
    assert await shop.stored() == [n for n in NUMBERS if n % 3 != 2]


@pytest.mark.parametrize("shop", ["http with tokens"], indirect=True)
async def test_aenqueue_without_permission_fails_alone(shop):
    @shop.app.job(name="forbidden")
    def forbidden(number: int) -> None: ...

    @shop.app.job(name="add_only")
    def add_only(number: int) -> None: ...

    await add_only.options(key="k").aenqueue(-1)
    functions = [add_only, forbidden, add_only, add_only.options(key="k", replace=True), add_only]
    found = await kinds([function.aenqueue(n) for n, function in enumerate(functions)])
    assert found == ["Job", "PermissionDenied", "Job", "PermissionDenied", "Job"]
    assert [2, 3, 4] in shop.requests


@everywhere
async def test_aenqueue_into_full_queue_stores_what_fits_and_finds_duplicate(shop):
    await shop.admin.configure(shop.job.queue, max_tasks=4)
    found = await kinds([shop.job.options(key=str(n % 6)).aenqueue(n) for n in range(7)])
    assert found == ["Job"] * 4 + ["Overloaded"] * 2 + ["Job"]
    assert await shop.stored() == NUMBERS[:4]


async def test_aenqueue_into_full_store_tells_each_caller(shop):
    sizes = [LIMITS.max_stored_bytes, 0, 0]
    found = await kinds([shop.job.aenqueue(n, "x" * size) for n, size in enumerate(sizes)])
    assert found == ["Job", "Overloaded", "Overloaded"]
    assert await shop.stored() == [0]


@pytest.mark.parametrize(
    ("shop", "large"),
    [("text", 0), ("text", 1), pytest.param("http with tokens", 0, marks=pytest.mark.real_time)],
    indirect=["shop"],
)
async def test_aenqueue_that_fits_does_not_wait_for_job_that_is_too_large_for_store(shop, large):
    await shop.job.options(delay="1h").aenqueue(-1, "x" * 3 * LARGE_BYTES)
    sizes = [LIMITS.max_stored_bytes * (n == large) for n in range(4)]
    calls = [asyncio.create_task(shop.job.aenqueue(n, "x" * size)) for n, size in enumerate(sizes)]
    waiting = calls.pop(large)
    async with asyncio.timeout(TIMEOUT_S / 2 - 0.1):
        await asyncio.gather(*calls, shop.job.aenqueue(4))
        await shop.job.aenqueue(5)
    assert not waiting.done()
    waiting.cancel()
    assert await shop.stored() == [n for n in range(6) if n != large]


async def test_aenqueue_after_job_of_unconfirmed_transaction_fails_alone(shop):
    unconfirmed = shop.job.job(id="in-transaction")
    ref_of(unconfirmed).xid = "7"
    dependent = shop.job.options(after=[unconfirmed])
    found = await kinds([(dependent if n == 1 else shop.job).aenqueue(n) for n in range(3)])
    assert found == ["Job", "MisuseError", "Job"]


async def test_aenqueue_keeps_order_while_it_waits_for_room(shop):
    await shop.admin.configure(shop.job.queue, max_tasks=4)
    calls = shop.start()
    await asyncio.sleep(0.5)
    await shop.admin.configure(shop.job.queue, max_tasks=100)
    await asyncio.gather(*calls)
    assert await shop.stored() == NUMBERS


# --- lost messages and outages -------------------------------------------------------------------


@everywhere
@pytest.mark.parametrize("fault", [lose_reply, refuse_connection])
async def test_aenqueue_stores_each_job_once_after_failed_shared_attempt(shop, fault):
    shop.shared_fault = fault
    await asyncio.gather(*shop.start())
    assert await shop.stored() == NUMBERS


async def test_aenqueue_splits_request_that_is_refused_after_unknown_outcome(shop):
    shop.shared_fault = lose_request
    bad = shop.job.options(priority=10**30)
    found = await kinds([(bad if n == 2 else shop.job).aenqueue(n) for n in range(4)])
    assert found == ["Job", "Job", "InvalidRequest", "Job"]
    assert await shop.stored() == [0, 1, 3]


async def test_aenqueue_does_not_send_jobs_again_after_internal_error(shop):
    shop.shared_fault = fail_after_applying
    assert await kinds(shop.start()) == ["Job"] + ["InternalError"] * 11
    assert shop.requests == [[0], NUMBERS[1:]]


@everywhere
@pytest.mark.parametrize(
    ("fault", "kind", "stored"),
    [(stay_silent, "OutcomeUnknown", [0, 1, 2]), (never_connect, "ConnectionLost", [0])],
)
async def test_aenqueue_reports_failure_of_shared_request_within_timeout(shop, fault, kind, stored):
    calls = await shop.start_with_fault_after_first(range(3), fault)
    async with asyncio.timeout(1.5 * TIMEOUT_S):
        assert await kinds(calls) == ["Job", kind, kind]
    assert await shop.stored() == stored


async def test_aenqueue_behind_others_gets_its_own_error_within_timeout(shop):
    shop.fault = refuse_connection
    async with asyncio.timeout(TIMEOUT_S + 1):
        assert await kinds(shop.start()) == ["ConnectionLost"] * 12


async def test_aenqueue_overtakes_stuck_call_after_half_of_timeout(shop):
    async def hold_first_job(send: Send, timeout_s: float) -> Any:
        return await (never_connect(send, timeout_s) if shop.requests[-1] == [0] else send())

    shop.fault = hold_first_job
    (stuck,) = shop.start([0])
    await asyncio.gather(*shop.start([1, 2]))
    assert not stuck.done()
    assert await kinds([stuck]) == ["ConnectionLost"]


@pytest.mark.slow
@pytest.mark.parametrize("shop", ["text", "http with tokens"], indirect=True)
async def test_aenqueue_reports_true_outcomes_under_random_faults(shop):
    faults = [take_a_second, refuse_connection, lose_request, lose_reply]
    faults = [*faults * 4, never_connect, stay_silent, fail_after_applying]

    async def fail_at_random(send: Send, timeout_s: float) -> Any:
        return await random.choice(faults)(send, timeout_s)

    shop.fault, bad = fail_at_random, shop.job.options(priority=10**30)

    async def call(number: int) -> Any:
        await asyncio.sleep(random.uniform(0, 5 * TIMEOUT_S))
        async with asyncio.timeout(random.random() if number % 7 == 0 else None):
            return await (bad if number % 11 == 0 else shop.job).aenqueue(number)

    found = await kinds(map(call, range(100)))
    stored = await shop.stored()
    unknown = ("OutcomeUnknown", "InternalError", "TimeoutError")
    assert len(stored) == len(set(stored))
    assert sorted(n for n in stored if found[n] not in unknown) == [
        n for n, kind in enumerate(found) if kind == "Job"
    ]
    assert {"Job", "InvalidRequest"} <= set(found)
    assert max(map(len, shop.requests)) > 2


# --- cancellation and shutdown -------------------------------------------------------------------


@everywhere
async def test_aenqueue_cancelled_in_outage_is_not_sent_afterwards(shop):
    calls = await shop.start_with_fault_after_first(NUMBERS, refuse_connection)
    await until(lambda: len(shop.requests) > 3)
    for call in calls[1::2]:
        call.cancel()
    shop.fault = None
    assert await kinds(calls) == ["Job", "CancelledError"] * 6
    assert await shop.stored() == NUMBERS[::2]


@everywhere
async def test_aenqueue_cancelled_at_any_time_does_not_affect_others(shop):
    for turns in range(12):
        calls = shop.start(range(4 * turns, 4 * turns + 4))
        for _ in range(turns):
            await asyncio.sleep(0)
        calls[turns % 2].cancel()
        assert (await kinds(calls))[2:] == ["Job", "Job"]
    stored = await shop.stored()
    assert len(stored) == len(set(stored))
    assert [n for n in stored if n % 4 > 1] == [n for n in range(48) if n % 4 > 1]


async def test_aenqueue_stops_shared_request_when_all_its_callers_are_cancelled(shop):
    shop.shared_fault = never_connect
    calls = shop.start(range(3))
    await until(lambda: len(shop.requests) == 2)
    shared = next(iter(merged_inserts._lines.values()))._shared
    for call in calls:
        call.cancel()
    async with asyncio.timeout(2):
        await shop.job.aenqueue(3)
    assert shared.cancelled()
    assert await shop.stored() == [0, 3]


async def test_aenqueue_at_close_tells_sent_calls_from_waiting_ones(shop, monkeypatch):
    monkeypatch.setattr(bridge_of(shop.app.client), "_is_text", False)  # one client for all calls
    shop.shared_fault = stay_silent
    calls = shop.start(range(3))
    await until(lambda: len(shop.requests) == 2)
    calls += shop.start([3])
    await asyncio.sleep(1)
    await bridge_of(shop.app.client).client.close()
    assert await kinds(calls) == ["Job", "OutcomeUnknown", "OutcomeUnknown", "MisuseError"]
    assert await shop.stored() == [0, 1, 2]
