"""The job lifecycle on an in-memory node: enqueue, run, retry, retention and cancellation."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial, partialmethod
from pathlib import Path

import pytest
import pytest_asyncio
from tests.unit.jobs.memory_worker import working_on

import raftq
from raftq import App, AsyncClient, Job, JobFailed, JobNotFound, Reject, Snooze, current_job
from raftq.jobs.worker_setup import worker_of
from raftq.testing import ManualClock, MemoryQueue

pytestmark = pytest.mark.real_time


@dataclass
class Order:
    number: int
    items: list[str]


runs: list[object] = []
clock = ManualClock()
queue = MemoryQueue(clock=clock)
working = partial(working_on, queue, clock)
app = App("/shop", queue.client())


@app.job
def send_mail(to: str, subject: str = "Hello") -> None:
    runs.append((to, subject))


@app.job(keep="1h")
async def total(order: Order, when: datetime, folder: Path, *more: int, **named: int) -> Path:
    runs.append((order, when, more, named))
    return folder / f"{len(order.items)}.pdf"


@app.job
def add(first: int = 1, *more: int) -> None:
    runs.append((first, more))


@app.job(attempts=2)
def fail(how: str) -> None:
    runs.append(how)
    if how == "reject":
        raise Reject("no such address")
    if how == "later" and len(runs) == 1:
        raise Snooze("10m")
    if how == "crash":
        raise ValueError(how)


@app.job
def charge(order: int) -> None:
    current_job().then(ship, order)
    current_job().modify_on_success(raftq.Modification(inserts=[raftq.Insert("/audit", order)]))
    if order < 0:
        raise Reject("no such order")


@app.job
def ship(order: int) -> None:
    runs.append(f"shipped {order}")


@app.job(external=True, keep="1d")
def approval(order: int) -> bool:
    raise AssertionError("people do this")


@pytest.fixture(autouse=True)
def empty() -> Iterator[None]:
    runs.clear()
    yield
    with queue.client() as client:
        for found in client.queues():
            client.delete(*client.tasks(found.name, limit=1_000))


@pytest_asyncio.fixture
async def worker() -> AsyncIterator[None]:
    async with working(app):
        yield


@pytest.mark.asyncio
@pytest.mark.usefixtures("worker")
async def test_job_runs_with_arguments_and_is_deleted() -> None:
    job = await send_mail.aenqueue("ada@example.org", subject="Hi")
    await clock.advance(0)
    assert runs == [("ada@example.org", "Hi")]
    with pytest.raises(JobNotFound):
        await job.aresult()


@pytest.mark.asyncio
@pytest.mark.usefixtures("worker")
@pytest.mark.slow
async def test_job_arguments_and_result_follow_type_hints() -> None:
    when, order = datetime(2027, 1, 1, 9, tzinfo=UTC), Order(7, ["tea", "cups"])
    job = await total.aenqueue(order, when, Path("/tmp"), 1, 2, extra=3)
    await clock.advance(0)
    assert runs == [(order, when, (1, 2), {"extra": 3})]
    assert await job.aresult() == Path("/tmp/2.pdf")
    assert (await job.astatus()).state == "finished"
    await clock.advance(3_600_000)


@pytest.mark.asyncio
@pytest.mark.usefixtures("worker")
async def test_enqueue_accepts_subclasses_of_str_and_numbers() -> None:
    class Markup(str):
        """As templates of web frameworks have them."""

        __slots__ = ()

    await send_mail.aenqueue(Markup("ada@example.org"))
    await clock.advance(0)
    assert runs == [("ada@example.org", "Hello")]


@pytest.mark.asyncio
@pytest.mark.usefixtures("worker")
@pytest.mark.slow
async def test_raw_task_runs_as_job_and_fails_on_unknown_argument() -> None:
    async with queue.async_client() as client:
        await client.put("/shop/send_mail", {"to": "ada@example.org"})
        await client.put("/shop/add", {"more": [2, 3]})
        await client.put("/shop/fail", {"who": "me"})
        await clock.advance(3_660_000)  # a worker with other code might know it
        assert sorted(runs, key=str) == [("ada@example.org", "Hello"), (1, (2, 3))]
        (failed,) = await client.tasks("/shop/fail/err")
    assert "unknown argument who; expected one of: how" in failed.err


def test_enqueue_rejects_arguments_not_matching_signature() -> None:
    with pytest.raises(
        TypeError, match="missing a required argument: 'to'; expected one of: to, subject"
    ):
        send_mail.enqueue()  # type: ignore[call-arg]
    with pytest.raises(TypeError, match="to cannot be written as JSON"):
        send_mail.enqueue(object())  # type: ignore[arg-type]


@pytest.mark.asyncio
@pytest.mark.usefixtures("worker")
async def test_job_fails_after_attempts_or_reject_and_can_be_requeued() -> None:
    crashing = await fail.options(key="crash").aenqueue("crash")
    rejected = await fail.aenqueue("reject")
    await clock.advance(60_000)
    assert sorted(map(str, runs)) == ["crash", "crash", "reject"]
    status = await crashing.astatus()
    assert (status.state, status.attempt) == ("failed", 2)
    assert "ValueError: crash" in status.error
    assert (await rejected.astatus()).attempt == 1
    with pytest.raises(JobFailed, match="no such address"):
        await rejected.aresult()
    await rejected.arequeue()
    await clock.advance(0)
    assert runs[-1] == "reject"
    revived = await fail.options(key="crash").aenqueue("fine")
    await clock.advance(0)
    assert (revived.is_new, revived.id == crashing.id, runs[-1]) == (True, False, "fine")


@pytest.mark.asyncio
@pytest.mark.usefixtures("worker")
async def test_snooze_reschedules_job_without_using_attempt() -> None:
    job = await fail.aenqueue("later")
    await clock.advance(599_000)
    status = await job.astatus()
    assert (status.state, status.reason, status.attempt) == (
        "scheduled",
        "it is snoozed for another 1s",
        0,
    )
    await clock.advance(1_000)
    assert runs == ["later", "later"]


@pytest.mark.asyncio
@pytest.mark.usefixtures("worker")
async def test_follow_up_jobs_are_enqueued_only_on_success() -> None:
    await charge.aenqueue(7)
    await charge.aenqueue(-1)
    await clock.advance(0)
    assert runs == ["shipped 7"]
    async with queue.async_client() as client:
        assert [task.value for task in await client.tasks("/audit")] == [7]


def test_enqueue_deduplicates_by_key_while_job_exists() -> None:
    first = send_mail.options(key="welcome-7", delay="10m").enqueue("ada@example.org")
    second = send_mail.options(key="welcome-7").enqueue("bob@example.org")
    assert (first.is_new, second.is_new, second.id) == (True, False, first.id)
    assert send_mail.job("welcome-7").status().state == "scheduled"
    assert send_mail.job("welcome-7").cancel()
    assert not first.cancel()
    assert send_mail.options(key="welcome-7").enqueue("bob@example.org").is_new
    assert send_mail.queue in send_mail.job("welcome-7").status().reason  # nothing works on it
    with pytest.raises(ValueError, match="key= is empty"):
        send_mail.options(key="").enqueue("ada@example.org")
    long = send_mail.options(key="x" * 500, at=datetime(2030, 1, 1, tzinfo=UTC)).enqueue("ada")
    assert len(long.id) <= 64


@pytest.mark.asyncio
@pytest.mark.usefixtures("worker")
async def test_enqueue_reuses_key_of_cancelled_retained_job() -> None:
    keyed = add.options(key="7", keep="1h")
    assert await (await keyed.options(delay="10m").aenqueue(1)).acancel()
    again = await keyed.aenqueue(2)
    await clock.advance(0)
    assert (again.is_new, runs, (await again.astatus()).state) == (True, [(2, ())], "finished")


def test_job_lookup_by_id_rejects_job_of_other_function() -> None:
    job = send_mail.enqueue("ada@example.org")
    assert send_mail.job(id=job.id).status().state == "waiting"
    for function, id_ in ((total, job.id), (send_mail, "no id"), (send_mail, "long" * 99)):
        with pytest.raises(JobNotFound):
            function.job(id=id_).status()  # type: ignore[attr-defined]
    with pytest.raises(JobNotFound, match=r"send_mail\.job\(id=…\)"):
        send_mail.job(job.id).status()
    with pytest.raises(TypeError, match="either a key or an id"):
        send_mail.job("key", id=job.id)


@pytest.mark.asyncio
async def test_find_returns_job_of_any_function() -> None:
    job = await send_mail.aenqueue("ada@example.org")
    found = await app.afind(job.id)
    assert (found.function, found.id) == (send_mail, job.id)
    with app.inline():
        kept = add.options(keep="1h").enqueue(1)
        assert app.find(kept.id).function is add
        for id_ in (job.id, "no id", "long" * 99):
            with pytest.raises(JobNotFound, match="/shop has no job"):
                app.find(id_)


@pytest.mark.asyncio
async def test_cancel_stops_running_job() -> None:
    began, ended = asyncio.Event(), asyncio.Event()
    other = App("/other", queue.client())

    @other.job(keep="1h")
    async def wait() -> None:
        began.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    async with working(other):
        job = await wait.aenqueue()
        await began.wait()
        assert (await job.astatus()).state == "running"
        assert await job.acancel()
        await clock.advance(15_000)
        await ended.wait()
        assert (await job.astatus()).state == "cancelled"
        with pytest.raises(JobFailed, match="cancelled"):
            await job.aresult()


@pytest.mark.asyncio
async def test_retry_on_retries_only_listed_exceptions() -> None:
    other = App("/other", queue.client())
    asked: list[int] = []

    @other.job(retry_on=(ConnectionError, TimeoutError), backoff="10m", attempts=0)
    async def call(number: int) -> None:
        asked.append(number)
        raise (ConnectionResetError if len(asked) == 1 else LookupError)(number)

    async with working(other):
        job = await call.aenqueue(7)
        await clock.advance(60_000)
        assert ((await job.astatus()).state, asked) == ("retrying", [7])
        await clock.advance(600_000)
        status = await job.astatus()
    assert (status.state, status.attempt, asked) == ("failed", 2, [7, 7])
    assert "LookupError: 7" in status.error


@pytest.mark.asyncio
async def test_expires_skips_job_not_started_in_time() -> None:
    order, folder = Order(1, []), Path("/")
    late = await total.options(expires="10m", delay="1h").aenqueue(order, datetime.now(UTC), folder)
    mail = await send_mail.options(expires="10m").aenqueue("ada@example.org")
    await send_mail.options(expires="2h").aenqueue("bob@example.org")
    clock.jump(3_600_000 + 600_001)
    async with working(app):
        await clock.advance(0)
        assert runs == [("bob@example.org", "Hello")]
        assert (await late.astatus()).state == "cancelled"
        with pytest.raises(JobNotFound):
            await mail.astatus()
        await late.arequeue()
        await clock.advance(0)
        assert (await late.astatus()).state == "finished"


def test_finish_completes_external_job_with_result() -> None:
    job = approval.options(key="order-7").enqueue(7)
    with pytest.raises(TypeError, match="Expected `bool`, got `str`"):
        job.finish("yes")
    assert approval.job("order-7").finish(True)
    assert job.result() is True
    assert not job.finish(False)
    job.requeue()
    assert job.status().state == "waiting"


@pytest.mark.slow
def test_batch_is_atomic() -> None:
    send_mail.options(key="taken").enqueue("ada")
    with app.batch():
        jobs = [send_mail.enqueue(f"{number}@example.org") for number in range(1_500)]
        taken = send_mail.options(key="taken").enqueue("bob")
    with queue.client() as client:
        (found,) = client.queues()
        assert found.tasks == 1_501
    assert (jobs[0].is_new, taken.is_new) == (True, False)
    with pytest.raises(TypeError), app.batch():
        ship.enqueue(object())  # type: ignore[arg-type]
    with queue.client() as client:
        assert [found.name for found in client.queues()] == ["/shop/send_mail"]


def test_inline_runs_jobs_immediately() -> None:
    with app.inline():
        send_mail.enqueue("ada@example.org")
        job = total.enqueue(Order(1, []), datetime.now(UTC), Path("/"))
        charge.enqueue(5)
        assert job.result() == Path("/0.pdf")
        with pytest.raises(JobNotFound):
            send_mail.enqueue("x").result()
        with pytest.raises(ValueError, match="crash"):
            fail.enqueue("crash")
    assert "shipped 5" in runs
    assert ship(3) is None  # type: ignore[func-returns-value]


def test_middleware_wraps_each_run_and_resource_opens_once() -> None:
    other = App("/more", queue.client())
    seen: list[str] = []

    @other.middleware
    def timing(job: raftq.CurrentJob) -> Iterator[None]:
        seen.append(f"before {job.name}")
        yield
        seen.append("after")

    @other.resource
    def database() -> Iterator[list[str]]:
        seen.append("opened")
        yield seen

    @other.job
    def clean_up() -> None:
        database().append("cleaned")

    with other.inline():
        clean_up.enqueue()
        clean_up.enqueue()
    assert seen == [
        "before clean_up",
        "opened",
        "cleaned",
        "after",
        "before clean_up",
        "cleaned",
        "after",
    ]


def test_app_adopts_worker_client_unless_it_has_one() -> None:
    with queue.client() as client:
        silent, other = App("/silent"), App("/other", queue.client())
        for given in (silent, other):
            given.job(ship.function)
        silent.worker(other, client=client)
        assert (silent.client is client, other.client is client) == (True, False)


def test_app_rejects_url_as_prefix() -> None:
    with pytest.raises(ValueError, match=r'App\("/shop", "raftq://'):
        App("raftq://127.0.0.1:7979")


def test_worker_rejects_apps_sharing_a_queue() -> None:
    apps = [App("/silent"), App("/silent/")]
    for given in apps:
        given.job(ship.function)
    with pytest.raises(ValueError, match=f"two jobs /silent/ship, in {__name__} and {__name__}"):
        worker_of(apps)


def test_job_decorator_rejects_duplicate_name() -> None:
    with pytest.raises(ValueError, match="two jobs /shop/ship"):
        app.job(ship.function)
    with pytest.raises(raftq.MisuseError):
        current_job()
    assert repr(Job(ship, "x")) == "Job('/shop/ship', 'x')"


@pytest.mark.asyncio
async def test_requeue_runs_all_listed_failed_jobs_again() -> None:
    for how in ("reject", "reject"):
        await fail.aenqueue(how)
    kept = await total.aenqueue(Order(1, []), datetime.now(UTC), Path("/"))
    async with working(app):
        await clock.advance(0)
        assert [job.id async for job in app.ajobs("finished")] == [kept.id]
        async for job in app.ajobs("failed"):
            await job.arequeue()
        await clock.advance(0)
    assert runs.count("reject") == 4


def test_jobs_lists_by_state_across_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "raftq.client.async_client.AsyncClient.page", partialmethod(AsyncClient.page, limit=2)
    )
    first = send_mail.enqueue("ada")
    listed = {
        "waiting": [first, *[send_mail.enqueue("ada") for _ in range(4)]],
        "scheduled": [send_mail.options(delay="1h").enqueue("ada") for _ in range(3)],
        "blocked": [send_mail.options(after=[first]).enqueue("ada") for _ in range(3)],
        "cancelled": [approval.enqueue(number) for number in range(3)],
        "finished": [approval.enqueue(number) for number in range(2)],
        "failed": [],
        "running": [],
    }
    assert all(job.cancel() for job in listed["cancelled"])
    assert all(job.finish(True) for job in listed["finished"])
    for state, jobs in listed.items():
        assert [job.id for job in app.jobs(state)] == [job.id for job in jobs]
    assert len(list(app.jobs())) == 16
