"""A worker's life: room, reconnection, drain, and what it says about itself."""

import asyncio
import contextlib
import threading

import pytest
from tests.support.client.workers import PATIENCE_S, Held, serving, until

import raftq
from raftq import Context, FatalWorkerError, Insert, MisuseError, Task, Worker
from raftq.testing import MemoryQueue
from raftq.worker import execution


async def nothing(_: Task) -> None:
    pass


# --- room ----------------------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_no_task_is_claimed_before_there_is_room_for_it(client, other):
    handler = Held()
    await other.put_many(Insert("q") for _ in range(5))
    worker = Worker(client, "q", handler=handler, concurrency=2)
    async with serving(worker):
        await until(lambda: len(handler.started) == 2)
        (stats,) = await other.queues()
        assert (stats.claimed, stats.ready) == (2, 3)
        handler.go_on.set()
        await until(lambda: worker.counts.done == 5)


@pytest.mark.asyncio
async def test_the_node_hears_of_the_end_of_a_worker_that_has_no_room(client, other):
    handler = Held()
    await other.put_many(Insert("q") for _ in range(2))
    worker = Worker(client, "q", handler=handler)
    async with serving(worker):
        await until(lambda: handler.started)
    await client.close()
    (listed,) = await other.workers()
    assert listed.ended_at


@pytest.mark.asyncio
async def test_handlers_run_at_once_up_to_the_concurrency(client, other):
    meeting = asyncio.Barrier(3)

    async def work(_: Task) -> None:
        await meeting.wait()

    await other.put_many(Insert("q") for _ in range(3))
    worker = Worker(client, "q", handler=work, concurrency=3)
    async with serving(worker):
        await until(lambda: worker.counts.done == 3)


@pytest.mark.asyncio
async def test_several_queues_are_worked_on(client, other):
    worked: list[str] = []

    async def work(task: Task) -> None:
        worked.append(task.queue)

    await other.put_many(Insert(name) for name in "abc")
    worker = Worker(client, "a", "b", handler=work)
    async with serving(worker):
        await until(lambda: worker.counts.done == 2)
    assert sorted(worked) == ["a", "b"]


# --- connections that fail -----------------------------------------------------------------------


@pytest.mark.asyncio
@pytest.mark.slow
async def test_a_worker_that_cannot_claim_says_so_and_goes_on_for_ever(client, other, clock, queue):
    for _ in range(100):
        queue.fail_next("claim", raftq.ConnectionLost("n1: refused"))
    worker = Worker(client, "q", handler=nothing)
    async with serving(worker):
        await clock.advance(1_000)
        assert worker.state == "retrying"
        assert isinstance(worker.last_error, raftq.ConnectionLost)
        await other.put("q")
        await clock.advance(600_000)
        assert (worker.state, worker.last_error) == ("running", None)
        assert (worker.counts.failed_claims, worker.counts.done) == (100, 1)


@pytest.mark.parametrize(
    "error",
    [raftq.InvalidRequest("bad name"), raftq.PermissionDenied("no"), raftq.MisuseError("closed")],
)
@pytest.mark.asyncio
async def test_a_worker_that_can_never_claim_ends_with_the_reason(client, queue, error):
    queue.fail_next("claim", error)
    worker = Worker(client, "q", handler=nothing)
    with pytest.raises(type(error)):
        await worker.serve()
    assert worker.state == "stopped"


# --- stopping ------------------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_a_stopped_worker_claims_no_more_and_lets_handlers_end(client, other, clock, caplog):
    caplog.set_level("INFO")
    handler = Held()
    await other.put("q")
    worker = Worker(client, "q", handler=handler, drain=20.0)
    async with serving(worker) as running:
        await until(lambda: handler.started)
        worker.stop()
        await clock.advance(15_000)
        assert worker.state == "draining"
        assert "waiting up to 20 s for them to end; then other workers get them" in caplog.text
        await other.put("q")
        handler.go_on.set()
        await running
    assert (worker.state, worker.counts.done, worker.counts.claimed) == ("stopped", 1, 1)
    assert handler.cancelled == []


@pytest.mark.asyncio
async def test_leases_are_renewed_during_the_drain(client, other, clock):
    handler = Held()
    await other.put("q")
    worker = Worker(client, "q", handler=handler, drain=60.0, lease=6)
    async with serving(worker) as running:
        await until(lambda: handler.started)
        worker.stop()
        await clock.advance(30_000)
        handler.go_on.set()
        await running
    assert (worker.counts.done, worker.counts.lost) == (1, 0)


@pytest.mark.asyncio
@pytest.mark.parametrize("concurrency", [2, 4])  # without and with a claim that still waits
async def test_what_does_not_end_within_the_drain_is_handed_back_uncounted(
    client, other, clock, concurrency
):
    handler = Held()
    await other.put_many(Insert("q") for _ in range(2))
    worker = Worker(client, "q", handler=handler, concurrency=concurrency, drain=20.0)
    async with serving(worker) as running:
        await until(lambda: len(handler.started) == 2)
        worker.stop()
        await clock.advance(20_000)
        await running
    assert len(handler.cancelled) == worker.counts.released == 2
    again = await other.claim("q", limit=2)
    assert [(task.attempt, task.err, task.claims) for task in again] == [(0, "", 2)] * 2


@pytest.mark.asyncio
async def test_a_thread_that_does_not_end_is_told_and_its_task_handed_back(
    client, other, clock, monkeypatch
):
    monkeypatch.setattr("raftq.testing.clock.THREADS_S", 0.0)  # it waits for this test
    monkeypatch.setattr(execution, "CANCEL_S", 0.0)
    contexts: list[Context] = []
    go_on = threading.Event()

    def work(_: Task, context: Context) -> None:
        contexts.append(context)
        go_on.wait(PATIENCE_S)

    await other.put("q")
    worker = Worker(client, "q", handler=work, drain=20.0)
    async with serving(worker) as running:
        await until(lambda: contexts)
        worker.stop()
        await clock.advance(20_000)
        await running
    assert contexts[0].lost.is_set()
    assert worker.counts.released == 1
    go_on.set()


@pytest.mark.asyncio
async def test_a_thread_whose_task_was_lost_does_not_hold_up_the_end(
    client, other, clock, monkeypatch
):
    monkeypatch.setattr("raftq.testing.clock.THREADS_S", 0.0)  # it waits for this test
    monkeypatch.setattr(execution, "CANCEL_S", 0.0)
    contexts: list[Context] = []
    go_on = threading.Event()

    def work(_: Task, context: Context) -> None:
        contexts.append(context)
        go_on.wait(PATIENCE_S)

    await other.put("q")
    worker = Worker(client, "q", handler=work, lease=6)
    async with serving(worker) as running:
        await until(lambda: contexts)
        await client.delete(contexts[0].task)
        await clock.advance(3_000)
        await until(lambda: worker.counts.lost)
        worker.stop_now()
        await running
    go_on.set()


@pytest.mark.asyncio
async def test_a_handler_that_ignores_its_cancellation_is_left_behind(client, other, clock):
    started, stubborn = asyncio.Event(), True

    async def work(_: Task) -> None:
        started.set()
        while stubborn:
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                if not stubborn:
                    raise

    await other.put("q", id="t")
    worker = Worker(client, "q", handler=work, drain=1.0)
    running = asyncio.create_task(worker.serve())
    await until(started.is_set)
    worker.stop()
    await clock.advance(10_000)
    stubborn = False
    for task in asyncio.all_tasks() - {asyncio.current_task(), running}:
        task.cancel()
    await running
    assert (await other.task("t")).claimant == "me"


@pytest.mark.asyncio
async def test_stop_now_ends_the_drain_at_once(client, other):
    handler = Held()
    await other.put("q")
    worker = Worker(client, "q", handler=handler, drain=1_000_000.0)
    async with serving(worker) as running:
        await until(lambda: handler.started)
        worker.stop()
        worker.stop_now()
        await running
    assert worker.counts.released == 1


@pytest.mark.asyncio
@pytest.mark.slow
async def test_stop_when_done_has_no_time_limit_until_somebody_stops_the_worker(
    client, other, clock
):
    handler = Held()
    await other.put("q")
    worker = Worker(client, "q", handler=handler, drain=5.0)
    async with serving(worker) as running:
        await until(lambda: handler.started)
        worker.stop_when_done()
        await clock.advance(1_000_000)
        assert worker.state == "draining"
        worker.stop()
        await clock.advance(5_000)
        await running
    assert worker.counts.released == 1


@pytest.mark.asyncio
async def test_a_worker_ends_when_its_number_of_tasks_is_done(client, other):
    await other.put_many(Insert("q") for _ in range(10))
    worker = Worker(client, "q", handler=nothing, concurrency=3, max_tasks=4)
    async with serving(worker) as running:
        await running
    assert (worker.counts.claimed, worker.counts.done) == (4, 4)


@pytest.mark.asyncio
async def test_a_worker_that_is_stopped_before_it_serves_claims_nothing(client, other):
    await other.put("q")
    worker = Worker(client, "q", handler=nothing)
    worker.stop()
    await worker.serve()
    assert worker.counts.claimed == 0


@pytest.mark.asyncio
async def test_cancelling_a_worker_cancels_its_handlers_and_gives_their_tasks_back(client, other):
    handler = Held()
    await other.put("q")
    worker = Worker(client, "q", handler=handler)
    running = asyncio.create_task(worker.serve())
    await until(lambda: handler.started)
    running.cancel()
    await asyncio.wait({running})
    assert running.cancelled()
    assert len(handler.cancelled) == 1
    assert worker.state == "stopped"
    (task,) = await other.tasks("q")
    assert (task.claimant, task.expired_leases) == ("", 0)


# --- the synchronous way -------------------------------------------------------------------------


def test_run_works_with_a_synchronous_client_and_stops_from_any_thread():
    queue = MemoryQueue()
    with queue.client() as client:
        client.put_many(Insert("q", n) for n in range(20))
        worker = Worker(client, "q", concurrency=4)
        worked: list[object] = []

        @worker.handler
        def work(task: Task) -> None:
            worked.append(task.value)

        thread = threading.Thread(target=worker.run)
        thread.start()
        assert client.wait_empty("q", timeout=20)
        worker.stop()
        thread.join(PATIENCE_S)
        assert not thread.is_alive()
        worker.stop()  # once more harms nobody
        assert sorted(worked) == list(range(20))
        client.put("q")  # the caller's client is the caller's


def test_a_handler_that_cannot_be_cancelled_keeps_neither_its_task_nor_the_process(monkeypatch):
    monkeypatch.setattr(execution, "CANCEL_S", 0.01)
    monkeypatch.setattr("raftq.worker.worker.CLOSE_S", 0.01)
    queue = MemoryQueue()
    with queue.client() as client:
        client.put("q")
        worker = Worker(client, "q", drain=0.0)

        @worker.handler
        async def work(_: Task) -> None:
            worker.stop()
            while True:
                with contextlib.suppress(BaseException):
                    await asyncio.Event().wait()

        worker.run()
        (task,) = client.claim("q")
    assert task.claims == 2


@pytest.mark.asyncio
async def test_a_worker_whose_token_is_replaced_goes_on_with_the_new_one(
    client, other, queue, clock
):
    worked: list[Task] = []
    worker = Worker(client, "q", handler=worked.append)
    async with serving(worker):
        await other.put("q")
        await until(lambda: worked)
        queue.fail_next(
            "claim",
            raftq.PermissionDenied("this token is not known any more", code="unauthenticated"),
        )
        await clock.advance(120_000)
        await other.put("q")
        await until(lambda: len(worked) == 2)


@pytest.mark.asyncio
async def test_a_worker_that_has_waited_since_its_start_goes_on_with_the_new_token_too(
    client, other, monkeypatch
):
    claim, replaced = client.claim, asyncio.Event()

    async def refuse_once(*_queues, **_options):
        monkeypatch.setattr(client, "claim", claim)
        await replaced.wait()
        raise raftq.PermissionDenied("this token is not known any more", code="unauthenticated")

    monkeypatch.setattr(client, "claim", refuse_once)
    worked: list[Task] = []
    worker = Worker(client, "q", handler=worked.append)
    async with serving(worker):
        for _ in range(20):  # turns, until a node has told that it knows the token
            await asyncio.sleep(0)
        replaced.set()
        await until(lambda: worker.state == "retrying")


def test_a_fatal_error_comes_out_of_run():
    queue = MemoryQueue()
    with queue.client() as client:
        client.put("q")

        def work(_: Task) -> None:
            raise FatalWorkerError("no configuration")

        with pytest.raises(FatalWorkerError, match="no configuration"):
            Worker(client, "q", handler=work).run()


# --- mistakes ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("queues", "options", "why"),
    [
        ((), {}, "at least one queue"),
        (("q",), {"concurrency": 0}, "concurrency"),
        (("q",), {"concurrency": 1_001}, "concurrency"),
    ],
)
def test_a_worker_that_makes_no_sense_is_refused(client_url, queues, options, why):
    with pytest.raises(raftq.InvalidRequest, match=why):
        Worker(client_url, *queues, handler=nothing, **options)


def test_handle_rejects_a_queue_that_the_worker_does_not_serve(client_url):
    worker = Worker(client_url, "mails", "reports", handler=nothing)
    with pytest.raises(raftq.InvalidRequest, match=r"does not serve 'mail'.*mails, reports"):
        worker.handle("mail", nothing)


@pytest.fixture
def client_url() -> str:
    return "raftq://127.0.0.1:1"


@pytest.mark.asyncio
async def test_a_worker_needs_a_handler_and_works_once(client):
    with pytest.raises(raftq.InvalidRequest, match="needs a handler"):
        await Worker(client, "q").serve()
    worker = Worker(client, "q", handler=nothing)
    worker.stop()
    await worker.serve()
    with pytest.raises(raftq.InvalidRequest, match="only once"):
        await worker.serve()


@pytest.mark.asyncio
async def test_run_in_a_running_event_loop_says_what_to_write_instead(client):
    with pytest.raises(MisuseError, match=r"await worker\.serve\(\)"):
        Worker(client, "q", handler=nothing).run()


@pytest.mark.asyncio
@pytest.mark.slow
async def test_a_url_gives_the_worker_a_client_of_its_own(client_url, clock):
    worker = Worker(client_url, "q", handler=nothing, clock=clock)
    running = asyncio.create_task(worker.serve())
    await until(lambda: worker.state != "new")
    worker.stop()
    await running
    assert worker.state == "stopped"
