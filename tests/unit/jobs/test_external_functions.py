"""The Python side of the functions that another program runs. ``tests/typescript`` has that program."""

import pytest
from tests.support.client.workers import serving

import raftq

pytestmark = pytest.mark.asyncio


async def test_worker_serves_app_with_only_external_functions(app, client, clock):
    @app.job(external=True, schedule="1m", keep="1h")
    def report() -> None: ...

    async with serving(app.worker(client=client)):
        await clock.advance(0)
        await clock.advance(60_000)
    assert [(it.claims, it.keep_ms) for it in await client.tasks(report.queue)] == [(0, 3_600_000)]


async def test_worker_refuses_app_without_functions(app, client):
    with pytest.raises(raftq.InvalidRequest, match="at least one queue"):
        app.worker(client=client)


@pytest.mark.real_time
async def test_enqueue_refuses_job_as_argument_of_external_job(app):
    @app.job(keep="1h")
    def draft() -> str: ...

    @app.job(external=True)
    def publish(text: raftq.Job[str]) -> None: ...

    with pytest.raises(TypeError, match="after="):
        await publish.aenqueue(await draft.aenqueue())
