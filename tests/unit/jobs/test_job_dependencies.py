"""Jobs that wait for other jobs: chains, fan-out and fan-in, and what happens if one of them does not finish."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from tests.support.waiting import until
from tests.unit.jobs.memory_worker import working_on

from raftq import App, Job, JobFailed, JobNotFound, Reject, Unavailable, current_job
from raftq.jobs.functions import prepare
from raftq.testing import InMemoryApp, ManualClock, MemoryQueue
from raftq.worker.worker import control_of

pytestmark = pytest.mark.real_time

clock = ManualClock()
queue = MemoryQueue(clock=clock)
working = partial(working_on, queue, clock)

app = App("/pictures", queue.client())
published: list[object] = []


@app.job(keep="1d")
def thumbnail(picture: Path) -> Path:
    if picture.suffix != ".png":
        raise Reject("no picture")
    return picture.with_suffix(".small.png")


@app.job(keep="1d")
async def publish(pictures: list[Job[Path]], title: str = "") -> int:
    published.append((title, [picture.result() for picture in pictures]))
    return len(pictures)


@app.job
def clean_up(last: Job[int] | None = None) -> None:
    published.append("cleaned" if last is None else last.result())


@app.job
def crawl() -> None:
    job = current_job()
    job.then(publish, [job.then(thumbnail, Path(f"{name}.png")) for name in "ab"])


@pytest.fixture(autouse=True)
def empty() -> Iterator[None]:
    published.clear()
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
async def test_job_receives_results_of_job_arguments() -> None:
    pictures = [await thumbnail.options(delay="1m").aenqueue(Path(f"{name}.png")) for name in "ab"]
    job = await publish.aenqueue(pictures, title="Holiday")
    cleaning = await clean_up.aenqueue(job)
    status = await job.astatus()
    assert status.state == "blocked"
    assert status.reason == f"it is waiting for {pictures[0].id} and 1 more"
    await clock.advance(60_000)
    await until(lambda: len(published) == 2)
    assert published == [("Holiday", [Path("a.small.png"), Path("b.small.png")]), 2]
    with queue.client() as client:
        await until(lambda: not client.tasks(clean_up.queue))
    with pytest.raises(JobNotFound):
        await cleaning.astatus()


@pytest.mark.asyncio
@pytest.mark.usefixtures("worker")
async def test_job_can_enqueue_chain_of_dependents() -> None:
    await crawl.aenqueue()
    await until(lambda: published)
    assert published == [("", [Path("a.small.png"), Path("b.small.png")])]


@pytest.mark.asyncio
@pytest.mark.usefixtures("worker")
async def test_dependent_waits_until_failed_dependency_is_replaced_and_never_gets_later_result() -> (
    None
):
    text = await thumbnail.options(key="cover").aenqueue(Path("cover.txt"))
    job = await publish.aenqueue([text])
    await clock.advance(0)
    assert (await job.astatus()).reason.endswith(f"{text.id} (dead-lettered)")
    await thumbnail.options(key="cover").aenqueue(Path("cover.png"))
    await clock.advance(0)
    with pytest.raises(JobFailed, match=f"its dependency {text.id} was replaced"):
        await job.aresult()


@pytest.mark.asyncio
@pytest.mark.usefixtures("worker")
async def test_dependent_fails_if_dependency_is_cancelled_or_gone() -> None:
    for end, reason in (("cancel", "was cancelled"), ("remove", "was deleted")):
        picture = await thumbnail.options(delay="1h").aenqueue(Path("a.png"))
        job = await publish.aenqueue([picture])
        if end == "cancel":
            await picture.acancel()
        else:
            async with queue.async_client() as client:
                await client.delete(await client.task(picture.id))
        await clock.advance(0)
        with pytest.raises(JobFailed, match=reason):
            await job.aresult()


@pytest.mark.asyncio
async def test_result_inside_job_reads_but_never_waits() -> None:
    waiting = App("/waiting", queue.client())

    @waiting.job(keep="1h")
    def total() -> int:
        return 7

    @waiting.job(keep="1h")
    def report(key: str) -> int:
        return total.options(key=key, delay="1m").enqueue().result()  # a new one is not over yet

    async with working(waiting):
        await total.options(key="old").aenqueue()
        await clock.advance(0)
        assert await (await report.aenqueue("old")).aresult() == 7
        with pytest.raises(JobFailed, match=r"report .*waiting/total.*pass .* as an argument"):
            await (await report.aenqueue("new")).aresult()
    with waiting.inline(), pytest.raises(Reject, match="report cannot wait"):
        report.enqueue("new")  # tests find it, too


@pytest.mark.asyncio
async def test_result_inside_job_rejects_job_it_enqueued() -> None:
    quick = App("/quick", queue.client())

    @quick.job(external=True, keep="1h")
    def part() -> int: ...

    @quick.job(keep="1h", attempts=1)
    def total() -> int:
        job = part.enqueue()
        job.finish(7)
        return job.result()

    async with working(quick):
        with pytest.raises(JobFailed, match=r"total cannot wait .*flow\.child"):
            await (await total.aenqueue()).aresult()


@pytest.mark.asyncio
async def test_after_orders_jobs_without_results() -> None:
    first = await clean_up.aenqueue()
    second = await clean_up.options(after=[first], delay="1m").aenqueue()
    assert (await second.astatus()).state == "blocked"
    async with working(app):
        await clock.advance(59_000)
        assert published == ["cleaned"]
        await clock.advance(1_000)
    assert published == ["cleaned", "cleaned"]


def test_enqueue_rejects_unkept_or_too_many_dependencies() -> None:
    with pytest.raises(JobNotFound, match="to keep finished jobs"):
        publish.enqueue([clean_up.enqueue()])  # type: ignore[list-item]
    with pytest.raises(TypeError, match="title"):
        publish.enqueue([], title=thumbnail.enqueue(Path("a.png")))  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="at= cannot be combined with delay= or after="):
        clean_up.options(at=datetime(2030, 1, 1, tzinfo=UTC), after=[thumbnail.job("x")])
    with app.batch(), pytest.raises(ValueError, match=r"999 others at most, not for 1,000"):
        publish.enqueue([thumbnail.job(str(number)) for number in range(1_000)])


def test_prepare_deduplicates_dependencies() -> None:
    pictures = [thumbnail.job(str(number)) for number in range(999)]
    _, insert = prepare(publish.options(after=pictures), (pictures,), {})
    assert len(insert.after) == 999


def test_enqueue_rejects_job_argument_without_type_hint() -> None:
    @App("/untyped").job
    def show(picture):  # type: ignore[no-untyped-def] # that is the mistake
        return picture.result()

    with pytest.raises(TypeError, match=r"type hints do not mention a job: write raftq.Job\[…\]"):
        show.enqueue(thumbnail.job("a"))


def test_dependencies_work_inline_and_in_batches() -> None:
    with app.inline():
        assert publish.enqueue([thumbnail.enqueue(Path("a.png"))]).result() == 1
        crawl.enqueue()
    assert len(published) == 2
    with app.batch():
        job = publish.enqueue([thumbnail.enqueue(Path(f"{number}.png")) for number in range(600)])
    assert job.status().state == "blocked"


@pytest.mark.asyncio
async def test_enqueue_over_failed_job_applies_new_delay_and_dependencies() -> None:
    async with working(app):
        for options in ({"delay": "1h"}, {"at": datetime.now(UTC) + timedelta(days=9999)}):
            failed = await thumbnail.options(key="k").aenqueue(Path("a.txt"))
            await clock.advance(0)
            assert (await failed.astatus()).state == "failed"
            again = await thumbnail.options(key="k", **options).aenqueue(Path("a.png"))
            assert (await again.astatus()).state == "scheduled"
            await again.acancel()
            async with queue.async_client() as client:
                await client.delete(await client.task(again.id))
        failed = await thumbnail.options(key="k").aenqueue(Path("a.txt"))
        await clock.advance(0)
        slow = await clean_up.options(delay="1h").aenqueue()
        again = await thumbnail.options(key="k", after=[slow]).aenqueue(Path("a.png"))
        assert (await again.astatus()).state == "blocked"


@pytest.mark.asyncio
async def test_expires_spares_requeued_and_unblocked_jobs() -> None:
    late = thumbnail.options(expires="1s")
    async with working(app):
        failed = await late.aenqueue(Path("a.txt"))
        await clock.advance(0)
        async with queue.async_client() as client:
            slow = await clean_up.options(delay="1m").aenqueue()
            blocked = await late.options(after=[slow], expires="1s").aenqueue(Path("b.png"))
            await clock.advance(60_000)
            assert await blocked.aresult() == Path("b.small.png")
            assert await client.requeue(thumbnail.dead_letter_queue) == 1
        await clock.advance(0)
        assert (await failed.astatus()).state == "failed"  # again, and not cancelled


@pytest.mark.asyncio
async def test_job_not_found_mentions_keep_only_if_function_lacks_it() -> None:
    for function, hint in ((thumbnail, "waiting, running or kept$"), (clean_up, "keep=")):
        with pytest.raises(JobNotFound, match=hint):
            await function.job("unknown").astatus()


@pytest.mark.asyncio
async def test_result_error_explains_why_no_result_came() -> None:
    job = await thumbnail.options(delay="1h").aenqueue(Path("a.png"))
    with pytest.raises(TimeoutError, match="has not finished yet"):
        await job.aresult(timeout="1ms")
    with pytest.raises(JobNotFound, match="to keep finished jobs"):
        await (await clean_up.options(delay="1h").aenqueue()).aresult()


@pytest.mark.asyncio
async def test_worker_retries_writing_limits_and_schedules_after_outage() -> None:
    async with queue.async_client() as client:
        written: list[int] = []
        worker = app.worker(client=client)
        claim, failures = client.claim, [Unavailable("no leader")]

        async def write(_client: object) -> None:
            written.append(len(failures))

        async def claim_or_fail(*queues: str, **options: Any) -> Any:
            if failures:
                raise failures.pop()
            return await claim(*queues, **options)

        control_of(worker).on_start = write
        client.claim = claim_or_fail  # type: ignore[method-assign] # the first one fails
        running = asyncio.create_task(worker.serve())
        await clock.advance(10_000)
        worker.stop_now()
        await running
        assert written == [1, 0]


def test_after_waits_for_each_earlier_and_later_replacement() -> None:
    wiki, runs = App("/wiki"), []

    @wiki.job(keep="1d")
    async def work(name: str) -> None:
        runs.append(name)

    with InMemoryApp(wiki) as jobs:
        save = work.options(key="page", replace=True, delay="6s")
        with wiki.batch():
            announce = work.options(after=[save.enqueue("v1")])
            announce.enqueue("batched")
        save.enqueue("v2")
        save.enqueue("v3")
        announce.enqueue("late")
        jobs.advance("6s")
    assert runs == ["v3", "batched", "late"]


def test_job_that_takes_a_result_does_not_run_before_an_earlier_replacement() -> None:
    wiki, runs = App("/wiki"), []

    @wiki.job(keep="1d")
    async def work(name: str, source: Job[None] | None = None) -> None:
        runs.append(name)

    with InMemoryApp(wiki) as jobs:
        save = work.options(key="page", replace=True, delay="6s")
        first = save.enqueue("v1")
        save.enqueue("v2")
        work.options(after=[first]).enqueue("late", work.enqueue("other"))
        taker = work.enqueue("takes v1", first)
        jobs.advance("6s")
        with pytest.raises(JobFailed, match="is gone"):
            taker.result()
    assert runs == ["other", "v2", "late"]
