"""The node's scheduler on a manual clock: limits, errors, and what clients may do to its tasks."""

import asyncio
from datetime import timedelta, timezone
from types import SimpleNamespace

import pytest
import pytest_asyncio
from msgspec import json
from tests.support.in_process.services import ask, token
from tests.support.state_machine.moves import Cut

from raftq.testing import ManualClock
from raftq.wire.names import FUNCTIONS_SUFFIX
from raftq_cluster.auth.tokens import Cap
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.core import operations as op
from raftq_cluster.service.consumer import BATCH_SIZE, LEASE_MS
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.schedules import scheduler, stored
from raftq_cluster.service.schedules.scheduler import CLAIMANT
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio
HOUR_MS = 3_600_000
REPORT, SCHEDULES = "/shop/report", "/shop/raftq-schedules"
NAME = {"queue": REPORT, "key": "0"}
SCHEDULER = op.RequestHeader(is_scheduler=True)


class Node:
    def __init__(self) -> None:
        self.clock = ManualClock(100 * HOUR_MS)
        self.backend = MemoryBackend(self.clock.time_ms)
        self.service = Service(self.backend)
        self.service.register_callbacks()

    async def set(self, count=1, client=None, **fields):
        for key in map(str, range(count)):
            fields = {"queue": REPORT, "schedule": "1h"} | fields | {"key": key}
            await ask(client or self.service, "set_schedule", **fields)

    async def after(self, ms):
        """Let time pass, and return the runs."""
        self.clock.jump(ms)
        await self.service.scheduler.sweep()
        return (await ask(self.service, "tasks", queue=REPORT, limit=1_000)).tasks

    async def task(self):
        (task,) = (await ask(self.service, "tasks", queue=SCHEDULES)).tasks
        return task

    async def hold(self):
        """Claim the due schedule, as a scheduler does that is about to enqueue its run."""
        self.clock.jump(HOUR_MS)
        claim = op.Claim(SCHEDULER, CLAIMANT, (SCHEDULES,), LEASE_MS, 1, False)
        await self.service.run([claim])
        assert (await self.task()).claimant == CLAIMANT

    async def problems(self):
        return [(it.kind, it.why) for it in (await ask(self.service, "problems")).problems]


@pytest_asyncio.fixture
async def node():
    node = Node()
    yield node
    await node.service.stop()


async def test_sweep_leaves_one_waiting_run_for_each_schedule_after_weeks_without_workers(node):
    await node.set(150, expires_ms=30 * HOUR_MS, schedule="1d")
    for _ in range(21):
        runs = await node.after(24 * HOUR_MS)
    assert sorted(int(run.schedule) for run in runs) == list(range(150))
    assert {run.scheduled_at for run in runs} == {120 * HOUR_MS}


async def test_sweep_writes_nothing_while_no_schedule_is_due(node):
    await node.set(2)
    await ask(node.service, "pause_schedule", **NAME)
    index = node.service.status().index
    for _ in range(59):
        await node.after(60_000)
    assert node.service.status().index == index
    assert [run.schedule for run in await node.after(60_000)] == ["1"]


async def test_sweep_gives_a_run_the_deadline_of_the_last_missed_time(node):
    await node.set(expires_ms=2 * HOUR_MS)
    (run,) = await node.after(18 * HOUR_MS + 35 * 60_000)
    assert run.expires_ms == 85 * 60_000


async def test_sweep_ignores_the_limits_of_the_app_except_its_pause(node):
    await node.set(5)
    await ask(node.service, "configure", pattern="/shop/*", rate="1/h", max_running=1, paused=True)
    assert await node.after(HOUR_MS) == []
    await ask(node.service, "configure", pattern="/shop/*", paused=False)
    assert len(await node.after(0)) == 5


async def test_sweep_reports_a_run_that_meets_a_full_queue_and_retries_it(node):
    await node.set(2)
    await ask(node.service, "configure", pattern=REPORT, max_tasks=1)
    (first,) = await node.after(HOUR_MS)
    await node.after(HOUR_MS // 2)
    ((kind, why),) = [it for it in await node.problems() if it[0] != "queue_backlog"]
    assert (kind, "max_tasks" in why, REPORT in why) == ("schedule_overdue", True, True)
    await ask(node.service, "modify", deletes=[{"id": first.id, "version": 0}])
    (second,) = await node.after(30_000)
    assert (second.scheduled_at, await node.problems()) == (first.scheduled_at, [])


async def test_sweep_waits_while_the_store_is_full(node, monkeypatch):
    await node.set()
    with monkeypatch.context() as patch:
        patch.setattr(node.service.shared.capacity, "lacks", lambda *_: "memory")
        assert await node.after(HOUR_MS) == []
        await node.problems()  # advances the log time
        node.clock.jump(60_000)
        overdue = ("schedule_overdue", "Their runs are not enqueued: the store is full.")
        assert overdue in await node.problems()
        assert (await ask(node.service, "queues", sort="tasks")).total.demand == 0
    assert len(await node.after(0)) == 1


async def test_sweep_counts_runs_as_new_work_in_the_quota(node):
    node.service.enable_quotas({"shop": Cap(max_tasks=11)})
    await node.set(10)
    assert len(await node.after(HOUR_MS)) == 1


@pytest.mark.parametrize(
    "unknown",
    [
        {"catch_up": 5},
        {"timezone": "Moon/Base", "schedule": "@hourly"},
        {"queue": "/bank/pay"},
        {"due": -5},
        {"keep_ms": 2**70},
    ],
)
async def test_sweep_leaves_a_schedule_that_it_cannot_run_unchanged(node, unknown):
    await node.set()
    task = await node.task()
    value = json.encode(json.decode(task.value) | unknown)
    change = op.Change(task.id, task.version, value=value)
    await node.service.run([op.Modify(SCHEDULER, "newer", changes=[change])])
    for _ in range(12):
        await node.after(HOUR_MS)
    assert bytes((await node.task()).value) == value
    assert [it.name for it in (await ask(node.service, "queues")).queues] == [SCHEDULES]
    assert [kind for kind, _ in await node.problems()] == ["schedule_overdue"]
    await ask(node.service, "schedules")
    assert (await ask(node.service, "delete_schedule", **NAME)).deleted


async def test_sweep_takes_over_the_batch_of_a_dead_node(node):
    await node.set()
    await node.hold()
    assert await node.after(LEASE_MS - 1) == []
    assert len(await node.after(1)) == 1


@pytest.mark.parametrize(
    ("verb", "fields", "values"),
    [
        ("pause_schedule", {}, []),
        ("delete_schedule", {}, []),
        ("resume_schedule", {}, [b"{}"]),
        ("set_schedule", {"schedule": "@yearly", "arguments": {"a": 1}}, [b'{"a":1}']),
    ],
)
async def test_verbs_win_against_the_scheduler(node, verb, fields, values):
    await node.set()
    await node.hold()
    await ask(node.service, verb, **NAME, **fields)
    assert [bytes(run.value) for run in await node.after(LEASE_MS)] == values


async def test_raw_verbs_can_only_read_and_delete_schedules(node):
    await node.set()
    await ask(node.service, "modify", inserts=[{"queue": "/shop/plain", "id": "p"}])
    own, plain = {"id": (await node.task()).id, "version": 0}, {"id": "p", "version": 0}
    attempts = [
        ("modify", {"inserts": [{"queue": SCHEDULES}]}),
        ("modify", {"inserts": [{"queue": f"{SCHEDULES}/err", "err": "timeout"}]}),
        ("modify", {"changes": [own | {"value": 1}]}),
        ("modify", {"changes": [own | {"queue": "/shop/plain"}]}),
        ("modify", {"changes": [plain | {"queue": SCHEDULES}]}),
        ("modify", {"appends": [{"id": own["id"], "claims": 0, "position": 0, "value": 1}]}),
        ("claim", {"queues": [SCHEDULES]}),
        ("move_tasks", {"queue": "/shop/plain", "to": SCHEDULES}),
    ]
    for client in (node.service, token(node.service, "team", "all:/shop/*")):
        for verb, fields in attempts:
            with pytest.raises(Refusal, match="reserved for schedules"):
                await ask(client, verb, **fields)
    await ask(node.service, "modify", deletes=[own])
    assert await node.after(HOUR_MS) == []


async def test_renew_cannot_extend_the_lease_of_the_scheduler(node):
    await node.set()
    await node.hold()
    target = {"id": (await node.task()).id, "version": 1}
    assert (await ask(node.service, "renew", claimant=CLAIMANT, tasks=[target])).renewed == []


async def test_sweep_ignores_a_plain_queue_named_schedules(node):
    await ask(node.service, "modify", inserts=[{"queue": "/shop/schedules", "value": NAME}])
    await node.after(HOUR_MS)
    assert len((await ask(node.service, "claim", queues=["/shop/schedules"])).tasks) == 1


async def test_sweep_is_not_held_back_by_a_task_that_looks_like_a_run(node):
    await node.set(overlap=False)
    await node.set(queue="/evil/report")
    forged = (await ask(node.service, "trigger_schedule", queue="/evil/report", key="0")).id
    move = {"id": forged, "version": 0, "queue": REPORT, "delay_ms": 99 * HOUR_MS}
    await ask(node.service, "modify", changes=[move])
    assert len(await node.after(HOUR_MS)) == 2


async def test_set_schedule_needs_change_on_the_function_records_for_the_schedule_in_code(node):
    web = token(node.service, "web", "insert,read:/shop/*", f"change,delete:{SCHEDULES}")
    await node.set(client=web)
    with pytest.raises(Refusal, match="change on queue /shop/raftq-functions"):
        await ask(web, "set_schedule", queue=REPORT, key="", schedule="1h")


@pytest.mark.parametrize(
    ("verb", "fields", "later"),
    [
        ("resume_schedule", {}, ("pause_schedule", {})),
        ("set_schedule", {"schedule": "1h"}, ("set_schedule", {"schedule": "2h"})),
        ("set_schedule", {"schedule": "1h"}, ("delete_schedule", {})),
    ],
)
async def test_verbs_that_changed_nothing_are_not_applied_by_a_retry(node, verb, fields, later):
    await node.set()
    await ask(node.service, verb, **NAME, **fields, idempotency_key="k")
    await ask(node.service, later[0], **NAME, **later[1])
    expected = await ask(node.service, "schedules")
    await ask(node.service, verb, **NAME, **fields, idempotency_key="k")
    assert await ask(node.service, "schedules") == expected


async def test_pause_schedule_gives_a_retry_the_outcome_of_the_first_attempt(node):
    for _ in range(2):
        with pytest.raises(Refusal, match="has no schedule"):
            await ask(node.service, "pause_schedule", **NAME, idempotency_key="early")
        await node.set()
    await ask(node.service, "pause_schedule", **NAME, idempotency_key="k")
    await ask(node.service, "delete_schedule", **NAME)
    assert (await ask(node.service, "pause_schedule", **NAME, idempotency_key="k")).paused


async def test_sweep_is_not_held_back_by_a_task_with_the_id_of_the_last_run(node):
    await node.set()
    (run,) = await node.after(HOUR_MS)
    await ask(node.service, "modify", deletes=[{"id": run.id, "version": 0}])
    impostor = {"queue": REPORT, "id": run.id, "delay_ms": 99 * HOUR_MS}
    await ask(node.service, "modify", inserts=[impostor])
    assert len(await node.after(HOUR_MS)) == 2


async def test_delete_tasks_deletes_a_schedule_that_has_run_since_the_selection(node):
    await node.set(group="acme")
    selection = {"path": "/shop", "group": "acme", "before": node.clock.time_ms()}
    await node.after(HOUR_MS)
    await ask(node.service, "set_schedule", queue=REPORT, key="later", group="acme", schedule="1h")
    await ask(node.service, "delete_tasks", **selection)
    assert [it.key for it in (await ask(node.service, "schedules")).schedules] == ["later"]


async def test_scheduler_rests_half_of_the_time_after_a_burst(node, monkeypatch):
    clock, rests = ManualClock(), []

    async def full_batch():
        clock.jump(1_000)
        return BATCH_SIZE

    async def sleep(delay_s):
        rests.append(delay_s)
        if len(rests) == 20:
            raise asyncio.CancelledError

    loop = SimpleNamespace(time=clock.monotonic)
    fake = SimpleNamespace(sleep=sleep, get_running_loop=lambda: loop)
    monkeypatch.setattr(scheduler, "asyncio", fake)
    monkeypatch.setattr(node.service.scheduler, "_run_batch", full_batch)
    with pytest.raises(asyncio.CancelledError):
        await node.service.scheduler.run()
    assert rests == [0] * 16 + [1] * 4


async def test_sweep_replaces_a_waiting_run_only_once_after_a_correction(node):
    await node.set(arguments={"month": 1})
    (outdated,) = await node.after(HOUR_MS)
    await node.set(arguments={"month": 2})
    (corrected,) = await node.after(HOUR_MS)
    assert corrected.id != outdated.id
    assert [run.id for run in await node.after(HOUR_MS)] == [corrected.id]


async def test_sweep_with_overlap_does_not_wait_for_a_cancelled_run_to_stop(node):
    record = {"namespace": "/shop" + FUNCTIONS_SUFFIX, "key": "report", "value": {"kind": "job"}}
    await ask(node.service, "modify", doc_inserts=[record])
    await node.set(overlap=True)
    await node.after(HOUR_MS)
    claim = {"queues": [REPORT], "claimant": "w", "lease_ms": 3 * HOUR_MS}
    (run,) = (await ask(node.service, "claim", **claim)).tasks
    await ask(node.service, "cancel", ids=[run.id])
    assert sorted(it.state for it in await node.after(HOUR_MS)) == ["cancelled", "waiting"]


@pytest.mark.parametrize("is_recreated", [False, True])
@pytest.mark.parametrize("released", [0, 1])
async def test_sweep_without_overlap_waits_for_each_running_run(node, released, is_recreated):
    await node.set(overlap=True, arguments={"month": 1})
    runs, claim = [], {"queues": [REPORT], "claimant": "w", "lease_ms": 9 * HOUR_MS}
    for _ in range(2):
        await node.after(HOUR_MS)
        runs += (await ask(node.service, "claim", **claim)).tasks
    release = {"id": runs[released].id, "version": runs[released].version, "delay_ms": 0}
    await ask(node.service, "modify", claimant="w", changes=[release])
    await node.after(1)
    if is_recreated:
        await ask(node.service, "delete_schedule", **NAME)
    await node.set(overlap=False, arguments={"month": 2})
    assert {run.id for run in await node.after(HOUR_MS)} <= {run.id for run in runs}


@pytest.mark.parametrize(
    ("changes", "is_replaced"),
    [
        ({"headers": {"baggage": "tenant=a", "user": "ada"}}, True),
        ({"headers": {"baggage": "tenant=b"}}, True),
        ({"priority": 9}, True),
        ({"keep_ms": 5}, True),
        ({"expires_ms": HOUR_MS}, True),
        ({"history": False}, True),
        ({"overlap": False}, False),
        ({"headers": {"baggage": "tenant=a", "traceparent": "1", "X-B3-SpanId": "1"}}, False),
        ({"headers": {"baggage": "sentry-trace_id=1,tenant=a", "sentry-trace": "1"}}, False),
    ],
)
async def test_set_schedule_replaces_a_waiting_run_that_differs(node, changes, is_replaced):
    fields = {"headers": {"baggage": "tenant=a"}}
    await node.set(**fields)
    (old,) = await node.after(HOUR_MS)
    await node.set(**fields | changes)
    (new,) = await node.after(HOUR_MS)
    assert (new.id != old.id) == is_replaced


@pytest.fixture
def use_rules(monkeypatch):
    """Return a function that gives all zones a UTC offset, as another release of tzdata could."""

    def forget():
        for cached in vars(stored).values():
            getattr(cached, "cache_clear", lambda: None)()

    def use(hours):
        zone = timezone(timedelta(hours=hours))
        monkeypatch.setattr("raftq.wire.schedules.packaged_zone", lambda _name: zone)
        forget()

    yield use
    forget()


@pytest.mark.parametrize("is_set_again", [False, True])
@pytest.mark.parametrize("changed_after_h", [1, 4, 5])
@pytest.mark.parametrize("new_offset_h", [0, 2])
@pytest.mark.parametrize(("text", "count"), [("0 9 * * *", 2), ("0 * * * *", 32)])
async def test_sweep_repeats_and_skips_no_run_after_a_change_of_tzdata(
    node, use_rules, text, count, new_offset_h, changed_after_h, is_set_again
):
    use_rules(1)
    await node.set(schedule=text, timezone="Africa/Casablanca")  # at 4:00 UTC
    for hour in range(32):
        if hour == changed_after_h:
            use_rules(new_offset_h)
        if is_set_again:
            await node.set(schedule=text, timezone="Africa/Casablanca")
        runs = await node.after(HOUR_MS)
        await ask(node.service, "claim", queues=[REPORT], claimant="w", lease_ms=48 * HOUR_MS)
    assert len(runs) == count


async def test_set_schedule_repairs_a_due_time_from_a_clock_that_was_ahead(node):
    ahead = Node()
    await ahead.set()
    await ahead.after(8 * HOUR_MS)
    await node.backend.import_state(Cut([list(it) async for it in ahead.backend.export()]))
    await node.set()
    assert (await node.task()).at == 101 * HOUR_MS
