"""NaN, arrays and bytes, on each path on which a value travels."""

from dataclasses import dataclass
from math import inf, nan
from typing import Any

import pytest
from pydantic import BaseModel, PositiveInt
from tests.support.arrays import Array, DataFrame, Series

import raftq
from raftq.jobs.serialization.records import has_more_parts
from raftq.testing import InMemoryApp


@dataclass
class Row:
    vector: list[float]


class Score(BaseModel):
    loss: float | None = None
    details: dict[str, Any] = {}


@pytest.fixture
def jobs(app, caplog):
    caplog.set_level("CRITICAL", "raftq")
    with InMemoryApp(app) as jobs:
        yield jobs


def result_of(handle, jobs):
    jobs.advance()
    assert handle.status().state in ("finished", "failed"), handle.status()
    return handle.result()


def argument(app, jobs, hint, value):
    @app.job(keep="1h")
    async def take(given: hint) -> str:
        return repr(given)

    return result_of(take.enqueue(value), jobs)


def result(app, jobs, hint, value):
    @app.job(keep="1h")
    async def make() -> hint:
        return value

    return repr(result_of(make.enqueue(), jobs))


def batch_result(app, jobs, hint, value):
    @app.batch_job(size=1, keep="1h")
    async def make(_: list[int]) -> list[hint]:
        return [value]

    return repr(result_of(make.enqueue(0), jobs))


def step_result(app, jobs, hint, value):
    async def make() -> hint:
        return value

    seen = set()

    @app.workflow
    async def run(flow) -> None:
        seen.add(repr(await flow.step(make)))
        await flow.sleep("1s")

    handle = run.enqueue()
    jobs.advance("1s")
    result_of(handle, jobs)
    (text,) = seen  # the same in the replay
    return text


def signal(app, jobs, hint, value):
    note = raftq.Signal("note", hint)

    @app.workflow
    async def listen(flow) -> str:
        return repr(await flow.receive(note))

    (handle := listen.enqueue()).send(note, value)
    return result_of(handle, jobs)


def reply(app, jobs, hint, value):
    ask = raftq.Signal("ask", None, reply=hint)

    @app.workflow
    async def listen(flow) -> None:
        (await flow.receive(ask)).reply(value)

    handle = listen.enqueue()
    try:
        return repr(handle.update(ask, None, timeout="10s"))
    finally:
        result_of(handle, jobs)  # its error says why there is no reply


TYPED_PATHS = [argument, result, batch_result, step_result, signal, reply]


@pytest.fixture(params=["job", "workflow"])
def report(request, app, jobs):
    """A function that runs a job or a workflow, which calls ``use`` with its ``current_job()`` or its flow."""

    def run(use):
        async def job() -> Any:
            return use(raftq.current_job())

        async def workflow(flow) -> Any:
            return use(flow)

        function = app.job(keep="1h")(job) if request.param == "job" else app.workflow(workflow)
        handle = function.enqueue()
        return handle, result_of(handle, jobs)

    return run


@pytest.mark.parametrize("path", TYPED_PATHS)
@pytest.mark.parametrize(
    ("hint", "value", "error"),
    [
        (list[dict[str, float]], [{}, {"x": inf}], r"\[1\]\.x is Infinity"),
        (Any, {"rows": [Row([0, nan])]}, r"\.rows\[0\]\.vector\[1\] is NaN"),
        (Score, Score(loss=nan), r"\.loss is NaN"),
        (Score | Row, Row([nan]), r"\.vector\[0\] is NaN"),
        (float, nan, " is NaN"),
        (list[float], Array([1.0, nan]), r"\[1\] is NaN"),
    ],
)
def test_nan_is_refused_with_its_path(app, jobs, path, hint, value, error):
    with pytest.raises((TypeError, raftq.JobFailed), match=f"{error}; use None"):
        path(app, jobs, hint, value)


@pytest.mark.parametrize("path", TYPED_PATHS)
@pytest.mark.parametrize(
    ("hint", "value", "expected"),
    [
        (list[float], Array([1, 2]), [1.0, 2.0]),
        (list[list[float]], [Array([0.5]), Array([])], [[0.5], []]),
        (list[PositiveInt], Array([1, 2]), [1, 2]),
        (bool, Array(items=True), True),
        (Row, Row(Array([0.5])), Row([0.5])),
        (Score, Score(details={"a": Array([0.5])}), Score(details={"a": [0.5]})),
        (Any, {"a": Array([1]), "b": b"hello"}, {"a": [1], "b": "aGVsbG8="}),
    ],
)
def test_array_arrives_as_list_or_scalar(app, jobs, path, hint, value, expected):
    assert path(app, jobs, hint, value) == repr(expected)


@pytest.mark.parametrize("path", [argument, result])
@pytest.mark.parametrize(
    ("hint", "value", "error"),
    [
        (float, Array([0.5]), "Expected `float`, got `array`"),
        (list[float], Array([2**53 + 1]), "would arrive as"),
        (list[int], Array([10**18], kind="M"), "JSON cannot express"),
        (Any, Series([0.5]), "JSON cannot express"),
    ],
)
def test_array_is_refused_if_it_would_change(app, jobs, path, hint, value, error):
    with pytest.raises((TypeError, raftq.JobFailed), match=error):
        path(app, jobs, hint, value)


def test_array_is_refused_if_its_hint_is_undefined(app, jobs):
    with pytest.raises(TypeError, match="its type hint cannot be found"):
        argument(app, jobs, "numpy.ndarray", Array([0.5]))


def test_step_gets_array_itself_and_does_not_convert_it(app, jobs, monkeypatch):
    weights = Array([0.5])
    monkeypatch.setattr(Array, "tolist", lambda _: pytest.fail("it may have gigabytes"))

    async def predict(given: Any, _score: Score) -> bool:
        return given is weights

    @app.workflow
    async def run(flow) -> bool:
        return await flow.step(predict, weights, Score(details={"a": weights}))

    assert result_of(run.enqueue(), jobs)


def test_progress_and_emit_accept_arrays(report):
    def use(job):
        job.progress = {"is_best": Array(items=True)}
        job.emit(Array([0.5]))

    handle, _ = report(use)
    assert handle.status().progress == {"is_best": True}
    assert [it.value for it in handle.stream() if it.type == "chunk"] == [[0.5]]


def test_progress_and_emit_refuse_nan_at_once_with_its_path(report):
    def use(job):
        job.progress = {"loss": 1.5}
        with pytest.raises(TypeError, match=r"progress\.loss is NaN; use None"):
            job.progress = {"epoch": 2, "loss": nan}
        with pytest.raises(TypeError, match=r"the chunk\[1\]\.vector\[0\] is -Infinity"):
            job.emit([None, Row([-inf])])

    handle, _ = report(use)
    assert handle.status().progress == {"loss": 1.5}


@pytest.mark.parametrize("returned", [Array([[1], [2]]), Series([[1], [2]])])
def test_batch_job_may_return_array_or_series(app, jobs, returned):
    embed = app.batch_job(name="embed", size=2, keep="1h", order="fifo")(lambda _: returned)
    handles = [embed.enqueue(text) for text in "ab"]
    assert [result_of(it, jobs) for it in handles] == [[1], [2]]


def test_has_more_parts_counts_items_of_array():
    matrix = memoryview(bytes(6)).cast("B", (2, 3))
    assert [has_more_parts([matrix], limit) for limit in (6, 7)] == [True, False]


def test_batch_job_that_returns_data_frame_stores_no_column_names(app, jobs):
    @app.batch_job(size=2, keep="1h", attempts=2)
    async def classify(texts: list[str]):
        return DataFrame(label=["spam"] * len(texts), score=[0.9] * len(texts))

    handles = [classify.enqueue(text) for text in "ab"]
    jobs.advance("1h")
    assert [it.status().state for it in handles] == ["failed"] * 2
    assert "the function returned a DataFrame: return a list" in handles[0].status().error


def test_batch_job_that_returns_columns_fails_at_every_size(app, jobs):
    @app.batch_job(size=4, keep="1h", attempts=4)
    async def classify(texts: list[str]):
        return ["spam"] * len(texts), [0.9] * len(texts)  # once halved, as many columns as items

    handles = [classify.enqueue(text) for text in "abcd"]
    jobs.advance("1h")
    assert [it.status().state for it in handles] == ["failed"] * 4
    assert "the function returned a tuple: return a list" in handles[0].status().error
