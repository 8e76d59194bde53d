"""From the handler's word to the commit: exactly one, whatever happens on the way."""

import asyncio
import contextlib

import pytest
from tests.support.client.workers import Held, serving, until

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
from raftq.worker.handlers import wrap_handler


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
async def test_a_commit_that_was_done_unheard_is_not_done_again(client, other, clock, queue):
    keys = KeysOf(client)
    worker = Worker(client, "q", handler=copy_out)
    async with serving(worker):
        await other.put("q", 1)
        await until(lambda: worker.counts.done)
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
        assert worker.counts.done == 2
    assert worker.counts.repeated_commits == 1
    assert len(set(keys.keys)) == 1
    assert sorted(task.value for task in await other.tasks("out")) == [1, 2]


@pytest.mark.asyncio
async def test_a_commit_that_no_node_can_do_now_waits(client, other, clock, queue):
    handler = Held()
    await other.put("q")
    worker = Worker(client, "q", handler=handler)
    async with serving(worker):
        await until(lambda: handler.started)
        for _ in range(5):
            queue.fail_next("modify", raftq.Overloaded("full"))
        handler.go_on.set()
        await clock.advance(60_000)
        assert (worker.counts.repeated_commits, worker.counts.done) == (5, 1)


@pytest.mark.asyncio
@pytest.mark.slow
async def test_a_task_whose_result_finds_no_room_runs_again_and_never_counts_as_failed(
    client, other, clock
):
    await other.configure("out", tasks_max=1)
    first = await other.put("out")
    await other.put("q", 1, id="t")
    worker = Worker(client, "q", handler=copy_out, attempts=1, claims_max=1)
    async with serving(worker):
        await clock.advance(300_000)
        assert worker.counts.released > 1
        assert (worker.counts.lost, worker.counts.moved) == (0, 0)
        (first,) = await other.claim("out")
        await other.delete(first)
        await clock.advance(30_000)
        assert worker.counts.done == 1


@pytest.mark.asyncio
async def test_a_worker_that_ends_while_no_node_answers_names_the_tasks_that_will_run_again(
    client, other, clock, queue, caplog
):
    handler = Held()
    handler.go_on.set()
    await other.put("q", id="t")
    for _ in range(1_000):
        queue.fail_next("modify", raftq.ConnectionLost("no node answers"))
    worker = Worker(client, "q", handler=handler, drain=5.0)
    async with serving(worker) as running:
        await until(lambda: worker.counts.repeated_commits)
        worker.stop()
        await clock.advance(60_000)
        await running
    assert (
        "no node has confirmed the end of task t: it runs again when its lease is over"
        in caplog.text
    )


@pytest.mark.asyncio
async def test_a_modification_that_is_refused_becomes_the_tasks_error(client, other):
    async def work(_: Task) -> Modification:
        return Modification(inserts=[Insert("a bad name")])

    await other.put("q", id="t")
    worker = Worker(client, "q", handler=work, attempts=1)
    async with serving(worker):
        await until(lambda: worker.counts.moved)
    (task,) = await other.tasks("q/err")
    assert "InvalidRequest" in task.err
    assert "space or a control character" in task.err


@pytest.mark.asyncio
async def test_work_whose_result_cannot_be_sent_is_not_done_again(client, other):
    async def work(_: Task) -> Modification:
        return Modification(inserts=[Insert("out", object())])

    await other.put("q", id="t")
    worker = Worker(client, "q", handler=work)
    async with serving(worker):
        await until(lambda: worker.counts.moved)
    assert "cannot be written as JSON" in (await other.task("t")).err


@pytest.mark.asyncio
async def test_a_task_whose_end_cannot_be_committed_is_left_to_its_lease(client, other):
    async def refused(**_parts):
        raise raftq.PermissionDenied("no")

    client.modify = refused
    await other.put("q", id="t")
    worker = Worker(client, "q", handler=copy_out)
    async with serving(worker):
        await until(lambda: worker.counts.abandoned)
    assert (await other.task("t")).claimant == "me"


@pytest.mark.asyncio
async def test_a_crash_looping_task_is_moved_before_it_runs(client, other, clock):
    worked: list[Task] = []
    await other.put("q", id="poison")
    for _ in range(3):  # three workers that never came back
        await other.claim("q", lease=1)
        await clock.advance(1_000)
    worker = Worker(client, "q", handler=worked.append, claims_max=3)
    async with serving(worker):
        await until(lambda: worker.counts.moved)
    assert worked == []
    (task,) = await other.claim("q/err")
    assert "3 leases in a row ran out" in task.err


@pytest.mark.asyncio
@pytest.mark.slow
async def test_a_task_that_its_handler_puts_off_again_and_again_is_never_given_up(
    client, other, clock
):
    async def poll(task: Task) -> Modification:
        return Modification(changes=[task.change(delay="1m")])

    await other.put("q")
    worker = Worker(client, "q", handler=poll, claims_max=3)
    async with serving(worker):
        await clock.advance(20 * 60_000)
    assert worker.counts.done == 21
    assert worker.counts.moved == 0


@pytest.mark.asyncio
async def test_a_task_that_workers_hand_back_at_each_deploy_is_never_given_up(client, other):
    task = await other.put("q", id="t")
    for _ in range(20):
        (task,) = await other.claim("q")
        (task,) = await other.release(task)
    done: list[Task] = []
    async with serving(Worker(client, "q", handler=done.append)):
        await until(lambda: done)
    assert (done[0].claims, done[0].expired_leases) == (21, 0)


class UnsayableError(RetryError):
    def __str__(self) -> str:
        raise ValueError("no words")


async def raising(_: Task) -> None:
    raise UnsayableError


async def wants_too_much(_task: Task, _context: object, _more: object) -> None: ...


@pytest.mark.parametrize("handler", [raising, wants_too_much])
@pytest.mark.asyncio
async def test_an_odd_handler_harms_its_task_and_not_the_worker(client, other, handler):
    await other.put_many(Insert("q") for _ in range(3))

    def error_queue(_queue: str) -> str:
        raise KeyError("no such queue")

    worker = Worker(client, "q", handler=handler, attempts=1, error_queue=error_queue)
    async with serving(worker):
        await until(lambda: worker.counts.moved == 3)
    assert len(await other.tasks("q/err")) == 3


@pytest.mark.parametrize(
    "odd",
    [
        {"inserts": Insert("out")},  # no list
        {"inserts": ["out"]},
        {"deletes": ["an id"]},
        {"changes": None},
        {"inserts": (1 / 0 for _ in "a")},
    ],
)
@pytest.mark.asyncio
async def test_an_odd_modification_fails_its_task_and_neither_the_worker_nor_other_tasks(
    client, other, odd
):
    async def work(task: Task) -> Modification | None:
        return Modification(**odd) if task.value == "odd" else None

    await other.put_many(Insert("q", value) for value in ("a", "odd", "b"))
    worker = Worker(client, "q", handler=work, attempts=1, concurrency=3)
    async with serving(worker):
        await until(lambda: worker.counts.moved == 1 and worker.counts.done == 2)
    (failed,) = await other.tasks("q/err")
    assert failed.value == "odd"


@pytest.mark.asyncio
async def test_a_modification_from_a_generator_is_repeated_as_a_whole(client, other, clock, queue):
    async def work(_: Task) -> Modification:
        return Modification(inserts=(Insert("out", number) for number in range(3)))

    await other.put("q")
    queue.fail_next("modify", raftq.ConnectionLost("n1: refused"))
    worker = Worker(client, "q", handler=work)
    async with serving(worker):
        await clock.advance(10_000)
        assert worker.counts.done == 1
    assert len(await other.tasks("out")) == 3


@pytest.mark.asyncio
async def test_a_task_that_its_handler_moves_on_is_free_at_once(client, other):
    async def hand_over(task: Task) -> Modification:
        return Modification(changes=[task.change(queue="next")])

    await other.put("q")
    worker = Worker(client, "q", handler=hand_over)
    async with serving(worker):
        await until(lambda: worker.counts.done)
    assert len(await other.claim("next")) == 1


# --- dependency handlers -------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_a_dependency_handler_may_be_synchronous_and_may_raise(client, other):
    def on_dependency(_task, _error):
        raise RetryError("the shelf is empty", delay="5ms")

    async def work(_: Task) -> Modification:
        return Modification(depends=[raftq.Target("nowhere", 1)])

    await other.put("q", id="t")
    worker = Worker(client, "q", handler=work, on_dependency=on_dependency)
    async with serving(worker):
        await until(lambda: worker.counts.retried)
    assert (await other.task("t")).err == "the shelf is empty"


@pytest.mark.asyncio
async def test_a_second_loss_is_not_asked_about_again(client, other):
    asked: list[Task] = []

    async def work(_: Task) -> Modification:
        return Modification(depends=[raftq.Target("nowhere", 1)])

    async def on_dependency(task, _error):
        asked.append(task)
        return Modification(depends=[raftq.Target("nowhere", 2)])

    await other.put("q", id="t")
    worker = Worker(client, "q", handler=work, on_dependency=on_dependency)
    async with serving(worker):
        await until(lambda: worker.counts.retried)
    assert len(asked) == 1
    assert "depend nowhere: missing" in (await other.task("t")).err


@pytest.mark.asyncio
async def test_the_lease_is_renewed_while_the_dependency_handler_works(client, other, clock):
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
        assert worker.counts.renewed == 3
        thinking.go_on.set()
        await until(lambda: worker.counts.done)


@pytest.mark.asyncio
async def test_the_timeout_of_a_handler_does_not_end_the_solving_of_an_id_conflict(
    client, other, clock
):
    thinking = Held()

    async def on_id_conflict(task, _error):
        return await thinking(task)

    async def work(_: Task, context: raftq.Context) -> Modification:
        context.on_id_conflict = wrap_handler(on_id_conflict)
        return Modification(inserts=[raftq.Insert("next", id="taken")])

    await other.put("next", id="taken")
    await other.put("q", id="t")
    worker = Worker(client, "q", handler=work, timeout=5.0)
    async with serving(worker):
        await until(lambda: thinking.started)
        await clock.advance(10_000)
        assert thinking.cancelled == []
        thinking.go_on.set()
        await until(lambda: worker.counts.done)


# --- time ----------------------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_a_handler_that_takes_too_long_is_cancelled_and_its_task_tried_again(
    client, other, clock
):
    handler = Held()
    await other.put("q", id="t")
    worker = Worker(client, "q", handler=handler, timeout=100.0)
    async with serving(worker):
        await clock.advance(99_999)
        assert handler.cancelled == []
        await clock.advance(1)
        assert len(handler.cancelled) == 1
        await until(lambda: worker.counts.retried)
    task = await other.task("t")
    assert (task.attempt, task.err.splitlines()[0].rpartition(".")[2]) == (
        1,
        "WorkTimeoutError: no end within 100 s",
    )


@pytest.mark.asyncio
@pytest.mark.slow
async def test_a_task_does_not_run_again_before_its_cancelled_handler_has_cleaned_up(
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
        assert (worker.counts.claimed, worker.counts.lost, worker.counts.retried) == (1, 0, 0)
        is_clean.set()
        await until(lambda: worker.counts.retried)
        await clock.advance(1_000)
        await until(lambda: worker.counts.done)


@pytest.mark.asyncio
async def test_a_handler_that_returns_after_its_cancellation_has_failed(client, other, clock):
    async def work(_: Task) -> None:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()

    await other.put("q", id="t")
    worker = Worker(client, "q", handler=work, timeout=5.0)
    async with serving(worker):
        await clock.advance(5_000)
        await until(lambda: worker.counts.retried)
    assert "WorkTimeoutError" in (await other.task("t")).err


@pytest.mark.asyncio
async def test_a_handler_that_cancels_itself_has_failed(client, other):
    async def work(_: Task) -> None:
        raise asyncio.CancelledError

    await other.put("q", id="t")
    worker = Worker(client, "q", handler=work)
    async with serving(worker):
        await until(lambda: worker.counts.retried)
    assert "HandlerCancelledError" in (await other.task("t")).err


# --- orders --------------------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_stop_worker_hands_the_task_back_and_ends_cleanly(client, other):
    async def work(_: Task) -> None:
        raise StopWorker

    await other.put_many(Insert("q") for _ in range(3))
    worker = Worker(client, "q", handler=work)
    await worker.serve()
    assert (worker.state, worker.counts.released, worker.counts.claimed) == ("stopped", 1, 1)
    tasks = await other.tasks("q")
    assert [task.attempt for task in tasks] == [0, 0, 0]
    assert len(await other.claim("q", limit=3)) == 3


@pytest.mark.asyncio
async def test_a_handler_can_put_its_task_off_without_having_failed(client, other, clock):
    async def work(task: Task) -> None:
        if task.claims == 1:
            raise Snooze("5m")

    await other.put("q", id="t")
    worker = Worker(client, "q", handler=work)
    async with serving(worker):
        await until(lambda: worker.counts.released)
        task = await other.task("t")
        assert (task.attempt, task.err, task.at - task.modified) == (0, "", 300_000)
        await clock.advance(300_000)
        assert worker.counts.done == 1


@pytest.mark.asyncio
async def test_a_retry_may_stop_the_worker_after_it(client, other):
    async def work(_: Task) -> None:
        raise RetryError("tired", then_stop=True)

    await other.put("q")
    worker = Worker(client, "q", handler=work)
    await worker.serve()
    assert worker.counts.retried == 1
    assert [task.err for task in await other.tasks("q")] == ["tired"]
