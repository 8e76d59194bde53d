"""``app.batch()``, combined enqueue options, and concurrent enqueues from other tasks and threads."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from itertools import count
from typing import Any

import pytest

from raftq import (
    App,
    AsyncClient,
    Client,
    Job,
    JobNotFound,
    OutcomeUnknown,
    Overloaded,
    PartialEnqueueError,
    TooLarge,
    Unavailable,
)
from raftq.client.async_client import send_inserts
from raftq.errors import PROXY_LIMIT
from raftq.jobs.definition import app_state
from raftq.jobs.handles import ref_of
from raftq.testing import InMemoryApp

app = App("/batches")
runs: list[str] = []


@app.job(order="priority")
def note(text: str) -> None:
    runs.append(text)


@pytest.fixture
def jobs(monkeypatch: pytest.MonkeyPatch) -> Iterator[InMemoryApp]:
    monkeypatch.setattr("raftq.jobs.batch.MAX_JOBS", 10)  # of one request
    runs.clear()
    with InMemoryApp(app) as running:
        yield running


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_batch_does_not_capture_enqueue_from_task_outliving_it(jobs: InMemoryApp) -> None:
    is_over = asyncio.Event()

    async def later() -> None:
        await is_over.wait()
        await note.aenqueue("late")

    async with app.batch():
        task = asyncio.create_task(later())
        await note.aenqueue("in time")
    is_over.set()
    await task
    await jobs.aadvance()
    assert sorted(runs) == ["in time", "late"]


def test_status_inside_batch_says_job_is_not_yet_enqueued(jobs: InMemoryApp) -> None:
    with app.batch():
        job = note.enqueue("soon")
        with pytest.raises(JobNotFound, match="are enqueued at the end of its block"):
            job.status()
    assert job.status().state == "waiting"


def test_batch_reuse_sends_only_new_jobs(jobs: InMemoryApp) -> None:
    batch = app.batch()
    for text in ("one", "two"):
        with batch:
            note.enqueue(text)
        jobs.advance()
    assert runs == ["one", "two"]


def test_options_can_be_chained(jobs: InMemoryApp) -> None:
    later = note.options(delay="1h", priority=3)
    later.options(key="a").enqueue("in an hour")
    later.options(delay="2h").enqueue("in two hours")
    due = datetime.fromtimestamp(jobs.queue.clock.time_ms() / 1_000 + 7_200, UTC)
    later.options(at=due).options(key="b").enqueue("at a time")
    (in_an_hour,) = app.client.tasks(note.queue, key="a")
    assert in_an_hour.priority == 3
    jobs.advance("59m")
    assert runs == []
    jobs.advance("2m")
    assert runs == ["in an hour"]
    jobs.advance("1h")
    assert sorted(runs) == ["at a time", "in an hour", "in two hours"]


def test_batch_keeps_first_job_of_duplicate_key(jobs: InMemoryApp) -> None:
    keyed = note.options(key="a")
    with app.batch():
        made = [keyed.enqueue("first"), note.enqueue("other"), keyed.enqueue("second")]
    jobs.advance()
    assert ([job.is_new for job in made], sorted(runs)) == ([True, True, False], ["first", "other"])


@pytest.mark.parametrize("number", [0, 1])
def test_batch_accepts_dependent_jobs_of_other_apps(number: int) -> None:
    pictures, pages = apps = App("/pictures"), App("/pages")

    @pictures.job(keep="1h")
    def shrink(name: str) -> str:
        return f"small {name}"

    @pages.job(keep="1h")
    def publish(picture: Job[str]) -> str:
        return picture.result()

    with InMemoryApp(*apps) as running:
        with apps[number].batch():
            page = publish.enqueue(shrink.enqueue("cat"))
            running.advance()  # a worker that is faster than the batch
        running.advance()
        assert page.result() == "small cat"


def test_batch_skips_jobs_for_other_cluster(jobs: InMemoryApp) -> None:
    other = App("/other")
    send = other.job(note.function)
    with InMemoryApp(other) as elsewhere, app.batch(), other.batch():
        note.enqueue("here")
        send.enqueue("there")
        assert elsewhere.queue.client().queues() == jobs.queue.client().queues() == []
    (found,) = jobs.queue.client().queues()
    assert found.name == "/batches/note"


def test_batch_in_worker_accepts_jobs_of_unserved_apps() -> None:
    pictures, pages = App("/pictures"), App("/pages", timeout="1ms")
    app_state(pictures).adopt_client(Client())
    publish = pages.job(note.function)
    with suppress(LookupError), pictures.batch():
        assert ref_of(publish.enqueue("cat")).is_in_batch
        raise LookupError  # so that nothing is sent


# --- batches of several requests -------------------------------------------------------------------


def enqueue(count: int) -> None:
    with app.batch():
        for number in range(count):
            note.enqueue(str(number))


def test_batch_raises_partial_enqueue_and_can_enqueue_remaining(
    jobs: InMemoryApp,
) -> None:
    app.client.configure(note.queue, max_tasks=11)
    with pytest.raises(PartialEnqueueError, match=r"^10 of 12 jobs .* max_tasks is 11") as partly:
        enqueue(12)
    assert len(partly.value.remaining) == 2
    with pytest.raises(PartialEnqueueError, match=r"^10 of 12 jobs"):
        partly.value.enqueue_remaining()
    jobs.advance()
    partly.value.enqueue_remaining()
    jobs.advance()
    assert sorted(map(int, runs)) == list(range(12))


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_aenqueue_remaining_completes_partial_batch(jobs: InMemoryApp) -> None:
    app.client.configure(note.queue, max_tasks=10)

    async def aenqueue() -> None:
        async with app.batch():
            for _ in range(11):
                await note.aenqueue("")

    with pytest.raises(PartialEnqueueError) as partly:
        await aenqueue()
    app.client.configure(note.queue)
    await partly.value.aenqueue_remaining()
    (queue,) = app.client.queues(exact=note.queue)
    assert queue.tasks == 11


def test_batch_raises_original_error_if_nothing_was_enqueued(jobs: InMemoryApp) -> None:
    jobs.queue.fail_next("modify", Unavailable())
    with pytest.raises(Unavailable):
        enqueue(12)
    jobs.advance()
    assert runs == []


@pytest.mark.parametrize(
    ("lost", "says"),
    [(1, "^Some of 12 jobs may be enqueued"), (2, "^10 of 12 jobs are enqueued")],
)
def test_enqueue_remaining_does_not_duplicate_jobs_of_unknown_outcome(
    jobs: InMemoryApp, monkeypatch: pytest.MonkeyPatch, lost: int, says: str
) -> None:
    modify, calls = send_inserts, count(1)

    async def lose_answer(client: AsyncClient, inserts: Any, key: str) -> object:
        number, key = next(calls), key or client.new_key()
        modified = await modify(client, inserts, key)
        if number == lost:
            raise OutcomeUnknown(idempotency_key=key)
        return modified

    with monkeypatch.context() as patched:
        patched.setattr("raftq.jobs.batch.send_inserts", lose_answer)
        with pytest.raises(PartialEnqueueError, match=says) as partly:
            enqueue(12)
    jobs.advance()  # the jobs are gone, and only the key can tell that they were there
    partly.value.enqueue_remaining()
    jobs.advance()
    assert len(runs) == 12


def test_enqueue_remaining_after_unknown_outcome_keeps_raising_partial_enqueue(
    jobs: InMemoryApp,
) -> None:
    jobs.queue.fail_next("modify", OutcomeUnknown(idempotency_key="k"))
    with pytest.raises(PartialEnqueueError) as partly:
        enqueue(12)
    jobs.queue.fail_next("modify", Unavailable())
    with pytest.raises(PartialEnqueueError):
        partly.value.enqueue_remaining()


def test_enqueue_remaining_does_not_split_request_of_unknown_outcome_that_proxy_refuses(
    jobs: InMemoryApp,
) -> None:
    """The halves would have new keys, so their jobs could be enqueued twice."""
    jobs.queue.fail_next("modify", OutcomeUnknown(idempotency_key="k"))
    with pytest.raises(PartialEnqueueError) as partly:
        enqueue(12)
    refusal = TooLarge("413")
    refusal.limit_name = PROXY_LIMIT
    jobs.queue.fail_next("modify", refusal)
    with pytest.raises(PartialEnqueueError):
        partly.value.enqueue_remaining()


def test_batch_of_one_request_raises_outcome_unknown(jobs: InMemoryApp) -> None:
    jobs.queue.fail_next("modify", OutcomeUnknown(idempotency_key="k"))
    with pytest.raises(OutcomeUnknown):
        enqueue(10)


def test_batch_over_queue_capacity_raises_too_large(jobs: InMemoryApp) -> None:
    full = Overloaded(f"the limit max_tasks is 5 for the queue {note.queue}", code="store_full")
    full.limit, full.limit_name = 5, "max_tasks"
    jobs.queue.fail_next("modify", full)
    with pytest.raises(TooLarge, match=r"can have 5 tasks .* 6 jobs"):
        enqueue(6)


@pytest.mark.parametrize(("replace", "expected"), [(False, "036"), (True, "258")])
def test_batch_sends_repeated_keys_in_one_request(
    jobs: InMemoryApp, replace: bool, expected: str
) -> None:
    def enqueue_all() -> list[Job[None]]:
        with app.batch():
            return [
                note.options(key=f"k{n // 3}", replace=replace).enqueue(str(n)) for n in range(9)
            ]

    app.client.configure(note.queue, max_tasks=2)
    with pytest.raises(TooLarge):
        enqueue_all()
    assert app.client.tasks(note.queue) == []
    app.client.configure(note.queue, max_tasks=3)
    assert {job.id for job in enqueue_all()} == {job.id for job in app.jobs()}
    jobs.advance()
    assert sorted(runs) == list(expected)


def test_batch_gives_all_repeats_id_of_existing_job(jobs: InMemoryApp) -> None:
    existing = note.options(key="a").enqueue("old")
    with app.batch():
        repeats = [note.options(key="a").enqueue("new") for _ in range(2)]
    assert {(job.id, job.is_new) for job in repeats} == {(existing.id, False)}


def test_batch_stays_atomic_if_dependency_is_duplicate(jobs: InMemoryApp) -> None:
    existing = note.options(key="a").enqueue("old")
    app.client.configure(note.queue, max_tasks=2)

    def enqueue_all() -> None:
        with app.batch():
            note.enqueue("first")
            duplicate = note.options(key="a").enqueue("new")
            for text in ("second", "third"):
                note.options(after=[duplicate]).enqueue(text)

    with pytest.raises(TooLarge):
        enqueue_all()
    assert [job.id for job in app.jobs()] == [existing.id]


def test_batch_orders_replacement_between_its_dependencies_and_dependents(
    jobs: InMemoryApp,
) -> None:
    with app.batch():
        note.options(after=[note.options(key="a").enqueue("replaced")]).enqueue("3")
        note.options(key="a", replace=True, after=[note.enqueue("1")]).enqueue("2")
    jobs.advance()
    assert runs == ["1", "2", "3"]


def test_batch_refuses_replacement_that_waits_for_job_that_it_replaces(jobs: InMemoryApp) -> None:
    with app.batch():
        dependent = note.options(after=[note.options(key="a").enqueue("1")]).enqueue("2")
        with pytest.raises(ValueError, match="cannot wait for the job that it replaces"):
            note.options(key="a", replace=True, after=[dependent]).enqueue("3")
