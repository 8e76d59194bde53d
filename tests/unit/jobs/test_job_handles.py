"""Job handles in error cases: no node, no such job, no worker."""

import asyncio
import inspect
from typing import Any
from unittest.mock import AsyncMock

import pytest

from raftq import (
    App,
    AsyncClient,
    Client,
    ConnectionLost,
    JobFailed,
    JobNotFound,
    NotFound,
    RaftqError,
)
from raftq.jobs import job_state
from raftq.testing import InMemoryApp
from raftq.types import AsyncDiagnosticsApi
from raftq.wire.diagnosis import Reason

NODE_IS_DOWN = "connection refused"


class LostTransport:
    """Reaches no node, and records the timeout of each call."""

    def __init__(self) -> None:
        self.tried_s: list[float] = []

    async def call(self, *_call: object, timeout_s: float, wait_s: float = 0.0) -> Any:
        self.tried_s.append(timeout_s + wait_s)
        raise ConnectionLost(NODE_IS_DOWN)

    async def close(self) -> None:
        """There is nothing to close."""


@pytest.mark.parametrize("method", ["status", "cancel", "requeue", "finish"])
def test_job_methods_respect_app_connection_timeout(method: str) -> None:
    transport = LostTransport()
    with Client(transport=transport, timeout=1) as client:
        report = App("/shop", client).job(keep="1h")(print)
        with pytest.raises(ConnectionLost, match=NODE_IS_DOWN):
            getattr(report.job("december"), method)()
    assert transport.tried_s == [1]


def test_status_of_external_job_does_not_ask_for_worker() -> None:
    app = App("/shop")

    @app.job(external=True)
    def approve(order: int) -> bool: ...  # type: ignore[empty-body]

    with InMemoryApp(app):
        assert approve.enqueue(7).status().reason == "a person or another program has to finish it"
        assert approve.options(delay="1h").enqueue(7).status().reason.startswith("it is due in")


def test_status_by_id_has_group_and_key() -> None:
    app = App("/shop")

    @app.job
    def report() -> None: ...

    with InMemoryApp(app):
        status = report.job(id=report.options(group="acme", key="acme/7").enqueue().id).status()
    assert (status.group, status.key) == ("acme", "acme/7")


def test_status_has_no_wait_reason_if_job_ends_during_lookup(monkeypatch) -> None:
    app = App("/shop")
    report = app.job(print)
    ended = AsyncMock(return_value=Reason(code="ended", text="it has ended, and is kept"))
    monkeypatch.setattr(AsyncDiagnosticsApi, "reason", ended)
    with InMemoryApp(app):
        job = report.enqueue(7)
        assert (job.status().state, job.status().reason) == ("waiting", "")
        app.client.claim(report.queue)
        assert (job.status().state, job.status().reason) == ("running", "")


def test_result_reflects_external_job_finished_by_task_move() -> None:
    app = App("/shop")

    @app.job(external=True, keep="1h")
    def resize(width: int) -> str: ...  # type: ignore[empty-body]

    with InMemoryApp(app):
        done, failed = resize.enqueue(320), resize.enqueue(0)
        for task in app.client.claim("/shop/resize", limit=2):
            if task.id == done.id:
                result = {"value": "small.png"}
                change = task.change(queue="/shop/resize/done/gc=0", delay="1h", result=result)
            else:
                change = task.change(queue="/shop/resize/err", delay=0, err="no width")
            app.client.modify(changes=[change])
        assert done.result() == "small.png"
        with pytest.raises(JobFailed, match="no width"):
            failed.result()


@pytest.mark.parametrize(
    ("kind", "code"), [(JobFailed, "job_failed"), (JobNotFound, "job_not_found")]
)
def test_job_errors_follow_raftq_error_interface(kind: type[Exception], code: str) -> None:
    error = kind("ValueError: 7")
    assert isinstance(error, RaftqError)
    told = (error.detail, str(error), error.code, error.retryable)
    assert told == ("ValueError: 7", "ValueError: 7", code, False)


def test_result_raises_not_found_if_job_is_gone_at_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    find = AsyncClient.task
    answers = [None, TimeoutError(), NotFound()]

    async def task(client: AsyncClient, id_: str, **options: Any) -> Any:
        if error := answers.pop(0):
            raise error
        return await find(client, id_, **options)

    app = App("/shop")
    with InMemoryApp(app):
        job = app.job(keep="1h")(print).options(delay="1h").enqueue()
        monkeypatch.setattr(AsyncClient, "task", task)
        with pytest.raises(JobNotFound):
            job.result()


def test_job_method_signatures_hide_internal_parameters() -> None:
    job = App("/shop").job(name="a")(lambda: None).job("key")
    assert list(inspect.signature(job.result).parameters) == ["timeout"]
    assert list(inspect.signature(job.afinish).parameters) == ["result"]


def test_result_with_zero_timeout_returns_available_result(monkeypatch: pytest.MonkeyPatch) -> None:
    find = AsyncClient.task

    async def over_a_network(client: AsyncClient, id_: str, **options: Any) -> Any:
        await asyncio.sleep(0)
        return await find(client, id_, **options)

    app = App("/shop")
    with InMemoryApp(app) as jobs:
        job = app.job(name="count", keep="1h")(lambda: 7).enqueue()
        jobs.advance()
        monkeypatch.setattr(AsyncClient, "task", over_a_network)
        assert job.result(timeout=0) == 7


def test_result_timeout_reports_job_that_just_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    find = AsyncClient.task

    async def task(client: AsyncClient, id_: str, **options: Any) -> Any:
        found = await find(client, id_)
        if options.get("newer_than", -1) >= 0:
            await client.modify(changes=[job_state.completion(found, function_keep_ms=1_000)])
            raise TimeoutError
        return found

    app = App("/shop")
    with InMemoryApp(app):
        job = app.job(keep="1h")(print).enqueue()
        monkeypatch.setattr(AsyncClient, "task", task)
        with pytest.raises(TimeoutError, match="has ended just after the timeout"):
            job.result()
