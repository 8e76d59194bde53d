"""A rolling deploy: old and new workers serve the same queue, and the arguments of a function have changed."""

import pytest
from tests.support.client.workers import serving
from tests.support.waiting import until

from raftq import App, Snooze, current_job
from raftq.testing import MemoryQueue

pytestmark = pytest.mark.real_time

HOUR_MS = 3_600_000


@pytest.fixture
def old(queue: MemoryQueue) -> App:
    app = App("/shop", queue.client())

    @app.job(attempts=1, retry_on=(ConnectionError,))
    def mail(to: str) -> None:
        raise AssertionError(to)

    return app


class New:
    """The program after the change."""

    def __init__(self, queue: MemoryQueue) -> None:
        self.app = App("/shop", queue.client())
        self.sent: list[str] = []

        @self.app.job(attempts=1)
        def mail(to: str, subject: str) -> None:
            self.sent.append(f"{to}: {subject}")
            if subject == "later" and len(self.sent) == 1:
                raise Snooze("2h")
            current_job().progress = "sent"

        self.mail = mail


@pytest.fixture
def new(queue: MemoryQueue) -> New:
    return New(queue)


@pytest.mark.asyncio
@pytest.mark.slow
async def test_incompatible_job_waits_for_new_worker(old, new, client, clock):
    job = await new.mail.aenqueue("ada", "hi")
    async with serving(old.worker(client=client)):
        await clock.advance(HOUR_MS - 60_000)
        status = await job.astatus()
    assert (status.state, status.attempt) == ("retrying", 0)
    assert status.error.startswith("unknown argument subject; expected one of: to")
    assert status.reason.startswith(
        "it is waiting for a worker with compatible code; the next attempt is in "
    )
    async with serving(new.app.worker(client=client)):
        await clock.advance(60_000)
    assert new.sent == ["ada: hi"]


@pytest.mark.asyncio
@pytest.mark.slow
async def test_incompatible_job_backs_off_up_to_a_minute(old, new, client, clock):
    await new.mail.aenqueue("ada", "hi")
    worker = old.worker(client=client)
    async with serving(worker):
        await clock.advance(3_500)
        assert worker.stats.released == 3
        await clock.advance(600_000)
        assert worker.stats.released < 20


@pytest.mark.slow
@pytest.mark.asyncio
async def test_incompatible_job_fails_permanently_after_an_hour(old, new, client, clock):
    job = await new.mail.aenqueue("ada", "hi")
    async with serving(old.worker(client=client)):
        await clock.advance(HOUR_MS + 60_000)
        status = await job.astatus()
        assert (status.state, status.attempt) == ("failed", 1)
        await job.arequeue()
        await clock.advance(HOUR_MS - 60_000)
        assert (await job.astatus()).state == "retrying"


@pytest.mark.slow
@pytest.mark.asyncio
async def test_incompatible_job_deadline_resets_after_function_starts(old, new, client, clock):
    job = await new.mail.aenqueue("ada", "later")
    async with serving(old.worker(client=client)):
        await clock.advance(HOUR_MS // 2)
    newer = new.app.worker(client=client)
    async with serving(newer):
        await clock.advance(60_000)
        await until(lambda: newer.stats.released)
    assert "incompatible_since" not in (await client.task(job.id)).job_header
    status = await job.astatus()
    assert (status.error, status.reason[:13]) == ("", "it is snoozed")
    async with serving(old.worker(client=client)):
        await clock.advance(2 * HOUR_MS + 60_000)
        assert (await job.astatus()).state == "retrying"


@pytest.mark.parametrize("is_handed_back_first", [False, True])
@pytest.mark.asyncio
@pytest.mark.slow
async def test_incompatible_job_still_expires_unless_started(
    old, new, client, clock, is_handed_back_first
):
    job = await new.mail.options(expires="10m", keep="1h").aenqueue("ada", "hi")
    if is_handed_back_first:  # as by a worker that was stopped
        await client.release(*await client.claim("/shop/mail"))
    async with serving(old.worker(client=client)):
        await clock.advance(700_000)
        state = (await job.astatus()).state
    assert state == ("retrying" if is_handed_back_first else "cancelled")


@pytest.mark.asyncio
async def test_job_with_non_object_value_fails_immediately(old, client, clock):
    await client.put("/shop/mail", "ada", id="t")
    async with serving(old.worker(client=client)):
        await clock.advance(1_000)
    assert (await client.task("t")).queue == "/shop/mail/err"
