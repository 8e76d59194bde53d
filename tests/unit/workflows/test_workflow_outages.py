"""A request that outlasts the client's timeout costs a worker neither its work nor an attempt."""

import asyncio

import pytest

import raftq
from raftq.transport.backoff import Backoff
from raftq.workflows.execution import runner


@pytest.fixture(autouse=True)
def _no_backoff(monkeypatch):
    monkeypatch.setattr("raftq.worker.outages.RETRY_BACKOFF", Backoff(0.0, 0.0))


def test_step_runs_once_if_the_inbox_cannot_be_read_meanwhile(app, jobs, log, monkeypatch):
    monkeypatch.setattr(runner, "POLL_S", 0.001)

    async def charge() -> None:
        log.append("charge")
        if len(log) == 1:
            jobs.queue.fail_next("logs", raftq.Unavailable("no leader"))
        while jobs.queue._faults:
            await asyncio.sleep(0)

    @app.workflow(attempts=1)
    async def order(flow) -> None:
        await flow.step(charge)

    handle = order.enqueue()
    jobs.advance("1m")
    assert (log, handle.status().state) == (["charge"], "finished")


def test_job_keeps_its_attempt_if_its_parent_cannot_be_read(app, jobs):
    @app.job(keep="1h")
    def first() -> int:
        jobs.queue.fail_next("tasks", raftq.ConnectionLost("refused"))
        return 1

    @app.job(attempts=1, keep="1h")
    def second(parent: raftq.Job[int]) -> int:
        return parent.result() + 1

    handle = second.enqueue(first.enqueue())
    jobs.advance("1m")
    assert handle.result() == 2
