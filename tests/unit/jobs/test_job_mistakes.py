"""Misused job functions: the error names the mistake, and no work is lost or duplicated."""

import asyncio
import copy
import functools
import inspect
import pickle
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import pytest

import raftq
from raftq import App, JobFailed
from raftq.jobs.definition import spec_of
from raftq.jobs.functions import prepare
from raftq.testing import InMemoryApp

runs: list[object] = []


@pytest.fixture
def jobs() -> Iterator[InMemoryApp]:
    runs.clear()
    with InMemoryApp(app) as running:
        yield running


app = App("/odd")


@app.job
def yields() -> Iterator[int]:
    runs.append("ran")
    yield 1


@app.job(keep="1h")
def returns_an_object() -> object:
    runs.append("ran")
    return object()


@app.job(retry_on=ConnectionError)
def takes_more(first: int, second: int) -> None:
    runs.append(first + second)


@app.job
async def orders_from_a_group(order: str) -> None:
    async def give() -> None:
        raise raftq.Reject("no such address") if order == "Reject" else raftq.Snooze("1h")

    async with asyncio.TaskGroup() as group:
        group.create_task(give())


def test_job_fails_if_function_returns_unstarted_generator(jobs: InMemoryApp) -> None:
    job = yields.options(key="job").enqueue()
    jobs.advance()
    assert "returned a generator, and nothing runs that" in job.status().error


def test_job_with_unserializable_result_is_not_retried(jobs: InMemoryApp) -> None:
    job = returns_an_object.enqueue()
    jobs.advance("1d")
    assert runs == ["ran"]
    with pytest.raises(JobFailed, match="the function has run, but the result cannot be written"):
        job.result()


def test_job_with_incompatible_arguments_uses_no_attempt(jobs: InMemoryApp) -> None:
    app.client.put(takes_more.queue, {"first": 1}, id="old")
    jobs.advance()
    (task,) = app.client.tasks(takes_more.queue)
    assert (task.attempt, task.err.partition(";")[0]) == (0, "the argument second is missing")


def test_inline_job_reraises_function_error() -> None:
    @App("/inline").job
    def reject() -> None:
        raise raftq.Reject("no such address")

    with reject.app.inline(), pytest.raises(raftq.Reject, match="no such address"):
        reject.enqueue()


def test_job_function_can_be_pickled_and_copied() -> None:
    assert pickle.loads(pickle.dumps(yields)) is yields
    assert copy.deepcopy(yields) is yields
    job = pickle.loads(pickle.dumps(yields.job("key")))
    assert (job.function, job.key) == (yields, "key")


def test_middleware_and_resource_must_be_generators() -> None:
    async def opened(_job: raftq.CurrentJob) -> None: ...

    with pytest.raises(TypeError, match="a middleware is a def or async def with one yield"):
        app.middleware(opened)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="a resource is a def or async def with one yield"):
        app.resource(list)


def test_middleware_cannot_swallow_job_failure() -> None:
    quiet = App("/quiet")

    @quiet.middleware
    def alert(_job: raftq.CurrentJob) -> Iterator[None]:
        with suppress(ConnectionError):
            yield

    @quiet.job
    def call() -> None:
        raise ConnectionError("no route")

    with quiet.inline(), pytest.raises(ConnectionError, match="no route"):
        call.enqueue()


def test_job_can_be_redefined_in_repl(monkeypatch: pytest.MonkeyPatch) -> None:
    prompted = App("/prompt")
    prompted.job(print)
    with pytest.raises(ValueError, match="there are two jobs /prompt/print"):
        prompted.job(print)
    monkeypatch.setattr("sys.ps1", ">>> ", raising=False)
    redefined = prompted.job(print)
    assert prompted.functions["/prompt/print"] is redefined


@pytest.mark.parametrize("order", [raftq.Reject("no such address"), raftq.Snooze("1h")])
def test_job_honors_reject_and_snooze_from_task_group(jobs: InMemoryApp, order: Exception) -> None:
    job = orders_from_a_group.options(key="job").enqueue(type(order).__name__)
    jobs.advance()
    status = job.status()
    expected = (
        ("failed", "no such address") if isinstance(order, raftq.Reject) else ("scheduled", "")
    )
    assert (status.state, status.error) == expected


@pytest.mark.parametrize("kind", ["job", "step"])
@pytest.mark.parametrize(
    ("errors", "minutes"),
    [
        ([raftq.Snooze("1m"), raftq.Snooze("1h")], [60]),
        ([ConnectionError(), TimeoutError()], [0]),
        ([ConnectionError(), ExceptionGroup("", [raftq.Snooze("1h"), OSError()])], [0]),
        ([ConnectionError(), KeyError()], []),
        ([ConnectionError(), raftq.Reject()], []),
    ],
)
def test_exception_group_is_retried_if_all_of_its_errors_are(
    kind: str, errors: list[Exception], minutes: list[int]
) -> None:
    fanning, times_ms = App("/fanning"), list[int]()
    options: dict[str, Any] = {"retry_on": OSError, "backoff": "1s"}

    def call() -> None:
        times_ms.append(running.queue.clock.time_ms())
        if len(times_ms) == 1:
            raise ExceptionGroup("calls", errors)

    def flow_of_calls(flow: raftq.Flow) -> None:
        flow.step(call)

    function: Any = (
        fanning.job(**options)(call)
        if kind == "job"
        else fanning.workflow(**options)(flow_of_calls)
    )
    with InMemoryApp(fanning) as running:
        function.enqueue()
        running.advance("2h")
    assert [(ms - times_ms[0]) // 60_000 for ms in times_ms[1:]] == minutes


def test_inline_async_job_can_snooze() -> None:
    other = App("/inline")

    @other.job
    async def wait() -> None:
        raise raftq.Snooze("1h")

    with other.inline(), app.inline():  # neither raises anything
        wait.enqueue()
        asyncio.run(wait.aenqueue())  # type: ignore[arg-type]
        orders_from_a_group.enqueue("Snooze")


def test_jobs_rejects_unknown_state() -> None:
    with pytest.raises(
        ValueError, match="unknown job state done; expected one of: waiting, scheduled"
    ):
        list(app.jobs("done"))  # type: ignore[arg-type]


def test_job_decorator_rejects_class() -> None:
    with pytest.raises(TypeError, match="Mail is a class"):
        app.job(type("Mail", (), {}))


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"retry_on": "ConnectionError"}, "retry_on= is an exception class, or several in a tuple"),
        ({"attempts": "5"}, "attempts= must be an integer, 0 for no limit, not '5'"),
        ({"keep": True}, "True is not a duration"),
        ({"timeout": datetime(2030, 1, 1, tzinfo=UTC)}, r"datetime\(.* is not a duration"),
        ({"rate": 10}, "a rate is a number of up to 12 digits, and /s"),
        ({"schedule": {"minute": 0}}, "{'minute': 0} is not a valid schedule"),
    ],
)
def test_job_decorator_rejects_invalid_retry_options_early(
    options: dict[str, Any], error: str
) -> None:
    with pytest.raises((TypeError, ValueError), match=error):
        App("/options").job(**options)(print)


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"at": "2030-01-01"}, "at= is a datetime, not '2030-01-01'"),
        ({"after": ["5f1e"]}, "after= is a list of jobs"),
        ({"after": yields.job("key")}, "after= is a list of jobs"),
    ],
)
def test_options_rejects_wrong_types(options: dict[str, Any], error: str) -> None:
    with pytest.raises(TypeError, match=error):
        yields.options(**options)


def test_options_after_accepts_generator() -> None:
    options: dict[str, Any] = {"after": (yields.job(id=id_) for id_ in "ab")}
    _, insert = prepare(yields.options(**options), (), {})
    assert insert.after == ["a", "b"]


def test_job_decorator_accepts_exception_list_and_none_or_0_as_off() -> None:
    options: dict[str, Any] = {"retry_on": [OSError, KeyError], "schedule": None, "timeout": 0}
    config = spec_of(App("/options").job(**options)(print)).config
    assert (config.retry_on, config.schedule, config.timeout_s) == ((OSError, KeyError), None, None)


def test_job_decorator_rejects_method() -> None:
    class Mail:
        @App("/methods").job
        def send(self, to: str) -> None:
            """Need an object."""

    with pytest.raises(TypeError, match="a method cannot be a job"):
        Mail.send.enqueue("ada@example.org")  # type: ignore[call-arg, arg-type]


def test_job_decorator_requires_name_for_nameless_callable() -> None:
    with pytest.raises(ValueError, match=r"has no name: give it one with @app.job\(name=…\)"):
        app.job(functools.partial(print, "hello"))


def test_async_job_call_is_detected_as_coroutine_function() -> None:
    assert inspect.iscoroutinefunction(orders_from_a_group.__call__)


def test_job_fails_if_result_violates_type_hint(jobs: InMemoryApp) -> None:
    forgetful = App("/forgetful")

    @forgetful.job(keep="1h")
    def count() -> int:
        runs.append("ran")  # and nothing is returned

    with InMemoryApp(forgetful) as running:
        job = count.enqueue()
        running.advance("1d")
        with pytest.raises(JobFailed, match="does not match its type hint: result: Expected `int`"):
            job.result()
    assert runs == ["ran"]


def test_middleware_sees_unstorable_result_as_final_failure() -> None:
    strict, told = App("/strict"), list[bool]()

    @strict.middleware
    def ask(job: raftq.CurrentJob) -> Iterator[None]:
        try:
            yield
        except Exception as raised:
            told.append(job.is_final(raised))
            raise

    @strict.job(keep="1h")
    def count() -> int:
        return "one"  # type: ignore[return-value]

    with InMemoryApp(strict) as running:
        count.enqueue()
        running.advance()
    assert told == [True]


@pytest.mark.parametrize(
    "error",
    [
        ConnectionError("no route"),
        ValueError("odd"),
        raftq.RetryError("busy"),
        raftq.Reject("no such address"),
        raftq.Snooze("1h"),
        ExceptionGroup("tasks", [raftq.Reject("no such address")]),
    ],
)
def test_middleware_can_ask_whether_failure_is_final(error: Exception) -> None:
    strict, told = App("/strict"), list[bool]()

    @strict.middleware
    def ask(job: raftq.CurrentJob) -> Iterator[None]:
        try:
            yield
        except Exception as raised:
            told.append(job.is_final(raised))
            raise

    @strict.job(attempts=2, retry_on=ConnectionError, backoff="1s")
    def fail() -> None:
        raise error

    with InMemoryApp(strict) as running:
        job = fail.enqueue()
        running.advance()
        assert told == [job.status().state == "failed"]
        running.advance("10s")
        assert told[-1] == (job.status().state == "failed")


@app.job
def forgotten() -> None: ...


def test_job_not_found_distinguishes_ended_from_never_enqueued(jobs):
    job = forgotten.enqueue()
    jobs.advance()
    jobs.advance("3s")
    for look in (job.status, lambda: app.find(job.id)):
        with pytest.raises(raftq.JobNotFound, match=r"a worker ended the job .* 3s ago") as raised:
            look()
        assert raised.value.ended_at == app.client.time() - 3_000
    with pytest.raises(raftq.JobNotFound, match="never enqueued") as raised:
        app.find("nonsense")
    assert raised.value.ended_at is None


def test_job_not_found_says_inline_job_has_ended():
    with app.inline(), pytest.raises(raftq.JobNotFound, match="a worker ended"):
        forgotten.enqueue().status()


def test_enqueue_in_memory_does_not_use_connection():
    shop = App("/shop")
    ship = shop.job(name="ship", keep="1h")(lambda: "shipped").options(connection=object())
    with InMemoryApp(shop) as jobs:
        job = ship.enqueue()
        jobs.advance()
        assert job.result() == "shipped"
        with pytest.raises(ValueError, match="cannot wait for other jobs"):
            ship.options(after=[job]).enqueue()


def test_enqueue_rejects_connection_returning_any_awaitable():
    class Answer:
        def __await__(self) -> Iterator[None]:
            yield

    class Connection:
        def fetchval(self, *_arguments: object) -> Answer:
            return Answer()

    ship = App("/shop").job(name="ship")(lambda: None)
    with pytest.raises(TypeError, match="asynchronous connection"):
        ship.options(connection=Connection()).enqueue()
