"""One table of standstills that are reported and of waits that are not, with real workers on a manual clock."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any
from unittest.mock import patch

import pytest

from raftq import App, Schedule, Snooze, current_job
from raftq.jobs.worker_setup import worker_of
from raftq.testing import InMemoryApp
from raftq.testing.clock import settle
from raftq.testing.memory import node_of
from raftq.wire.schedule_documents import SetScheduleRequest

pytestmark = pytest.mark.asyncio
QUEUE = "/shop/work"
TICK_S = 20
ONE, EACH, STRICT = {"max_running": 1}, {"max_running_per_group": 1}, {"order": "strict"}
NO_OVERLAP = {"schedule": Schedule("20s", overlap=False)}
Body = Callable[..., Awaitable[object]]


async def ends(_: "Shop") -> None:
    pass


async def hangs(_: "Shop") -> None:
    await asyncio.Event().wait()


async def takes_long(shop: "Shop") -> None:
    await shop.clock.sleep(200)


async def reports_progress(shop: "Shop") -> None:
    for _ in range(400 // TICK_S):  # so it ends in the same second as a check
        await shop.clock.sleep(TICK_S)
        current_job().progress = shop.clock.time_ms()


def snoozes(scope: Any = "job", delay: str = "20s", group: str | None = None) -> Body:
    async def body(_: "Shop") -> None:
        if group is None or group == current_job().task.group:
            raise Snooze(delay, scope=scope)

    return body


def polls(*, step: int, run_s: int = 0, scope: Any = "job", delay: str = "50s") -> Body:
    """Return a body that adds ``step`` to its progress and snoozes. With ``run_s``, these are separate requests."""

    async def body(shop: "Shop") -> None:
        job = current_job()
        job.progress = (job.progress or 0) + step
        if run_s:
            await shop.clock.sleep(run_s)
        raise Snooze(delay, scope=scope)

    return body


def fails_once(then: Body) -> Body:
    """Return a body whose jobs in the group "a" fail once, and go on with ``then``. Other jobs succeed."""

    async def body(shop: "Shop") -> None:
        await (then if current_job().attempt else fails_for_a)(shop)

    return body


async def fails_after_progress(shop: "Shop") -> None:
    current_job().progress = shop.clock.time_ms()
    await shop.clock.sleep(TICK_S)
    raise ConnectionError


async def times_out_for_a(shop: "Shop") -> None:
    await shop.clock.sleep(TICK_S + 1)
    await fails_for_a(shop)


async def fails_after_first_job(shop: "Shop") -> None:
    if current_job().id != shop.handles[0].id:
        await shop.clock.sleep(1)
        raise ConnectionError


async def fails_for_a(_: "Shop") -> None:
    if current_job().task.group == "a":
        raise ConnectionError


async def child(shop: "Shop", flow: Any) -> None:
    await flow.child(shop.child)


async def steps(shop: "Shop", flow: Any) -> None:
    while True:
        await flow.step(shop.step)


async def parallel_steps(shop: "Shop", flow: Any) -> None:
    await asyncio.gather(*[flow.step(shop.nap, seconds) for seconds in (40, 240, 600)])


async def sleeps(_: "Shop", flow: Any) -> None:
    await flow.sleep("1d")


async def awaits_signal(shop: "Shop", flow: Any) -> None:
    await flow.receive("go")
    await flow.step(shop.step)


async def signal(shop: "Shop") -> None:
    await shop.handles[0].asend("go", "x" * 500)  # so that the journal has several chunks


async def pause(shop: "Shop") -> None:
    await shop.client.configure(f"{QUEUE}*", paused=True)


async def resume(shop: "Shop") -> None:
    await shop.client.configure(f"{QUEUE}*", paused=False)


async def pause_a(shop: "Shop") -> None:
    await shop.client.groups.pause(QUEUE, "a")


async def resume_a(shop: "Shop") -> None:
    await shop.client.groups.resume(QUEUE, "a")


async def stop_worker(shop: "Shop") -> None:
    shop.worker.stop_now()


async def restore(shop: "Shop") -> None:
    service = node_of(shop.memory.queue)._service
    service._feed.restart(service.status().index, shop.clock.time_ms())


async def add_unserved_schedule(shop: "Shop") -> None:
    request = SetScheduleRequest(queue="/shop/other", key="k", schedule="20s", expires_ms=300_000)
    await node_of(shop.memory.queue).call("set_schedule", request)


async def add_low_priority(shop: "Shop") -> None:
    await shop.work.options(group="z", priority=-1).aenqueue()


async def add_urgent(shop: "Shop") -> None:
    await shop.work.options(priority=1).aenqueue()


@dataclass
class Row:
    """A function, and what is reported after seven minutes.

    Each letter of ``jobs`` and ``arrivals`` is a job's group.
    """

    kind: str
    body: Body  # of the job, or of the workflow's steps and children
    options: dict[str, Any] = field(default_factory=dict)
    jobs: str = "aaa"
    flow: Body | None = None
    arrivals: str = ""  # in each tick
    at_s: dict[int, Body] = field(default_factory=dict)
    child_timeout: str | None = None


STILL, SKIPS, EXPIRES, QUIET = "no_progress", "schedule_skipping", "tasks_expiring", ""
SIGNALS: dict[int, Body] = dict.fromkeys(range(TICK_S, 420, TICK_S), signal)
EXPIRING_RUNS = {"schedule": "20s", "expires": "1m"}
SLOW_RETRIES = STRICT | {"backoff": ["5s", "4m", "2h"]}
# fmt: off
ROWS = {
    "a child hangs": Row(STILL, hangs, ONE, flow=child),
    "a child hangs in every group": Row(STILL, hangs, EACH, "aabb", child),
    "a child polls": Row(STILL, snoozes(), ONE, flow=child),
    "a step polls": Row(STILL, snoozes(), ONE, flow=steps),
    "a step hangs while signals arrive": Row(STILL, hangs, ONE, flow=steps, at_s=SIGNALS),
    "the first job of each strict group polls": Row(STILL, snoozes(), STRICT, "aabb"),
    "a group still polls after a pause": Row(STILL, snoozes(), STRICT, at_s={20: pause_a, 40: resume_a}),
    "every run snoozes its group": Row(STILL, snoozes("group"), jobs="aabb"),
    "every run snoozes its queue": Row(STILL, snoozes("queue"), {"timeout": "1h"}, "abc"),
    "jobs that poll use up a rate": Row(STILL, snoozes(), {"rate": "3/m"}, at_s={20: add_low_priority}),
    "the child of a scheduled run hangs": Row(SKIPS, hangs, NO_OVERLAP, "", child),
    "a scheduled run polls": Row(SKIPS, snoozes(), NO_OVERLAP, ""),
    "a scheduled run stays snoozed": Row(SKIPS, snoozes(delay="1h"), {"schedule": "20s"}, ""),
    "expiring runs have lost their worker": Row(SKIPS, ends, EXPIRING_RUNS, "", at_s={20: stop_worker}),
    "expiring runs have never had a worker": Row(SKIPS, ends, at_s={0: add_unserved_schedule}),
    "most jobs expire behind a rate": Row(EXPIRES, ends, {"rate": "2/m", "expires": "2m"}, arrivals="aaaa"),
    "a poller repeats its progress": Row(STILL, polls(step=0), STRICT),
    "a poller stores the same progress early": Row(STILL, polls(step=0, run_s=TICK_S), STRICT),
    "a child repeats its progress": Row(STILL, polls(step=0), ONE, flow=child),
    "a scheduled run repeats its progress": Row(SKIPS, polls(step=0), NO_OVERLAP, ""),
    "a job polls after a failure": Row(STILL, fails_once(snoozes()), STRICT, "aab"),
    "each attempt fails after some progress": Row(STILL, fails_after_progress, STRICT | {"backoff": ["4m"]}),
    "the only tenant fails": Row("tasks_retrying", fails_for_a, SLOW_RETRIES),
    "the only tenant begins to fail": Row("tasks_retrying", fails_after_first_job, SLOW_RETRIES),
    "all tenants begin to fail": Row("tasks_retrying", fails_after_first_job, SLOW_RETRIES, "aaabbcc"),
    "full batches wait for a rate": Row("queue_backlog", ends, {"size": 5, "wait": "1m", "rate": "1/h"}, arrivals="aa"),
    "small batches of many groups wait for a rate": Row("queue_backlog", ends,
        {"size": 500, "wait": "1s", "rate": "1/h", "per_group": True}, arrivals="abc"),
    "a job hangs": Row("workers_stalled", hangs, ONE),
    "a step hangs": Row("workers_stalled", hangs, ONE, flow=steps),
    "a paused queue": Row(QUIET, snoozes(), STRICT, at_s={20: pause}),
    "a queue that was just resumed": Row(QUIET, snoozes(), STRICT, at_s={60: pause, 360: resume}),
    "a paused group": Row(QUIET, snoozes(), STRICT, at_s={20: pause_a}),
    "a group that was just resumed": Row(QUIET, snoozes(), STRICT, at_s={60: pause_a, 360: resume_a}),
    "jobs of a paused group expire": Row(QUIET, ends, {"expires": "1m"}, arrivals="a", at_s={0: pause_a}),
    "a schedule of a paused queue": Row(QUIET, ends, NO_OVERLAP, "", at_s={0: pause}),
    "a run waits after a pause": Row(QUIET, takes_long, NO_OVERLAP | ONE,
        "", at_s={0: pause, 40: add_urgent, 380: resume}),
    "a job reports progress": Row(QUIET, reports_progress, ONE),
    "a child reports progress": Row(QUIET, reports_progress, ONE, flow=child),
    "a scheduled run reports progress": Row(QUIET, reports_progress, NO_OVERLAP, ""),
    "a job is within its timeout": Row(QUIET, hangs, ONE | {"timeout": "1h"}),
    "a child is within its timeout": Row(QUIET, hangs, ONE, flow=child, child_timeout="1h"),
    "steps complete": Row(QUIET, ends, ONE, flow=parallel_steps),
    "workflows sleep": Row(QUIET, ends, EACH, "aabb", sleeps),
    "a scheduled workflow sleeps": Row(QUIET, ends, NO_OVERLAP, "", sleeps),
    "a workflow awaits a signal, and goes on": Row(QUIET, takes_long, ONE, flow=awaits_signal, at_s={380: signal}),
    "jobs poll": Row(QUIET, snoozes()),
    "one job snoozes each group": Row(QUIET, snoozes("group", "1h"), jobs="ab"),
    "one job snoozes its queue": Row(QUIET, snoozes("queue", "1h"), jobs="a"),
    "a slow rate": Row(QUIET, ends, {"rate": "1/h"}),
    "a slow rate for each group": Row(QUIET, ends, {"rate_per_group": "1/h"}),
    "a few jobs expire": Row(QUIET, ends, {"rate_per_group": "3/m", "expires": "1m"}, arrivals="aabc"),
    "a batch fills": Row(QUIET, ends, {"size": 10, "wait": "1h"}),
    "a batch fills below a limit": Row(QUIET, ends, ONE | {"size": 500, "wait": "10m"}, arrivals="a"),
    "a batch fills behind a rate": Row(QUIET, ends, {"size": 500, "wait": "1s", "rate": "1/h"}, arrivals="a"),
    "a poller advances": Row(QUIET, polls(step=1), STRICT),
    "a poller advances every four minutes": Row(QUIET, polls(step=1, delay="4m"), STRICT),
    "a poller stores its progress early": Row(QUIET, polls(step=1, run_s=TICK_S), STRICT),
    "a poller advances after a failure": Row(QUIET, fails_once(polls(step=1)), STRICT),
    "a poller advances and snoozes its group": Row(QUIET, polls(step=1, scope="group"), STRICT),
    "a poller advances and snoozes its queue": Row(QUIET, polls(step=1, scope="queue"), STRICT),
    "a child polls and advances": Row(QUIET, polls(step=1), ONE, flow=child),
    "a scheduled run polls and advances": Row(QUIET, polls(step=1), NO_OVERLAP, ""),
    "one tenant fails in a quiet period": Row(QUIET, fails_for_a, SLOW_RETRIES, "aab"),
    "one tenant times out in a quiet period": Row(QUIET, times_out_for_a, SLOW_RETRIES, "aab"),
    "one tenant fails": Row(QUIET, fails_for_a, STRICT | {"backoff": "10m"}, arrivals="b"),
    "one tenant snoozes": Row(QUIET, snoozes("group", group="a"), arrivals="b"),
    "a node has just loaded a snapshot": Row(QUIET, snoozes(), STRICT, at_s={200: restore}),
}
# fmt: on


class Shop:
    """An app with the function of a row."""

    def __init__(self, row: Row) -> None:
        async def job() -> None:
            await row.body(self)

        async def nap(seconds: int) -> None:
            await self.clock.sleep(seconds)

        async def workflow(flow: Any) -> None:
            assert row.flow
            await row.flow(self, flow)

        async def batch(items: list[int]) -> None:
            pass

        self.app, self.step, self.nap = App("/shop"), job, nap
        self.child = self.app.job(name="child", timeout=row.child_timeout)(job)
        self.work: Any
        self.arguments = [1] if "size" in row.options else []
        if row.flow:
            self.work = self.app.workflow(name="work", **row.options)(workflow)
        elif self.arguments:
            self.work = self.app.batch_job(name="work", **row.options)(batch)
        else:
            self.work = self.app.job(name="work", **row.options)(job)
        self.memory = InMemoryApp(self.app, now=datetime(2030, 1, 1, tzinfo=UTC))
        self.clock, self.client = self.memory.queue.clock, self.memory.queue.async_client()
        self.worker = worker_of(
            [self.app], client=self.client, clock=self.clock, lease="1h", concurrency=32
        )
        self.handles: list[Any] = []

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        with self.memory:
            async with self.client:
                serving = asyncio.create_task(self.worker.serve())
                await settle()
                # A running workflow reads its inbox and stores its status by the event loop's time.
                loop = asyncio.get_running_loop()
                start_s = loop.time()
                try:
                    with patch.object(loop, "time", lambda: start_s + self.clock.monotonic()):
                        yield
                finally:
                    self.worker.stop_now()
                    await serving

    async def enqueue(self, groups: str) -> None:
        for group in groups:
            self.handles.append(await self.work.options(group=group).aenqueue(*self.arguments))


@pytest.mark.parametrize("row", ROWS.values(), ids=list(ROWS))
@pytest.mark.real_time
async def test_problems_report_standstills_and_spare_intended_waits(row: Row) -> None:
    shop, kinds = Shop(row), dict[int, list[str]]()
    async with shop.running():
        await shop.enqueue(row.jobs)
        for second in range(0, 420, TICK_S):
            await row.at_s.get(second, ends)(shop)
            await shop.enqueue(row.arrivals)
            await settle()
            shop.clock.jump(TICK_S * 1_000)
            await settle()
            problems = await shop.client.diagnostics.problems()
            kinds[second + TICK_S] = [it.kind for it in problems if it.severity != "note"]
        assert await shop.client.diagnostics.problems("/elsewhere") == []
    if row.kind == QUIET:
        assert not any(kinds.values())
    else:
        assert kinds[380] == kinds[400] == kinds[420] == [row.kind]
        assert not {STILL, SKIPS} & set(kinds[280])
