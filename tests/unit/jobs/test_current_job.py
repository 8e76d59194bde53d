"""A run creates its ``CurrentJob`` lazily, with no visible effect."""

from collections.abc import Iterator
from contextvars import Context, copy_context

import pytest

from raftq import App, CurrentJob, current_job
from raftq.worker.interrupts import FunctionStopped


def test_current_job_is_shared_by_middleware_and_function():
    app, seen = App("/shop"), list[object]()

    @app.middleware
    def notes(job: CurrentJob) -> Iterator[None]:
        seen.append(job)
        yield

    @app.job
    def pay() -> None:
        seen.extend([current_job(), current_job().step(len, "abc")])

    with app.inline():
        pay.enqueue()
    assert seen == [seen[0], seen[0], 3]


def test_step_is_unavailable_in_middleware():
    app, calls = App("/shop"), list[str]()

    @app.middleware
    def tries(job: CurrentJob) -> Iterator[None]:
        with pytest.raises(FunctionStopped, match="only while its function runs"):
            job.step(calls.append, "before")
        yield
        with pytest.raises(FunctionStopped, match="only while its function runs"):
            job.step(calls.append, "after")

    @app.job
    def pay() -> None:
        calls.append("function")

    with app.inline():
        pay.enqueue()
    assert calls == ["function"]


def test_current_job_after_completion_rejects_steps():
    app, left_behind = App("/shop"), list[Context]()

    @app.job
    def pay() -> None:
        left_behind.append(copy_context())  # as a thread or an asyncio task would

    with app.inline():
        enqueued = pay.enqueue()
    job = left_behind[0].run(current_job)
    assert job.id == enqueued.id
    with pytest.raises(FunctionStopped):
        job.step(len, "abc")
