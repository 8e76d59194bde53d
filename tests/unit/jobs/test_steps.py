"""Durable workflows: each step is checkpointed, and a job resumes after the last one."""

import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from raftq import (
    App,
    JobFailed,
    OutcomeUnknown,
    Reject,
    Snooze,
    StepFailed,
    Unavailable,
    current_job,
)
from raftq.jobs.workflows import steps
from raftq.testing import InMemoryApp

BERLIN = ZoneInfo("Europe/Berlin")
app = App("/shop")
done: list[object] = []
broken: list[Exception] = []
"""What the next calls of ``charge`` raise."""


@pytest.fixture
def jobs() -> Iterator[InMemoryApp]:
    done.clear()
    broken.clear()
    with InMemoryApp(app) as jobs:
        yield jobs


def charge(number: int) -> str:
    done.append("charge")
    if broken:
        raise broken.pop(0)
    return f"receipt {number}"


def refund(receipt: str) -> None:
    done.append(f"refund {receipt}")


@app.job(keep="30d", attempts=3)
def order(number: int) -> str:
    job = current_job()
    receipt = job.step(charge, number)
    job.sleep("3d")
    job.step(refund, receipt)
    return "refunded"


@app.job(keep="30d", attempts=3)
async def async_order(number: int) -> str:
    job = current_job()
    receipt = await job.astep(charge, number)
    await job.asleep("3d")
    await job.astep(refund, receipt)
    return "refunded"


@pytest.mark.parametrize("function", [order, async_order])
def test_sleep_resumes_job_without_repeating_steps(jobs, function):
    job = function.enqueue(7)
    jobs.advance("2d")
    assert (job.status().state, job.status().reason) == ("scheduled", "it is due in 1d0h")
    assert done == ["charge"]
    jobs.advance("1d")
    assert job.result() == "refunded"
    assert done == ["charge", "refund receipt 7"]


@pytest.mark.parametrize("function", [order, async_order])
def test_step_failure_retries_only_that_step(jobs, function):
    broken[:] = [ConnectionError("bank"), ConnectionError("bank")]
    job = function.enqueue(7)
    jobs.advance("0s")
    assert "ConnectionError: bank" in job.status().error
    jobs.advance("1m")
    assert (job.status().attempt, job.status().error) == (0, "")
    jobs.advance("4d")
    assert job.result() == "refunded"
    assert done == ["charge"] * 3 + ["refund receipt 7"]


@app.job(keep="30d", attempts=2)
def careful(number: int) -> str:
    job = current_job()
    try:
        job.step(charge, number)
    except Exception as error:  # noqa: BLE001 - as users write it
        job.step(refund, type(error).__name__)
    job.sleep("1h")
    return "over"


def test_step_raises_step_failed_only_after_last_attempt(jobs):
    broken[:] = [ConnectionError("bank")] * 2
    job = careful.enqueue(7)
    jobs.advance("1d")
    assert job.result() == "over"
    assert done == ["charge", "charge", "refund StepFailed"]


def test_requeue_retries_permanently_failed_step(jobs):
    broken[:] = [ConnectionError("bank")] * 3
    job = order.enqueue(7)
    jobs.advance("1h")
    with pytest.raises(JobFailed, match=r"charge\(7\) has failed: ConnectionError: bank"):
        job.result()
    app.client.requeue(id=job.id)  # as the dashboard and other languages do it
    jobs.advance("4d")
    assert job.result() == "refunded"
    assert done == ["charge"] * 4 + ["refund receipt 7"]


@app.job(keep="30d", attempts=3)
def undone_order(number: int) -> str:
    job = current_job()
    try:
        return job.step(charge, number)
    except StepFailed:
        job.step(refund, "nothing")
        raise


def test_requeue_discards_compensation_steps(jobs):
    broken[:] = [ConnectionError("bank")] * 3
    job = undone_order.enqueue(7)
    jobs.advance("1h")
    assert job.status().state == "failed"
    job.requeue()
    jobs.advance("1h")
    assert job.result() == "receipt 7"


@app.job(retry_on=OSError, attempts=2)
def pay(number: int) -> str:
    return charge(number)


@app.job(keep="1d")
def with_a_job_as_step() -> str:
    try:
        return current_job().step(pay, 7)
    except StepFailed as error:
        return str(error).partition("\n")[0]


def test_step_applies_options_of_job_function(jobs):
    broken[:] = [ConnectionError("bank")]
    retried = with_a_job_as_step.enqueue()
    jobs.advance("1m")
    assert retried.result() == "receipt 7"
    broken[:] = [ValueError("odd")]
    failed = with_a_job_as_step.enqueue()
    jobs.advance("1m")
    assert failed.result() == "pay(7) has failed: ValueError: odd"


def test_step_can_snooze(jobs):
    broken[:] = [Snooze("1h")]
    job = order.enqueue(7)
    jobs.advance("30m")
    assert (done, job.status().attempt) == (["charge"], 0)
    jobs.advance("4d")
    assert job.result() == "refunded"


def test_sleep_ends_early_when_task_is_made_ready(jobs):
    job = order.enqueue(7)
    jobs.advance("1h")
    app.client.modify(changes=[app.client.task(job.id).change(delay=0)])  # as the dashboard does
    jobs.advance()
    assert job.result() == "refunded"


@dataclass
class Parcel:
    weight_g: int
    sent: datetime


def pack(weight_g: int) -> Parcel:
    return Parcel(weight_g, datetime(2030, 7, 1, 12, tzinfo=BERLIN))


class Scale:
    def weigh(self, weight_g: int) -> list[int]:
        return [weight_g]


@app.job(keep="1d")
def weigh(runs: int) -> list[str]:
    job = current_job()
    given: list[Any] = [
        job.step(pack, 5),
        job.step(Scale().weigh, 6),
        job.step(partial(pack, 7)),
        job.step(divmod, 7, 2),
        job.step(max, [1, 8], default=object()),
    ]
    done.append(given)
    for _ in range(runs - 1):
        job.sleep("1m")
    return [type(value).__name__ for value in given]


def test_step_result_is_identical_in_every_run(jobs):
    job = weigh.enqueue(runs=2)
    jobs.advance("5m")
    assert job.result() == ["Parcel", "list", "Parcel", "list", "int"]
    assert done[0] == done[1]
    parcel: Any = done[1][0]  # type: ignore[index]
    assert parcel.sent.tzinfo is BERLIN


@app.job(keep="1d")
def catches_everything() -> str:
    job = current_job()
    try:
        job.sleep("1h")
    except BaseException:  # noqa: BLE001
        done.append("caught")
        try:
            job.step(charge, 1)
        except BaseException:  # noqa: BLE001
            done.append("again")
    return "over"


def test_sleep_is_not_skipped_by_catching_base_exception(jobs):
    job = catches_everything.enqueue()
    jobs.advance("30m")
    assert job.status().state == "scheduled"
    jobs.advance("30m")
    assert job.result() == "over"
    assert done == ["caught", "again"]


ended: list[object] = []


@app.middleware
def tell(job):
    try:
        yield
        ended.append(job.name)
    except Exception as error:
        ended.append(type(error))
        raise


def test_middleware_sees_sleep_as_snooze(jobs):
    ended.clear()
    order.enqueue(7)
    jobs.advance("4d")
    assert ended == [Snooze, "order"]


@app.job(keep="1d", attempts=3)
def counts() -> object:
    job = current_job()
    job.progress = "begun"
    job.step(charge, 1)
    job.progress = "charged"
    job.step(charge, 2)
    job.sleep("1h")
    return job.progress


def test_progress_and_steps_do_not_overwrite_each_other(jobs):
    job = counts.enqueue()
    jobs.advance("1m")
    assert job.status().progress == "charged"
    jobs.advance("1h")
    assert (job.result(), done) == ("charged", ["charge", "charge"])


@pytest.mark.slow
def test_step_hides_unknown_write_outcome_from_function(jobs):
    job = careful.enqueue(7)
    for _ in range(3):
        jobs.queue.fail_next("modify", OutcomeUnknown(idempotency_key="k"))
    jobs.advance("1d")
    assert (job.result(), done) == ("over", ["charge"])


@pytest.mark.parametrize("verb", ["time", "tasks", "modify"])
@pytest.mark.slow
def test_wait_for_hides_outage_from_function(jobs, verb):
    @app.job(name=f"careful_{verb}", keep="1d")
    def careful_twin() -> str:
        try:
            return str(current_job().wait_for("approval"))
        except Exception:  # noqa: BLE001 - as users write it
            return "refunded"

    job = careful_twin.enqueue()
    for _ in range(3):
        jobs.queue.fail_next(verb, Unavailable("no leader"))
    jobs.advance("1h")
    job.send("approval", 7)
    jobs.advance("1m")
    assert job.result() == "7"


def large(kib: int) -> str:
    done.append(kib)
    return "x" * kib * 1024


def fill(items: list[int]) -> None:
    items.append(1)


async def asked(name: str) -> str:
    return name


def nested() -> None:
    current_job().step(charge, 1)


@app.job
def wrong(how: str) -> None:
    job = current_job()
    match how:
        case "large":
            job.step(large, 200)
            job.step(large, 100)
        case "no JSON":
            job.step(object)
        case "changes":
            job.step(fill, [])
        case "nested":
            job.step(nested)
        case "async":
            job.step(asked, "ada")
        case "no job":
            job.map(charge, [1])  # type: ignore[arg-type]
        case "many":
            for number in range(4):
                job.step(abs, number)


@app.job
async def wrong_twin() -> None:
    current_job().step(charge, 1)


@pytest.mark.parametrize(
    ("how", "why"),
    [
        ("large", "large(100) has run, but the results of all steps are larger than 256 KiB"),
        ("no JSON", "object() has run, but the result cannot be written as JSON"),
        ("changes", "fill([]) has changed its arguments"),
        ("nested", "charge(1) is called in another step"),
        ("many", "a job can have 3 steps"),
        ("async", 'asked("ada") is an async def: make wrong one, too'),
        ("no job", "map runs jobs: write @app.job above charge"),
    ],
)
def test_unstorable_step_dead_letters_job(jobs, monkeypatch, how, why):
    monkeypatch.setattr(steps, "MAX_STEPS", 3)
    job = wrong.enqueue(how)
    jobs.advance("1m")
    assert job.status().state == "failed"
    assert why in job.status().error


def test_step_in_async_job_points_to_astep(jobs):
    job = wrong_twin.enqueue()
    jobs.advance()
    assert "write await job.astep(…)" in job.status().error


def test_step_result_exceeding_value_limit_fails_job(jobs):
    @app.job(name=f"with_much_{time.monotonic_ns()}")
    def with_much(_text: str) -> None:
        current_job().step(large, 200)

    job = with_much.enqueue("x" * 900 * 1024)
    jobs.advance("1m")
    assert "has run, but its result cannot be stored" in job.status().error
    assert done == [200]


def test_unique_id_is_stable_across_runs_and_new_per_job(jobs):
    @app.job(name=f"keyed_{time.monotonic_ns()}", keep="1d")
    def keyed() -> str:
        job = current_job()
        done.append((job.unique_id, job.created))
        job.sleep("1h")
        return job.unique_id

    first = keyed.options(key="ada").enqueue()
    jobs.advance("2h")
    assert done[0] == done[1]
    second = keyed.options(key="ada", rerun=True).enqueue()
    jobs.advance("2h")
    assert second.id != first.id
    assert len(done) == 4
    assert done[2] == done[3] != done[0]


def test_inline_job_runs_steps_immediately():
    done.clear()
    with app.inline():
        job = order.enqueue(7)
        assert job.result() == "refunded"
        assert done == ["charge", "refund receipt 7"]
        job.requeue()  # a finished job starts over
        assert done.count("charge") == 2


def test_inline_retries_a_step_until_its_attempts_are_used_up():
    done.clear()
    broken[:] = [ConnectionError("bank")] * 2
    with app.inline():
        assert careful.enqueue(7).result() == "over"
        broken[:] = [Reject("bank")]
        with pytest.raises(Reject, match="bank"):
            order.enqueue(8)
        (job,) = app.jobs("failed")
        job.requeue()
        assert job.result() == "refunded"
    assert done == ["charge", "charge", "refund StepFailed", "charge", "charge", "refund receipt 8"]


@pytest.mark.asyncio
async def test_inline_job_runs_steps_in_event_loop():
    done.clear()
    with app.inline():
        job = await async_order.aenqueue(7)
        assert await job.aresult() == "refunded"
    assert done == ["charge", "refund receipt 7"]


@app.job
def wrap(item: int) -> dict[str, Any]:
    return {"items": [item]}


@app.job(keep="1d")
def changes_what_it_gets() -> list[list[int]]:
    job = current_job()
    lists = [job.step(wrap, 1)["items"], job.map(wrap, [2])[0]["items"], job.wait_for("more")]
    for each in lists:
        each.append(0)
    job.sleep("1m")
    return lists


def test_step_result_is_unaffected_by_mutation_in_earlier_run(jobs):
    job = changes_what_it_gets.enqueue()
    job.send("more", [3])
    jobs.advance("5m")
    assert job.result() == [[1, 0], [2, 0], [3, 0]]
