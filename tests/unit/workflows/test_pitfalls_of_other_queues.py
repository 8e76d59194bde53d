"""Combinations of features that have gone wrong in other queues and workflow engines, each named in its test."""

import asyncio
from contextlib import suppress
from datetime import UTC, datetime
from unittest.mock import patch

import pytest
from tests.support.client.workers import WAIT_TIMEOUT_S, serving
from tests.support.in_process.services import ask, started
from tests.support.virtual.disk import VirtualDisk
from tests.support.virtual.raft_node import RaftNode
from tests.support.waiting import until

import raftq
from raftq.testing import InMemoryApp
from raftq.testing.clock import settle

HOUR_MS = 3_600_000


@pytest.fixture
def jobs(app, monkeypatch):
    # A busy machine needs longer than the default for 42 MB of results.
    monkeypatch.setattr("raftq.testing.jobs.JOBS_TIMEOUT_S", WAIT_TIMEOUT_S)
    with InMemoryApp(app, now=datetime(2030, 1, 1, tzinfo=UTC)) as in_memory:
        yield in_memory


def test_wait_for_ends_during_retry_delay_of_step(app, jobs, log):
    # Restate 1.8.1: a deadline of 3 s waits for a step's retry delay of 25 s.
    async def call() -> None:
        log.append("call")
        raise raftq.RetryError("busy", delay="25m")

    @app.workflow
    async def order(flow) -> str:
        try:
            await asyncio.wait_for(flow.step(call), 180)
        except TimeoutError:
            return "timed out"
        return "called"

    handle = order.enqueue()
    jobs.advance("179s")
    assert handle.status().state != "finished"
    jobs.advance("1s")
    assert handle.result() == "timed out"
    jobs.advance("1h")
    assert log == ["call"]


def test_step_starts_once_beside_failing_step(app, jobs, log):
    # Restate 1.8.1: a good step with one attempt starts five times beside a failing one.
    has_failed = asyncio.Event()

    async def good() -> None:
        log.append("good")
        await has_failed.wait()
        await settle()  # the worker handles the failure while this step runs

    async def flaky() -> None:
        log.append("flaky")
        has_failed.set()
        if log.count("flaky") < 5:
            raise raftq.RetryError("busy", delay="1s")

    @app.workflow
    async def order(flow) -> None:
        await asyncio.gather(
            flow.options(attempts=1).step(good), flow.options(attempts=5).step(flaky)
        )

    handle = order.enqueue()
    jobs.advance("1m")
    assert handle.status().state == "finished"
    assert (log.count("good"), log.count("flaky")) == (1, 5)


def test_patched_is_true_in_new_workflow_after_parallel_steps_and_retries(app, jobs, log):
    # Rivet 3.0.0: after parallel steps and a retry, a new workflow takes the old version's path.
    answers = []  # of all replays

    async def flaky(name: str) -> None:
        log.append(name)
        if log.count(name) == 1:
            raise raftq.RetryError("busy", delay="1m")

    @app.workflow
    async def order(flow) -> None:
        async def branch(name: str) -> None:
            await flow.step(flaky, name)
            answers.append(flow.patched(name))
            await flow.step(str, name)

        await asyncio.gather(branch("left"), branch("right"))
        await branch("joined")
        await flow.sleep("1m")

    handle = order.enqueue()
    for _ in range(4):
        jobs.advance("1m")  # each call starts a new worker, which replays the journal
    assert handle.status().state == "finished"
    assert len(answers) > 3
    assert all(answers)


def test_schedule_does_not_repeat_deleted_run(app, jobs, log):
    # firm-queue 1.0.0: deleting a finished run fires its schedule again.
    @app.job(schedule="@hourly", keep="1d")
    async def report() -> None:
        log.append(raftq.current_job().id)

    jobs.advance("61m")
    (run,) = app.client.tasks(id=log)
    app.client.modify(deletes=[run.delete(force=True)])
    jobs.advance("58m")
    assert len(log) == 1
    jobs.advance("1m")
    assert len(log) == 2


@pytest.mark.asyncio
async def test_schedule_is_not_doubled_by_worker_that_starts_during_run(app, jobs, log):
    # django-dbtasks 0.5.0: a worker that starts during a run doubles the schedule.
    may_end = asyncio.Event()

    @app.job(schedule="@hourly")
    async def report() -> None:
        log.append(raftq.current_job().created.hour)
        await may_end.wait()

    await jobs.aadvance()
    jobs.queue.clock.jump(HOUR_MS)
    async with jobs.queue.async_client() as client:
        old_worker = app.worker(client=client)
        async with serving(old_worker) as old_serving:
            await until(lambda: log)
            old_worker.stop()
            async with serving(app.worker(client=client)):
                await settle()
                may_end.set()
                await old_serving
    await jobs.aadvance("2h")
    assert log == [1, 2, 3]


def test_delay_outlasts_short_retention(app, jobs, log):
    # threadmill 0.8.4: the retention of results also deletes delayed tasks.
    @app.job(keep="1m", expires="1m", history="1h")
    async def remind(text: str) -> None:
        log.append(text)

    remind.options(delay="400d").enqueue("later")
    finished = remind.enqueue("now")
    jobs.advance("399d")
    assert app.client.tasks(id=finished.id) == []
    assert log == ["now"]
    jobs.advance("1d")
    assert log == ["now", "later"]


def test_rate_does_not_inherit_usage_of_rate_per_group(app, jobs, log):
    # pyrate-limiter 4.6.0: a second rate inherits the first one's usage, and blocks for 12 hours.
    @app.job(rate_per_group="2/h")
    async def call(tenant: str) -> None:
        log.append(tenant)

    for _ in range(2):
        call.options(group="acme").enqueue("acme")
    jobs.advance()
    app.client.configure(call.queue, rate="1/s")
    for tenant in ("globex", "initech"):
        call.options(group=tenant).enqueue(tenant)
    jobs.advance()
    assert len(log) == 2
    jobs.advance("1s")
    assert sorted(log) == ["acme", "globex", "initech"]
    jobs.advance("29m")
    assert log.count("acme") == 1
    jobs.advance("1m")
    assert log.count("acme") == 2


def test_batch_job_stores_results_that_are_too_large_only_together(app, jobs, log):
    # outbox-sqs 0.1.1: items that are too large only together fail together.
    result_bytes = 1_300_000

    @app.batch_job(size=32, wait="1s", keep="1h")
    async def render(pages: list[int]) -> list[str]:
        log.append(len(pages))
        return [str(page).ljust(result_bytes) for page in pages]

    handles = [render.enqueue(page) for page in range(32)]
    jobs.advance("1s")
    assert log == [32]
    for page, handle in enumerate(handles):
        result = handle.result()
        assert (result.rstrip(), len(result)) == (str(page), result_bytes)


@pytest.mark.parametrize(
    "error",
    [OSError("down"), raftq.RetryError("busy"), raftq.Snooze("1s"), raftq.Reject("declined")],
    ids=lambda error: type(error).__name__,
)
def test_cancelled_job_stays_cancelled_after_error(app, jobs, log, error):
    # Payload 3.90.2: an error after a cancellation makes the job runnable again.
    @app.job(keep="1d")
    async def export() -> None:
        log.append("export")
        with suppress(asyncio.CancelledError):
            await handle.acancel()
        raise error

    handle = export.enqueue()
    jobs.advance("1h")
    assert (handle.status().state, log) == ("cancelled", ["export"])


def test_each_schedule_of_one_function_fires(app, jobs, log):
    # Payload 3.90.2: only the first of a task's two schedules fires.
    @app.job
    async def report(name: str) -> None:
        log.append((name, jobs.queue.clock.time_ms() // HOUR_MS % 24))

    report.options(key="morning").schedule("0 9 * * *", "morning")
    report.options(key="evening").schedule("0 17 * * *", "evening")
    jobs.advance("2d")
    assert log == [("morning", 9), ("evening", 17)] * 2


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_worker_is_idle_behind_head_of_group_in_backoff(app, jobs, log):
    # TanStack offline-transactions 1.0.53: a second item turns the first one's backoff into a busy loop.
    @app.job(order="strict", backoff="1h")
    async def sync(number: int) -> None:
        log.append(number)
        raise OSError("down")

    async def requests_in_ten_minutes() -> int:
        async with jobs.queue.async_client() as client, serving(app.worker(client=client)):
            await jobs.queue.clock.advance(0)
            with patch.object(jobs.queue, "_call", wraps=jobs.queue._call) as call:
                await jobs.queue.clock.advance(600_000)
            return call.call_count

    await sync.options(group="acme").aenqueue(0)
    await jobs.aadvance()
    alone = await requests_in_ten_minutes()
    for number in range(1, 4):
        await sync.options(group="acme").aenqueue(number)
    assert 0 < await requests_in_ten_minutes() <= alone
    assert log == [0]


def test_next_attempt_sees_empty_progress(app, jobs, log):
    # doit 0.37.0: an empty result is not recorded, so the one before it stays.
    values = [5, 0, "x", "", [1], [], True, False, 7, None]

    @app.job(backoff="1s")
    async def convert() -> None:
        job = raftq.current_job()
        log.append(job.progress)
        if len(log) <= len(values):
            job.progress = values[len(log) - 1]
            raise OSError("down")

    convert.enqueue()
    jobs.advance("1d")
    assert repr(log) == repr([None, *values])  # because 0 == False


def test_replacement_does_not_inherit_progress(app, jobs, log):
    # Kedro 1.7.0: a resumed run continues from half an output.
    @app.job(backoff="1h")
    async def convert(file: str) -> None:
        job = raftq.current_job()
        log.append((file, job.progress))
        if file == "old":
            job.progress = 400
            raise OSError("down")

    old = convert.options(key="book").enqueue("old")
    jobs.advance()
    assert old.status().progress == 400
    convert.options(key="book", replace=True).enqueue("new")
    jobs.advance("2h")
    assert log == [("old", None), ("new", None)]


def test_cancelling_waiting_jobs_frees_no_slot(app, jobs, log):
    # aiojobs 1.4.0: each cancelled waiting job starts another one, beyond the limit.
    running = set()

    @app.job(max_running=1)
    async def render(number: int) -> None:
        running.add(number)
        if not log:
            for waiting in [it for index, it in enumerate(handles) if index != number][:5]:
                await waiting.acancel()
        await settle()  # the worker has free slots, and could start another job now
        log.append(len(running))
        running.remove(number)

    handles = [render.enqueue(number) for number in range(20)]
    jobs.advance()
    assert log == [1] * 15


def test_rate_is_not_refilled_by_new_worker_or_other_setting(app, jobs, log):
    # diskcache 5.6.4: each import of a throttled function refills its bucket.
    @app.job(rate="3/h", burst=3)
    async def call() -> None:
        log.append("call")

    for _ in range(10):
        call.enqueue()
    for _ in range(3):
        jobs.advance()  # starts a new worker
    for setting in ({"max_tasks": 100}, {"paused": True}, {"paused": False}):
        app.client.configure(call.queue, **setting)
        jobs.advance()
    assert len(log) == 3
    jobs.advance("20m")
    assert len(log) == 4


def test_dependent_keeps_its_priority_over_backlog(app, jobs, log):
    # GigQ 0.5.1: a job with dependencies runs after all others, whatever its priority.
    @app.job(max_running=1, order="priority")
    async def work(name: str) -> None:
        log.append(name)

    for _ in range(10):
        work.enqueue("backlog")
    charge = work.options(priority=9).enqueue("charge")
    work.options(priority=9, after=[charge]).enqueue("ship")
    jobs.advance()
    assert log == ["charge", "ship"] + ["backlog"] * 10


def test_dependents_run_after_requeued_dependency_succeeds(app, jobs, log):
    # Slurm 22.05.8: a job array stays failed even if its failed element succeeds after a requeue.
    @app.job(keep="1d")
    async def work(name: str) -> None:
        log.append(name)
        if log == ["flaky"]:
            raise raftq.Reject("declined")

    flaky, slow = work.enqueue("flaky"), work.options(delay="1h").enqueue("slow")
    dependent = work.options(after=[flaky, slow])
    dependent.enqueue("early")
    jobs.advance()
    flaky.requeue()
    jobs.advance("1h")
    dependent.enqueue("late")
    jobs.advance()
    assert log == ["flaky", "flaky", "slow", "early", "late"]


def test_timeout_excludes_wait_in_queue(app, jobs):
    # plainjob 0.0.14: the time in the queue counts toward a job's timeout.
    @app.job(timeout="1h", attempts=1, keep="1d")
    async def render() -> None:
        await settle()  # an expired timeout would interrupt the job here

    handle = render.enqueue()
    jobs.queue.clock.jump(2 * HOUR_MS)
    jobs.advance()
    assert handle.status().state == "finished"


def test_resumed_queue_runs_backlog_concurrently(app, jobs, log):
    # better-queue 3.8.12: after a pause, the backlog runs serially despite a concurrency of 2.
    pair = asyncio.Barrier(2)

    @app.job(max_running=2)
    async def render() -> None:
        await pair.wait()
        log.append("render")

    @app.job
    def resume() -> None:  # a job, so that the worker is already waiting
        log.append("resume")
        app.client.configure(render.queue, paused=False)

    app.client.configure(render.queue, paused=True)
    for _ in range(10):
        render.enqueue()
    resume.options(delay="1m").enqueue()
    jobs.advance("2m")
    assert log == ["resume"] + ["render"] * 10


@pytest.mark.parametrize("fails", [False, True])
def test_schedule_keeps_arguments_that_were_set_during_run(app, jobs, log, fails):
    # Quartz 2.3.2: the end of a run writes the job's old data over an edit.
    @app.job
    async def sync(url: str) -> None:
        log.append(url)
        if len(log) == 1:
            await acme.aschedule("1h", "new")
            if fails:
                raise raftq.RetryError("busy", delay="90m")

    acme = sync.options(key="acme")
    acme.schedule("1h", "old")
    jobs.advance("3h")
    assert log == ["old", "new", "new"]


def test_schedule_that_is_resumed_after_its_end_has_no_run(app, jobs, log):
    # Quartz 2.3.2: a missed run fires after the end time of its trigger.
    @app.job
    async def report() -> None:
        log.append("report")

    end = datetime(2030, 1, 1, 2, tzinfo=UTC)
    report.options(key="acme").schedule(raftq.Schedule("1h", end=end))
    app.client.schedules.pause(report.queue, "acme")
    jobs.advance("3h")
    app.client.schedules.resume(report.queue, "acme")
    jobs.advance("2h")
    assert (log, app.client.schedules.list()) == ([], [])


def test_schedule_stays_deleted_after_its_run_fails(app, jobs, log):
    # @sap/cds 10.2.2: a failing attempt restores a schedule that was deleted while it ran.
    # cron-schedule 6.0.0: a task that has cancelled its own schedule keeps running.
    @app.job(attempts=3, backoff="1s")
    async def report() -> None:
        log.append(raftq.current_job().id)
        if len(log) == 1:
            await report.aunschedule("acme")
        raise OSError("down")

    report.options(key="acme").schedule("1h")
    jobs.advance("4h")
    assert (log, app.client.schedules.list()) == ([log[0]] * 3, [])


def test_schedule_keeps_its_time_of_day_after_retry(app, jobs, log):
    # django-background-tasks 1.2.8: the next repetition counts from the last retry, so a failure moves all later runs.
    @app.job(schedule="1d")
    async def report() -> None:
        log.append(jobs.queue.clock.time_ms() % (24 * HOUR_MS) / HOUR_MS)
        if len(log) == 1:
            raise raftq.RetryError("busy", delay="3h")

    jobs.advance("3d")
    assert log == [0, 3, 0, 0]


def test_schedule_runs_each_night_although_its_runs_cross_midnight(app, jobs, log):
    # django-cron 0.6.0: a run counts for the day on which it ends, so such a job runs only every second night.
    async def note() -> None:
        log.append(datetime.fromtimestamp(jobs.queue.clock.time_ms() / 1_000, UTC))

    @app.workflow(schedule=raftq.Schedule("30 23 * * *", overlap=False))
    async def backup(flow) -> None:
        await flow.sleep("40m")
        await flow.step(note)

    jobs.advance("145h")
    assert log == [datetime(2030, 1, day, 0, 10, tzinfo=UTC) for day in range(2, 8)]


def test_schedule_is_not_blocked_by_yearly_one_that_was_set_later(app, jobs, log):
    # cron-schedule 6.0.0: a yearly task blocks a task that was registered before it.
    @app.job
    async def report(name: str) -> None:
        log.append(name)

    report.options(key="often").schedule("* * * * *", "often")
    report.options(key="yearly").schedule("0 0 1 7 *", "yearly")
    jobs.advance("10m")
    assert log == ["often"] * 10


def test_expired_jobs_take_no_slot_and_no_rate(app, jobs, log):
    # p-ratelimit 1.0.1: calls that time out while they wait still count against the concurrency limit.
    @app.job(max_running=1, rate="1/m", burst=1)
    async def call(name: str) -> None:
        log.append(name)

    call.enqueue("first")
    jobs.advance()
    for _ in range(5):
        call.options(expires="10s").enqueue("expired")
    jobs.advance("1m")
    for _ in range(2):
        call.enqueue("later")
    jobs.advance("61s")
    assert log == ["first", "later", "later"]


def test_renew_reports_task_lost_after_rival_has_released_it(app, jobs):
    # aioredlock 0.7.3: an expired lock can be extended although a rival has held it in between.
    app.client.put("locks")
    (task,) = app.client.claim("locks", lease="10s")
    jobs.queue.clock.jump(11_000)
    with jobs.queue.client() as rival:
        assert rival.release(*rival.claim("locks"))
    assert [lost.id for lost in app.client.renew([task]).lost] == [task.id]


def test_job_that_replaces_itself_keeps_its_delay_after_failure(app, jobs, log):
    # @sap/cds 10.2.2: once a self-scheduling poller has failed, any other message makes it run.
    @app.job(attempts=3, backoff="1s")
    async def poll() -> None:
        log.append(jobs.queue.clock.time_ms() // HOUR_MS % 24)
        if len(log) % 2:
            raise OSError("down")
        await poll.options(key="feed", replace=True, delay="1h").aenqueue()

    @app.job
    async def other() -> None:
        pass

    poll.options(key="feed").enqueue()
    other.options(delay="30m").enqueue()
    jobs.advance("210m")
    assert log == [0, 0, 1, 1, 2, 2, 3, 3]


def test_replacement_does_not_inherit_attempts_or_backoff(app, jobs, log):
    # @sap/cds 10.2.2: a rescheduled task takes over the attempt count of the one that it replaces.
    @app.job(attempts=3, backoff="1m")
    async def sync(name: str) -> None:
        log.append(name)
        raise OSError("down")

    sync.options(key="acme").enqueue("old")
    jobs.advance()
    sync.options(key="acme", replace=True, delay="1d").enqueue("new")
    jobs.advance("23h")
    assert log == ["old"]
    jobs.advance("2h")
    assert log == ["old", "new", "new", "new"]


def test_failures_do_not_add_up_across_jobs_with_one_key(app, jobs, log):
    # better-queue 3.8.12: an id keeps its failure count after a success.
    @app.job(attempts=2, backoff="1s", keep="1d")
    async def sync(number: int) -> None:
        log.append(number)
        if log.count(number) == 1:
            raise OSError("down")

    for number in range(3):
        handle = sync.options(key="acme", replace=True).enqueue(number)
        jobs.advance("1m")
        assert (handle.status().state, log.count(number)) == ("finished", 2)


@pytest.mark.asyncio
async def test_restarted_node_wakes_claim_for_delayed_task():
    # @sap/cds 10.2.2: after a restart, a delayed task has no timer, and waits for other traffic.
    node = RaftNode(VirtualDisk())
    async with started(node.backend) as service:
        await ask(service, "modify", inserts=[{"queue": "q", "id": "late", "delay_ms": 20_000}])
    node = node.next_incarnation()
    async with started(node.backend) as service:
        node.clocks.pass_ms(19_999)  # the node's timer runs in real time
        claim = asyncio.create_task(ask(service, "claim", queues=["q"], wait_ms=60_000))
        await settle()
        assert not claim.done()
        node.clocks.pass_ms(1)
        reply = await asyncio.wait_for(claim, 30)  # before the long poll ends by itself
    assert [task.id for task in reply.tasks] == ["late"]
