"""A handler's result leads to exactly one commit, despite failures."""

import asyncio
import contextlib
from itertools import repeat

import pytest
from tests.support.client.workers import Held, serving
from tests.support.waiting import until

import raftq
from raftq import (
    AsyncClient,
    Insert,
    Modification,
    RetryError,
    Snooze,
    StopWorker,
    Task,
    Worker,
)
from raftq.worker import execution
from raftq.worker.calls.handlers import channel_of, wrap_handler


class KeysOf:
    """Remembers the key of every modification that a client makes."""

    def __init__(self, client: AsyncClient) -> None:
        self.keys: list[str] = []
        modify = client.modify

        async def noted(**parts):
            self.keys.append(parts.get("idempotency_key", ""))
            return await modify(**parts)

        client.modify = noted


async def copy_out(task: Task) -> Modification:
    return Modification(inserts=[Insert("out", task.value)])


@pytest.mark.asyncio
async def test_commit_with_lost_response_is_applied_once(client, other, clock, queue):
    keys = KeysOf(client)
    worker = Worker(client, "q", handler=copy_out)
    async with serving(worker):
        await other.put("q", 1)
        await until(lambda: worker.stats.done)
        keys.keys.clear()
        handled = client.modify

        async def unheard(**parts):
            client.modify = handled
            key = client.new_key()
            await handled(**parts | {"idempotency_key": key})
            raise raftq.OutcomeUnknown(idempotency_key=key)

        client.modify = unheard
        await other.put("q", 2)
        await clock.advance(1_000)
        assert worker.stats.done == 2
    assert worker.stats.commit_retries == 1
    assert len(set(keys.keys)) == 1
    assert sorted(task.value for task in await other.tasks("out")) == [1, 2]


@pytest.mark.asyncio
async def test_commit_is_retried_while_cluster_is_unavailable(client, other, clock, queue):
    handler = Held()
    await other.put("q")
    worker = Worker(client, "q", handler=handler)
    async with serving(worker):
        await until(lambda: handler.started)
        for _ in range(5):
            queue.fail_next("modify", raftq.Overloaded("full"))
        handler.go_on.set()
        await clock.advance(60_000)
        assert (worker.stats.commit_retries, worker.stats.done) == (5, 1)


@pytest.mark.asyncio
@pytest.mark.slow
async def test_commit_that_full_queue_refuses_counts_as_attempt(client, other, clock):
    await other.configure("out", max_tasks=1)
    await other.put("out")
    await other.put("q", 1, id="t")
    worker = Worker(client, "q", handler=copy_out, attempts=2, max_expired_leases=1)
    async with serving(worker):
        await clock.advance(90_000)
        assert (worker.stats.released, worker.stats.retried, worker.stats.moved) == (0, 1, 1)
    assert "max_tasks" in (await other.task("t")).err


@pytest.mark.asyncio
async def test_shutdown_during_outage_logs_uncommitted_tasks(client, other, clock, queue, caplog):
    handler = Held()
    handler.go_on.set()
    await other.put("q", id="t")
    for _ in range(1_000):
        queue.fail_next("modify", raftq.ConnectionLost("no node answers"))
    worker = Worker(client, "q", handler=handler, drain=5.0)
    async with serving(worker) as running:
        await until(lambda: worker.stats.commit_retries)
        worker.stop()
        await clock.advance(60_000)
        await running
    assert (
        "no node has acknowledged the commit of task t: it runs again when its lease expires"
        in caplog.text
    )


@pytest.mark.asyncio
async def test_commit_rejection_becomes_task_error(client, other):
    async def work(_: Task) -> Modification:
        return Modification(inserts=[Insert("a bad name")])

    await other.put("q", id="t")
    worker = Worker(client, "q", handler=work, attempts=1)
    async with serving(worker):
        await until(lambda: worker.stats.moved)
    (task,) = await other.tasks("q/err")
    assert "InvalidRequest" in task.err
    assert "space or a control character" in task.err


@pytest.mark.asyncio
async def test_commit_of_unserializable_result_dead_letters_task(client, other):
    async def work(_: Task) -> Modification:
        return Modification(inserts=[Insert("out", object())])

    await other.put("q", id="t")
    worker = Worker(client, "q", handler=work)
    async with serving(worker):
        await until(lambda: worker.stats.moved)
    assert "cannot be written as JSON" in (await other.task("t")).err


@pytest.mark.asyncio
async def test_commit_that_is_denied_leaves_task_to_lease_expiry(client, other):
    async def refused(**_parts):
        raise raftq.PermissionDenied("no")

    client.modify = refused
    await other.put("q", id="t")
    worker = Worker(client, "q", handler=copy_out)
    async with serving(worker):
        await until(lambda: worker.stats.abandoned)
    assert (await other.task("t")).claimant == "me"


@pytest.mark.asyncio
async def test_worker_dead_letters_crash_looping_task_before_running(client, other, clock):
    worked: list[Task] = []
    await other.put("q", id="poison")
    for _ in range(3):  # three workers that never came back
        await other.claim("q", lease=1)
        await clock.advance(1_000)
    worker = Worker(client, "q", handler=worked.append, max_expired_leases=3)
    async with serving(worker):
        await until(lambda: worker.stats.moved)
    assert worked == []
    (task,) = await other.claim("q/err")
    assert "3 consecutive leases expired" in task.err


@pytest.mark.asyncio
@pytest.mark.slow
async def test_worker_never_dead_letters_repeatedly_postponed_task(client, other, clock):
    async def poll(task: Task) -> Modification:
        return Modification(changes=[task.change(delay="1m")])

    await other.put("q")
    worker = Worker(client, "q", handler=poll, max_expired_leases=3)
    async with serving(worker):
        await clock.advance(20 * 60_000)
    assert worker.stats.done == 21
    assert worker.stats.moved == 0


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_worker_never_dead_letters_repeatedly_released_task(client, other):
    task = await other.put("q", id="t")
    for _ in range(20):
        (task,) = await other.claim("q")
        (task,) = await other.release(task)
    done: list[Task] = []
    async with serving(Worker(client, "q", handler=done.append)):
        await until(lambda: done)
    assert (done[0].claims, done[0].expired_leases) == (21, 0)


class UnprintableError(RetryError):
    def __str__(self) -> str:
        raise ValueError("no words")


async def raising(_: Task) -> None:
    raise UnprintableError


async def wants_too_much(_task: Task, _context: object, _more: object) -> None: ...


@pytest.mark.parametrize("handler", [raising, wants_too_much])
@pytest.mark.asyncio
async def test_misbehaving_handler_fails_task_but_not_worker(client, other, handler):
    await other.put_many(Insert("q") for _ in range(3))

    def dead_letter_queue(_queue: str) -> str:
        raise KeyError("no such queue")

    worker = Worker(client, "q", handler=handler, attempts=1, dead_letter_queue=dead_letter_queue)
    async with serving(worker):
        await until(lambda: worker.stats.moved == 3)
    assert len(await other.tasks("q/err")) == 3


@pytest.mark.parametrize(
    "odd",
    [
        {"inserts": Insert("out")},  # no list
        {"inserts": ["out"]},
        {"deletes": ["an id"]},
        {"changes": None},
        {"inserts": map(int, repeat("no number"))},  # raises each time it is read
    ],
)
@pytest.mark.asyncio
async def test_malformed_modification_fails_only_its_task(client, other, odd):
    async def work(task: Task) -> Modification | None:
        return Modification(**odd) if task.value == "odd" else None

    await other.put_many(Insert("q", value) for value in ("a", "odd", "b"))
    worker = Worker(client, "q", handler=work, attempts=1, concurrency=3)
    async with serving(worker):
        await until(lambda: worker.stats.moved == 1 and worker.stats.done == 2)
    (failed,) = await other.tasks("q/err")
    assert failed.value == "odd"


@pytest.mark.asyncio
async def test_modification_without_a_list_is_not_retried(client, other):
    async def work(_task: Task) -> Modification:
        return Modification(inserts=Insert("out"))  # type: ignore[arg-type]

    await other.put("q")
    async with serving(worker := Worker(client, "q", handler=work)):
        await until(lambda: worker.stats.moved + worker.stats.retried)
    assert (worker.stats.moved, worker.stats.retried) == (1, 0)


@pytest.mark.asyncio
async def test_commit_retries_generator_modification_completely(client, other, clock, queue):
    async def work(_: Task) -> Modification:
        return Modification(inserts=(Insert("out", number) for number in range(3)))

    await other.put("q")
    queue.fail_next("modify", raftq.ConnectionLost("n1: refused"))
    worker = Worker(client, "q", handler=work)
    async with serving(worker):
        await clock.advance(10_000)
        assert worker.stats.done == 1
    assert len(await other.tasks("out")) == 3


@pytest.mark.asyncio
async def test_commit_releases_task_moved_by_handler(client, other):
    async def hand_over(task: Task) -> Modification:
        return Modification(changes=[task.change(queue="next")])

    await other.put("q")
    worker = Worker(client, "q", handler=hand_over)
    async with serving(worker):
        await until(lambda: worker.stats.done)
    assert len(await other.claim("next")) == 1


# --- dependency handlers -------------------------------------------------------------------------


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_on_dependency_may_be_synchronous_and_raise(client, other):
    def on_dependency(_task, _error):
        raise RetryError("the shelf is empty", delay="5ms")

    async def work(_: Task) -> Modification:
        return Modification(depends=[raftq.Target("nowhere", 1)])

    await other.put("q", id="t")
    worker = Worker(client, "q", handler=work, on_dependency=on_dependency)
    async with serving(worker):
        await until(lambda: worker.stats.retried)
    assert (await other.task("t")).err == "the shelf is empty"


@pytest.mark.asyncio
async def test_on_dependency_is_not_called_for_second_failure(client, other):
    asked: list[Task] = []

    async def work(_: Task) -> Modification:
        return Modification(depends=[raftq.Target("nowhere", 1)])

    async def on_dependency(task, _error):
        asked.append(task)
        return Modification(depends=[raftq.Target("nowhere", 2)])

    await other.put("q", id="t")
    worker = Worker(client, "q", handler=work, on_dependency=on_dependency)
    async with serving(worker):
        await until(lambda: worker.stats.retried)
    assert len(asked) == 1
    assert "depend nowhere: missing" in (await other.task("t")).err


@pytest.mark.asyncio
async def test_on_dependency_runs_with_lease_renewal(client, other, clock):
    thinking = Held()

    async def work(_: Task) -> Modification:
        return Modification(depends=[raftq.Target("nowhere", 1)])

    async def on_dependency(task, _error):
        return await thinking(task)

    await other.put("q", id="t")
    worker = Worker(client, "q", handler=work, on_dependency=on_dependency, lease=6)
    async with serving(worker):
        await until(lambda: thinking.started)
        await clock.advance(10_000)
        assert worker.stats.renewed == 3
        thinking.go_on.set()
        await until(lambda: worker.stats.done)


@pytest.mark.asyncio
async def test_on_id_conflict_is_exempt_from_handler_timeout(client, other, clock):
    thinking = Held()

    async def on_id_conflict(task, _error):
        return await thinking(task)

    async def work(_: Task, context: raftq.Context) -> Modification:
        channel_of(context).on_id_conflict = wrap_handler(on_id_conflict)
        return Modification(inserts=[raftq.Insert("next", id="taken")])

    await other.put("next", id="taken")
    await other.put("q", id="t")
    worker = Worker(client, "q", handler=work, timeout=5.0)
    async with serving(worker):
        await until(lambda: thinking.started)
        await clock.advance(10_000)
        assert thinking.cancelled == []
        thinking.go_on.set()
        await until(lambda: worker.stats.done)


# --- time ----------------------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_timeout_cancels_handler_and_retries_task(client, other, clock):
    handler = Held()
    await other.put("q", id="t")
    worker = Worker(client, "q", handler=handler, timeout=100.0)
    async with serving(worker):
        await clock.advance(99_999)
        assert handler.cancelled == []
        await clock.advance(1)
        assert len(handler.cancelled) == 1
        await until(lambda: worker.stats.retried)
    task = await other.task("t")
    assert (task.attempt, task.err.splitlines()[0].rpartition(".")[2]) == (
        1,
        "WorkTimeoutError: timed out after 100 s",
    )


@pytest.mark.asyncio
@pytest.mark.slow
async def test_timeout_does_not_retry_task_until_handler_cleans_up(
    client, other, clock, monkeypatch
):
    monkeypatch.setattr(execution, "CANCEL_S", 0.0)
    cleans_up, is_clean = asyncio.Event(), asyncio.Event()

    async def work(task: Task) -> None:
        if task.attempt:
            return
        try:
            await asyncio.Event().wait()
        finally:
            cleans_up.set()
            await is_clean.wait()

    await other.put("q")
    worker = Worker(client, "q", handler=work, timeout=5.0, lease=6, concurrency=2)
    async with serving(worker):
        await clock.advance(60_000)
        assert cleans_up.is_set()
        assert (worker.stats.claimed, worker.stats.lost, worker.stats.retried) == (1, 0, 0)
        is_clean.set()
        await until(lambda: worker.stats.retried)
        await clock.advance(1_000)
        await until(lambda: worker.stats.done)


@pytest.mark.asyncio
async def test_timeout_fails_handler_that_suppresses_cancellation(client, other, clock):
    async def work(_: Task) -> None:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()

    await other.put("q", id="t")
    worker = Worker(client, "q", handler=work, timeout=5.0)
    async with serving(worker):
        await clock.advance(5_000)
        await until(lambda: worker.stats.retried)
    assert "WorkTimeoutError" in (await other.task("t")).err


@pytest.mark.asyncio
async def test_handler_raising_cancelled_error_fails_task(client, other):
    async def work(_: Task) -> None:
        raise asyncio.CancelledError

    await other.put("q", id="t")
    worker = Worker(client, "q", handler=work)
    async with serving(worker):
        await until(lambda: worker.stats.retried)
    assert "HandlerCancelledError" in (await other.task("t")).err


# --- orders --------------------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_stop_worker_releases_task_and_exits_cleanly(client, other):
    async def work(_: Task) -> None:
        raise StopWorker

    await other.put_many(Insert("q") for _ in range(3))
    worker = Worker(client, "q", handler=work)
    await worker.serve()
    assert (worker.state, worker.stats.released, worker.stats.claimed) == ("stopped", 1, 1)
    tasks = await other.tasks("q")
    assert [task.attempt for task in tasks] == [0, 0, 0]
    assert len(await other.claim("q", limit=3)) == 3


@pytest.mark.asyncio
async def test_snooze_delays_task_without_using_attempt(client, other, clock):
    async def work(task: Task) -> None:
        if task.claims == 1:
            raise Snooze("5m")

    await other.put("q", id="t")
    worker = Worker(client, "q", handler=work)
    async with serving(worker):
        await until(lambda: worker.stats.released)
        task = await other.task("t")
        assert (task.attempt, task.err, task.at - task.modified) == (0, "", 300_000)
        await clock.advance(300_000)
        assert worker.stats.done == 1


@pytest.mark.asyncio
async def test_retry_error_with_stop_worker_stops_worker(client, other):
    async def work(_: Task) -> None:
        raise RetryError("tired", stop_worker=True)

    await other.put("q")
    worker = Worker(client, "q", handler=work)
    await worker.serve()
    assert worker.stats.retried == 1
    assert [task.err for task in await other.tasks("q")] == ["tired"]
