"""A worker replays each entry of a long workflow once, as long as the journal continues what it has seen."""

import pytest

from raftq.errors import InvalidRequest
from raftq.workflows import replay_cache
from raftq.workflows.replay_cache import ReplayCache

ITEMS = replay_cache.MIN_EVENTS + 10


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


@pytest.mark.parametrize("limit", ["KEEP_S", "MAX_MACHINES", "MAX_BYTES", None])
def test_cached_body_is_closed_at_a_limit_or_with_its_worker(app, jobs, log, monkeypatch, limit):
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
