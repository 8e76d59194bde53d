"""A worker replays each entry of a workflow once, as long as the journal continues what it has seen."""

import gc
import weakref
from collections import Counter
from contextvars import copy_context
from dataclasses import dataclass
from itertools import chain
from types import SimpleNamespace
from typing import Any

import pytest
from tests.support.client.workers import serving

import raftq
from raftq.errors import InvalidRequest
from raftq.testing import InMemoryApp, MemoryQueue
from raftq.worker.shared_state import SharedState
from raftq.worker.worker import control_of
from raftq.workflows.execution import replay_cache
from raftq.workflows.execution.replay_cache import Cached, ReplayCache
from raftq.workflows.journal import Bookmark

ITEMS = replay_cache.REPLAYED_IN_TESTS + 10


async def double(number: int) -> int:
    return 2 * number


@pytest.fixture
def total(app):
    """A workflow that is woken for each of its last five children."""
    child = app.job(double)

    @app.workflow
    def total(flow) -> int:
        result = sum(flow.map(child, range(ITEMS)))
        return result + sum(flow.map(child, range(5), concurrency=1))

    return total


def run(total, jobs):
    handle = total.enqueue()
    jobs.advance()
    assert handle.result() == ITEMS * (ITEMS - 1) + 20


@pytest.fixture
def short(app, log):
    """A workflow that is woken three times, and logs each start of its body."""
    child = app.job(double)

    @app.workflow
    async def short(flow) -> int:
        log.append("began")
        return sum([await flow.child(child, number) for number in range(3)])

    return short


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_worker_does_not_replay_a_short_workflow(app, short, log):
    with MemoryQueue().client() as app.client:
        async with serving(app.worker()):
            assert await (await short.aenqueue()).aresult() == 6
    assert log == ["began"]


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_supervisor_watches_the_finally_block_of_an_evicted_body(app, log):
    @app.workflow
    async def order(flow) -> None:
        try:
            await flow.receive("paid")
            await flow.receive("packed")
        finally:
            log.append(shared.is_executing())

    with MemoryQueue().client() as app.client:
        shared = control_of(worker := app.worker()).shared = SharedState()
        async with serving(worker):
            await (await order.aenqueue()).asend("paid", wait="1m")
            assert not log
    assert log == [True]


def test_in_memory_app_replays_a_short_workflow_at_each_wake_up(short, jobs, log):
    short.enqueue()
    jobs.advance()
    assert log == ["began"] * 4


@pytest.mark.usefixtures("caching")
@pytest.mark.parametrize(("duration", "starts"), [("59s", 1), ("61s", 2)])
def test_machine_is_not_kept_during_a_long_sleep(app, jobs, log, duration, starts):
    @app.workflow(timeout="1d")
    async def order(flow) -> None:
        log.append("began")
        await flow.sleep(duration)

    order.enqueue()
    jobs.advance("2m")
    assert len(log) == starts


@pytest.mark.usefixtures("caching")
def test_cache_has_one_bound_for_all_functions(app, jobs, log, monkeypatch):
    monkeypatch.setattr(replay_cache, "MAX_BYTES", 2.5 * replay_cache.SYNC_BODY_BYTES)

    def order(flow, name: str, _ballast: str) -> None:
        log.append(name)
        flow.sleep("10s")

    for delay, (name, size) in enumerate({"a": 0, "b": 0, "c": 0, "large": 1_000_000}.items()):
        app.workflow(name=name)(order).options(delay=delay).enqueue(name, "x" * size)
    jobs.advance("20s")
    assert log[4:] in (["a", "large"], ["b", "large"])  # one that can never fit evicts no other


@pytest.mark.usefixtures("caching")
@pytest.mark.parametrize("is_argument", [False, True])
@pytest.mark.parametrize(
    ("rows", "kept"),
    [("x" * 100_000, 5), ("x" * 100_000 + "🙂", 2), ([1000] * 10_000, 2), ([{}] * 10_000, 1)],
    ids=["text", "wide text", "numbers", "objects"],
)
def test_cache_counts_decoded_values(app, jobs, log, monkeypatch, is_argument, rows, kept):
    monkeypatch.setattr(replay_cache, "MAX_BYTES", 1_400_000)

    def load() -> Any:
        return rows

    @app.workflow
    async def poll(flow, given: Any) -> None:
        log.append("began")
        given = given or await flow.step(load)
        await flow.sleep("30s")

    for delay in range(5):
        poll.options(delay=delay).enqueue(rows if is_argument else "")
    jobs.advance("1m")
    assert len(log) == 10 - kept


@pytest.mark.usefixtures("caching")
def test_cache_adds_up_the_results_of_all_claims(app, jobs, log, monkeypatch):
    put = ReplayCache.put
    monkeypatch.setattr(
        ReplayCache, "put", lambda *args: log.append(args[2].entries_bytes // 200_000) or put(*args)
    )

    @app.workflow
    async def poll(flow) -> None:
        for _ in range(3):
            await flow.step(lambda: "x" * 100_000)
            await flow.sleep("1s")

    poll.enqueue()
    jobs.advance("3s")
    assert log == [1, 2, 3]


async def count_misses(wakeups: list[tuple[str, int]]) -> Counter[str]:
    """Wake workflows, given as their ids and the sizes of their entries, with a cache that has room for 128."""
    machine = SimpleNamespace(is_deadlocked=lambda: False, sleeps_beyond=lambda _: False)
    cache, misses, mark = ReplayCache(), Counter[str](), Bookmark("", 0, b"", 0)
    for id_, size in wakeups:
        misses[id_] += cache.take(("", id_)) is None
        body_bytes = replay_cache.SYNC_BODY_BYTES - size
        cache.put(("", id_), Cached(machine, mark, body_bytes, size, lambda: None), 0)
    cache.clear()
    return misses


@pytest.mark.asyncio
@pytest.mark.parametrize(("count", "max_share"), [(128, 0), (140, 0.15), (192, 0.45), (256, 0.65)])
async def test_replays_grow_gradually_if_workflows_wake_in_turns(count, max_share):
    misses = await count_misses([(str(id_), 1_000) for id_ in range(count)] * 6)
    assert max(0, count - 128) <= (misses.total() - count) / 5 <= max_share * count


@pytest.mark.asyncio
async def test_long_workflow_stays_cached_among_short_ones_that_never_wake():
    turns = [[(str(id_), 1_000), ("long", 100_000)] for id_ in range(500)]
    assert (await count_misses([*chain(*turns)]))["long"] == 1


def test_in_memory_app_replays_many_long_sleeps_only_when_they_have_doubled(
    app, jobs, log, monkeypatch
):
    monkeypatch.setattr(replay_cache, "REPLAYED_IN_TESTS", 3)
    turns = set()

    @app.workflow
    async def poll(flow) -> None:
        log.append(len(turns))
        for turn in range(18):
            turns.add(turn)
            await flow.sleep("1h")

    poll.enqueue()
    jobs.advance("1d")
    assert log == [0, 1, 2, 3, 4, 8, 16]


@pytest.mark.usefixtures("caching")
def test_machine_is_not_used_after_a_move_to_another_function(app, jobs):
    @app.workflow
    async def old(flow) -> str:
        await flow.sleep("10s")
        return "old"

    @app.workflow
    async def new(flow) -> str:
        await flow.sleep("10s")
        return "new"

    @app.job
    def move(id_: str) -> None:
        app.client.modify(changes=[app.client.task(id_).change(queue=new.queue, force=True)])

    id_ = old.enqueue().id
    move.options(delay="1s").enqueue(id_)
    jobs.advance("20s")
    assert new.job(id=id_).result() == "new"


def test_long_workflow_is_not_replayed_by_the_same_worker(total, jobs, monkeypatch):
    replayed, replay = [], replay_cache.WorkflowMachine.replay

    def count(machine, entries):
        replayed.append(len(entries))
        replay(machine, entries)

    monkeypatch.setattr(replay_cache.WorkflowMachine, "replay", count)
    run(total, jobs)
    assert replayed[-5:] == [0] * 5


def test_cached_machine_replays_only_the_entries_of_other_workers(total, jobs, monkeypatch):
    replayed, replay = [], replay_cache.WorkflowMachine.replay
    caches, turns = [ReplayCache(), ReplayCache()], []
    put, take = ReplayCache.put, ReplayCache.take

    def count(machine, entries):
        replayed.append(len(entries))
        replay(machine, entries)

    def take_in_turn(cache, id_):
        if cache not in caches:
            turns.append(id_)
            cache = caches[len(turns) % 2]
        return take(cache, id_)

    monkeypatch.setattr(replay_cache.WorkflowMachine, "replay", count)
    monkeypatch.setattr(ReplayCache, "take", take_in_turn)
    monkeypatch.setattr(ReplayCache, "put", lambda _, *args: put(caches[len(turns) % 2], *args))
    run(total, jobs)
    for cache in caches:
        cache.clear()
    assert replayed[-3:] == [1] * 3


def test_machine_is_not_used_if_its_last_entry_was_refused(app, jobs, log):
    child = app.job(double)

    @app.workflow
    async def order(flow) -> int:
        await flow.map(child, range(ITEMS))
        first = await flow.child(child, 1)
        if not log:
            log.append("refused")
            jobs.queue.fail_next("modify", InvalidRequest("no"))
        return await flow.child(child, first)

    handle = order.enqueue()
    jobs.advance()
    assert handle.result() == 4


@pytest.mark.parametrize("limit", ["KEEP_S", "MAX_BYTES", None])
def test_cached_body_is_closed_at_a_limit_or_with_its_worker(app, jobs, log, monkeypatch, limit):
    monkeypatch.setattr(replay_cache, "lend", lambda *_: None)  # the worker keeps its own cache
    child = app.job(double)
    if limit:
        monkeypatch.setattr(replay_cache, limit, 0)

    @app.job
    async def look() -> None:
        log.append("looked")

    @app.workflow
    def order(flow) -> None:
        flow.map(child, range(ITEMS))
        flow.enqueue(look.options(delay="1s"))
        try:
            flow.receive("approval")
        finally:
            log.append("closed")

    order.enqueue()
    jobs.advance("2s")
    assert log == (["closed", "looked"] if limit else ["looked", "closed"])


@pytest.mark.usefixtures("caching")
@pytest.mark.slow
def test_closed_machine_holds_no_arguments(app, log):
    class Connection:
        pass

    def fail(connection) -> None:
        log.append(weakref.ref(connection))
        raise raftq.Snooze("10s")

    @app.workflow
    async def order(flow) -> None:
        log.append(flow)  # keeps the machine, as its reference cycles do
        await flow.step(fail, Connection())

    with InMemoryApp(app) as jobs:
        order.enqueue()
        jobs.advance()
    gc.collect()
    assert log[1]() is None


@dataclass
class Report:
    title: str


@pytest.mark.usefixtures("caching")
@pytest.mark.parametrize("is_async", [False, True])
def test_closed_machine_frees_results_at_once(app, log, request, is_async):
    def load() -> Report:
        log.append(copy_context())  # as a timer or a connection of asyncio does
        return Report("sales")

    def poll(flow) -> None:
        report = flow.step(load)
        log.append(weakref.ref(report))
        flow.sleep("30s")

    async def poll_async(flow) -> None:
        report = await flow.step(load)
        log.append(weakref.ref(report))
        await flow.sleep("30s")

    gc.disable()
    request.addfinalizer(gc.enable)
    with InMemoryApp(app) as jobs:
        app.workflow(poll_async if is_async else poll).enqueue()
        jobs.advance()
    assert log[1]() is None
