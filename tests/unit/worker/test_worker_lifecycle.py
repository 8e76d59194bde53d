"""The worker lifecycle: capacity, reconnection, drain and state."""

import asyncio
import contextlib
import threading

import pytest
from tests.support.client.workers import WAIT_TIMEOUT_S, Held, lose_claim_in_outage, serving
from tests.support.waiting import until

import raftq
from raftq import Context, FatalWorkerError, Insert, MisuseError, Task, Worker
from raftq.testing import MemoryQueue
from raftq.worker import execution
from raftq.worker.worker import control_of


async def nothing(_: Task) -> None:
    pass


# --- capacity ------------------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_worker_claims_only_with_free_slots(client, other):
    handler = Held()
    await other.put_many(Insert("q") for _ in range(5))
    worker = Worker(client, "q", handler=handler, concurrency=2)
    async with serving(worker):
        await until(lambda: len(handler.started) == 2)
        (stats,) = await other.queues()
        assert (stats.claimed, stats.ready) == (2, 3)
        handler.go_on.set()
        await until(lambda: worker.stats.done == 5)


@pytest.mark.asyncio
async def test_node_notices_exit_of_fully_busy_worker(client, other):
    handler = Held()
    await other.put_many(Insert("q") for _ in range(2))
    worker = Worker(client, "q", handler=handler)
    async with serving(worker):
        await until(lambda: handler.started)
    await client.close()
    (listed,) = await other.diagnostics.workers()
    assert listed.ended_at


@pytest.mark.asyncio
async def test_worker_runs_handlers_up_to_concurrency(client, other):
    meeting = asyncio.Barrier(3)

    async def work(_: Task) -> None:
        await meeting.wait()

    await other.put_many(Insert("q") for _ in range(3))
    worker = Worker(client, "q", handler=work, concurrency=3)
    async with serving(worker):
        await until(lambda: worker.stats.done == 3)


@pytest.mark.asyncio
async def test_worker_serves_several_queues(client, other):
    worked: list[str] = []

    async def work(task: Task) -> None:
        worked.append(task.queue)

    await other.put_many(Insert(name) for name in "abc")
    worker = Worker(client, "a", "b", handler=work)
    async with serving(worker):
        await until(lambda: worker.stats.done == 2)
    assert sorted(worked) == ["a", "b"]


# --- connections that fail -----------------------------------------------------------------------


@pytest.mark.asyncio
@pytest.mark.slow
async def test_worker_reports_failed_claims_and_retries_forever(
    client, other, clock, queue, caplog
):
    for _ in range(100):
        queue.fail_next("claim", raftq.ConnectionLost("n1: refused"))
    worker = Worker(client, "q", handler=nothing)
    async with serving(worker):
        await clock.advance(1_000)
        assert worker.state == "retrying"
        assert "n1: refused" in caplog.text
        await other.put("q")
        await clock.advance(600_000)
        assert worker.state == "running"
        assert (worker.stats.failed_claims, worker.stats.done) == (100, 1)


@pytest.mark.asyncio
async def test_worker_gets_task_of_claim_whose_response_an_outage_has_lost(
    client, other, clock, queue
):
    await other.put("q")
    lose_claim_in_outage(queue, client)
    worker = Worker(client, "q", handler=nothing, lease="1h")
    async with serving(worker):
        await clock.advance(10_000)
        assert (worker.stats.failed_claims, worker.stats.done) == (2, 1)
        await other.put("q")
        await clock.advance(0)
        assert worker.stats.done == 2


@pytest.mark.parametrize(
    "error",
    [raftq.InvalidRequest("bad name"), raftq.PermissionDenied("no"), raftq.MisuseError("closed")],
)
@pytest.mark.asyncio
async def test_worker_exits_on_permanent_claim_error(client, queue, error):
    queue.fail_next("claim", error)
    worker = Worker(client, "q", handler=nothing)
    with pytest.raises(type(error)):
        await worker.serve()
    assert worker.state == "stopped"


# --- stopping ------------------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_stop_ends_claims_and_lets_handlers_finish(client, other, clock, caplog):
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
    assert (worker.state, worker.stats.done, worker.stats.claimed) == ("stopped", 1, 1)
    assert handler.cancelled == []


@pytest.mark.asyncio
async def test_drain_keeps_renewing_leases(client, other, clock):
    handler = Held()
    await other.put("q")
    worker = Worker(client, "q", handler=handler, drain=60.0, lease=6)
    async with serving(worker) as running:
        await until(lambda: handler.started)
        worker.stop()
        await clock.advance(30_000)
        handler.go_on.set()
        await running
    assert (worker.stats.done, worker.stats.lost) == (1, 0)


@pytest.mark.asyncio
@pytest.mark.parametrize("concurrency", [2, 4])  # without and with a claim that still waits
async def test_drain_timeout_releases_tasks_without_using_attempt(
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
    assert len(handler.cancelled) == worker.stats.released == 2
    again = await other.claim("q", limit=2)
    assert [(task.attempt, task.err, task.claims) for task in again] == [(0, "", 2)] * 2


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_drain_timeout_signals_stuck_thread_and_releases_task(
    client, other, clock, monkeypatch
):
    monkeypatch.setattr("raftq.testing.clock.THREADS_S", 0.0)  # it waits for this test
    monkeypatch.setattr(execution, "CANCEL_S", 0.0)
    contexts: list[Context] = []
    go_on = threading.Event()

    def work(_: Task, context: Context) -> None:
        contexts.append(context)
        go_on.wait(WAIT_TIMEOUT_S)

    await other.put("q")
    worker = Worker(client, "q", handler=work, drain=20.0)
    async with serving(worker) as running:
        await until(lambda: contexts)
        worker.stop()
        await clock.advance(20_000)
        await running
    assert contexts[0].lost.is_set()
    assert worker.stats.released == 1
    go_on.set()


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_stop_now_does_not_wait_for_thread_of_lost_task(client, other, clock, monkeypatch):
    monkeypatch.setattr("raftq.testing.clock.THREADS_S", 0.0)  # it waits for this test
    monkeypatch.setattr(execution, "CANCEL_S", 0.0)
    contexts: list[Context] = []
    go_on = threading.Event()

    def work(_: Task, context: Context) -> None:
        contexts.append(context)
        go_on.wait(WAIT_TIMEOUT_S)

    await other.put("q")
    worker = Worker(client, "q", handler=work, lease=6)
    async with serving(worker) as running:
        await until(lambda: contexts)
        await client.delete(contexts[0].task)
        await clock.advance(3_000)
        await until(lambda: worker.stats.lost)
        worker.stop_now()
        await running
    go_on.set()


@pytest.mark.asyncio
async def test_shutdown_abandons_handler_that_ignores_cancellation(client, other, clock):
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
async def test_stop_now_ends_drain_immediately(client, other):
    handler = Held()
    await other.put("q")
    worker = Worker(client, "q", handler=handler, drain=1_000_000.0)
    async with serving(worker) as running:
        await until(lambda: handler.started)
        worker.stop()
        worker.stop_now()
        await running
    assert worker.stats.released == 1


@pytest.mark.asyncio
@pytest.mark.slow
async def test_stop_when_done_has_no_timeout_until_stop(client, other, clock):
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
    assert worker.stats.released == 1


@pytest.mark.asyncio
async def test_worker_exits_at_task_limit(client, other):
    await other.put_many(Insert("q") for _ in range(10))
    worker = Worker(client, "q", handler=nothing, concurrency=3, max_tasks=4)
    async with serving(worker) as running:
        await running
    assert (worker.stats.claimed, worker.stats.done) == (4, 4)


@pytest.mark.asyncio
async def test_stop_before_serve_claims_nothing(client, other):
    await other.put("q")
    worker = Worker(client, "q", handler=nothing)
    worker.stop()
    await worker.serve()
    assert worker.stats.claimed == 0


@pytest.mark.asyncio
async def test_serve_cancellation_cancels_handlers_and_releases_tasks(client, other):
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


def test_run_accepts_sync_client_and_stop_from_any_thread():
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
        thread.join(WAIT_TIMEOUT_S)
        assert not thread.is_alive()
        worker.stop()  # once more harms nobody
        assert sorted(worked) == list(range(20))
        client.put("q")  # the caller's client is the caller's


def test_run_releases_task_and_returns_despite_uncancellable_handler(monkeypatch):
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
@pytest.mark.real_time
async def test_worker_continues_after_token_rotation(client, other, queue, clock):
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
async def test_worker_continues_after_token_rotation_during_first_claim(client, other, monkeypatch):
    claim, replaced = client.claim, asyncio.Event()

    async def refuse_once(*_queues, **_options):
        monkeypatch.setattr(client, "claim", claim)
        await replaced.wait()
        raise raftq.PermissionDenied("this token is not known any more", code="unauthenticated")

    monkeypatch.setattr(client, "claim", refuse_once)
    worked: list[Task] = []
    worker = Worker(client, "q", handler=worked.append)
    async with serving(worker):
        for _ in range(20):  # loop iterations, until a node has accepted the token
            await asyncio.sleep(0)
        replaced.set()
        await until(lambda: worker.state == "retrying")


def test_run_raises_fatal_worker_error():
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
def test_worker_rejects_invalid_options(client_url, queues, options, why):
    with pytest.raises(raftq.InvalidRequest, match=why):
        Worker(client_url, *queues, handler=nothing, **options)


def test_handle_rejects_a_queue_that_the_worker_does_not_serve(client_url):
    worker = Worker(client_url, "mails", "reports", handler=nothing)
    with pytest.raises(raftq.InvalidRequest, match=r"does not serve 'mail'.*mails, reports"):
        control_of(worker).handle("mail", nothing)


@pytest.fixture
def client_url() -> str:
    return "raftq://127.0.0.1:1"


@pytest.mark.asyncio
async def test_serve_requires_handler_and_runs_once(client):
    with pytest.raises(raftq.InvalidRequest, match="needs a handler"):
        await Worker(client, "q").serve()
    worker = Worker(client, "q", handler=nothing)
    worker.stop()
    await worker.serve()
    with pytest.raises(raftq.InvalidRequest, match="only once"):
        await worker.serve()


@pytest.mark.asyncio
async def test_run_inside_event_loop_points_to_serve(client):
    with pytest.raises(MisuseError, match=r"await worker\.serve\(\)"):
        Worker(client, "q", handler=nothing).run()


@pytest.mark.asyncio
@pytest.mark.slow
async def test_worker_creates_own_client_from_url(client_url, clock):
    worker = Worker(client_url, "q", handler=nothing, clock=clock)
    running = asyncio.create_task(worker.serve())
    await until(lambda: worker.state != "new")
    worker.stop()
    await running
    assert worker.state == "stopped"
