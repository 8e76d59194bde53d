"""Leases: batched renewal, lease loss, and pinning before a commit."""

import asyncio

import pytest
from tests.support.client.workers import Held, serving
from tests.support.waiting import until

import raftq
from raftq import AsyncClient, Insert, Modification, Worker
from raftq.worker.leases.leases import LeaseKeeper
from raftq.worker.stats import WorkerStats
from raftq.worker.worker import control_of

LEASE_MS = 6_000


class RenewalCounter:
    """Counts the calls that renew, by the log index they leave."""

    def __init__(self, client: AsyncClient) -> None:
        self.batches: list[int] = []
        renew = client.renew

        async def counted(tasks, *args, **kwargs):
            self.batches.append(len(tasks))
            return await renew(tasks, *args, **kwargs)

        client.renew = counted


@pytest.mark.asyncio
async def test_renewal_batches_all_tasks_in_one_call(client, clock):
    renewals = RenewalCounter(client)
    handler = Held()
    await client.put_many(Insert("q") for _ in range(5))
    worker = Worker(client, "q", handler=handler, concurrency=10, lease=LEASE_MS / 1_000)
    async with serving(worker):
        await until(lambda: len(handler.started) == 5)
        await clock.advance(LEASE_MS // 2)
        assert renewals.batches == [5]


@pytest.mark.asyncio
async def test_renewal_includes_tasks_claimed_slightly_later(client, clock):
    renewals = RenewalCounter(client)
    handler = Held()
    worker = Worker(client, "q", handler=handler, concurrency=10, lease=LEASE_MS / 1_000)
    async with serving(worker):
        for _ in range(3):  # at 0, 0.5 and 1 s: all past a third of the lease at 3 s
            await client.put("q")
            await clock.advance(500)
        await clock.advance(1_500)
        assert renewals.batches == [3]
        await client.put("q")
        await clock.advance(3_000)
        assert renewals.batches == [3, 4]


@pytest.mark.asyncio
async def test_renewal_of_short_lease_is_on_time_beside_long_one(client, clock):
    renewals = RenewalCounter(client)
    handler = Held()
    await client.configure("short", max_lease=LEASE_MS / 1_000)
    worker = Worker(client, "long", "short", handler=handler, concurrency=2, lease="10m")
    async with serving(worker):
        for queue in ("long", "short"):
            await client.put(queue)
            await clock.advance(1)
        await clock.advance(LEASE_MS // 2)
        assert (len(handler.started), renewals.batches) == (2, [1])


@pytest.mark.asyncio
async def test_renewal_is_retried_while_lease_lasts(client, clock, queue):
    for _ in range(3):
        queue.fail_next("renew", raftq.Unavailable("no leader"))
    handler = Held()
    await client.put("q")
    worker = Worker(client, "q", handler=handler, lease=LEASE_MS / 1_000)
    async with serving(worker):
        await clock.advance(LEASE_MS)
        assert (worker.stats.failed_renewals, worker.stats.renewed) == (3, 1)
        assert handler.cancelled == []
        handler.go_on.set()
        await until(lambda: worker.stats.done)


@pytest.mark.asyncio
async def test_renewal_with_unknown_outcome_is_retried_with_same_key(client, clock, queue):
    await client.put("q", id="t")
    handler = Held()
    worker = Worker(client, "q", handler=handler, lease=LEASE_MS / 1_000)
    async with serving(worker):
        await until(lambda: handler.started)
        key = "the.key"
        queue.fail_next("renew", raftq.OutcomeUnknown(idempotency_key=key))
        await clock.advance(4_000)
        # The second attempt used the key, so a third one gets a replay.
        renewed = await client.renew(
            [handler.started[0]], lease=LEASE_MS / 1_000, idempotency_key=key
        )
        assert [task.version for task in renewed.renewed] == [2]
        assert (await client.task("t")).version == 2


@pytest.mark.asyncio
async def test_renewal_counts_lease_from_first_try(client, clock):
    """The retry gets a replay of the first response. Counted from then on, the next renewal could come too late."""
    await client.put("q")
    handler, renew = Held(), client.renew
    began_s = clock.monotonic()

    async def lossy(tasks, *, lease, idempotency_key):
        if clock.monotonic() < began_s + 4.8:  # done at 3 s, but the response is lost
            await renew(tasks, lease=lease, idempotency_key="k")
            raise raftq.OutcomeUnknown(idempotency_key="k")
        client.renew = renew
        return await renew(tasks, lease=lease, idempotency_key=idempotency_key)

    client.renew = lossy
    worker = Worker(client, "q", handler=handler, lease=LEASE_MS / 1_000)
    async with serving(worker):
        await until(lambda: handler.started)
        await clock.advance(5_900)
        assert worker.stats.renewed == 1
        await clock.advance(200)
        assert worker.stats.renewed == 2


@pytest.mark.asyncio
@pytest.mark.slow
async def test_handler_keeps_running_through_outage_of_any_length(client, clock, queue):
    for _ in range(40):
        queue.fail_next("renew", raftq.Unavailable("no leader"))
    handler = Held()
    await client.put("q")
    worker = Worker(client, "q", handler=handler, lease=LEASE_MS / 1_000)
    async with serving(worker):
        await clock.advance(2 * LEASE_MS)
        assert (worker.stats.renewed, handler.cancelled) == (0, [])
        await clock.advance(8 * LEASE_MS)
        assert (worker.stats.renewed > 0, handler.cancelled) == (True, [])
        handler.go_on.set()
        await until(lambda: worker.stats.done)
    assert (worker.stats.claimed, worker.stats.lost) == (1, 0)


@pytest.mark.asyncio
async def test_commit_waits_for_in_flight_renewal(client, clock):
    answer = asyncio.Event()
    renew = client.renew

    async def slow(*args, **kwargs):
        renewed = await renew(*args, **kwargs)
        await answer.wait()
        return renewed

    client.renew = slow
    handler = Held()
    await client.put("q")
    worker = Worker(client, "q", handler=handler, lease=LEASE_MS / 1_000)
    async with serving(worker):
        await clock.advance(LEASE_MS // 2)
        handler.go_on.set()
        await clock.advance(100)
        assert worker.stats.done == 0
        answer.set()
        await until(lambda: worker.stats.done)
    assert worker.stats.lost == 0


@pytest.mark.asyncio
async def test_lost_lease_cancels_on_dependency(client, clock):
    thinking = Held()

    async def work(_):
        return Modification(depends=[raftq.Target("nowhere", 1)])

    async def on_dependency(task, _error):
        return await thinking(task)

    await client.put("q", id="t")
    worker = Worker(client, "q", handler=work, on_dependency=on_dependency, lease=LEASE_MS / 1_000)
    async with serving(worker):
        await until(lambda: thinking.started)
        await client.delete(await client.task("t"))
        await clock.advance(LEASE_MS // 2)
        assert len(thinking.cancelled) == worker.stats.lost == 1


@pytest.mark.asyncio
async def test_second_claim_of_a_task_stops_its_first_handler(client):
    """After a restore, the new claim can have the version of the old one, so the node would accept both handlers."""
    handler = Held()
    await client.put("q")
    worker = Worker(client, "q", handler=handler, concurrency=2)
    async with serving(worker):
        await until(lambda: handler.started)
        await client.modify(changes=[handler.started[0].change(delay=0)])
        await until(lambda: len(handler.started) == 2)
        handler.go_on.set()
        await until(lambda: worker.stats.done)
        assert handler.cancelled == handler.started[:1]


@pytest.mark.asyncio
async def test_renewal_skips_task_being_committed(client, clock, queue):
    renewals = RenewalCounter(client)
    handler = Held()
    await client.put("q")
    worker = Worker(client, "q", handler=handler, lease=0.4)
    async with serving(worker):
        await until(lambda: handler.started)
        for _ in range(4):
            queue.fail_next("modify", raftq.Unavailable("no leader"))
        handler.go_on.set()
        await clock.advance(350)
        assert worker.stats.commit_retries >= 2
        assert renewals.batches == []
        await clock.advance(5_000)
        assert worker.stats.done == 1


@pytest.mark.asyncio
async def test_renewal_separates_lost_from_renewed_tasks(client, clock):
    handler = Held()
    await client.put_many([Insert("q", id="kept"), Insert("q", id="gone")])
    worker = Worker(client, "q", handler=handler, concurrency=2, lease=LEASE_MS / 1_000)
    async with serving(worker):
        await until(lambda: len(handler.started) == 2)
        (gone,) = (task for task in handler.started if task.id == "gone")
        await client.delete(gone)
        await clock.advance(LEASE_MS // 2)
        assert [task.id for task in handler.cancelled] == ["gone"]
        handler.go_on.set()
        await until(lambda: worker.stats.done)
    assert (worker.stats.done, worker.stats.lost) == (1, 1)


@pytest.mark.asyncio
async def test_renewal_resumes_after_rejected_commit_despite_longer_lease(
    client, clock, queue, monkeypatch
):
    thinking, working, may_commit = Held(), Held(), asyncio.Event()
    modify = client.modify

    async def modify_later(**parts):
        await may_commit.wait()
        return await modify(**parts)

    async def work(task):
        if task.id == "second":
            return await working(task)
        return Modification(depends=[raftq.Target("nowhere", 1)])

    async def on_dependency(task, _error):
        return await thinking(task)

    await client.put("q", id="first")
    monkeypatch.setattr(client, "modify", modify_later)
    worker = Worker(
        client,
        "q",
        handler=work,
        on_dependency=on_dependency,
        concurrency=2,
        lease=LEASE_MS / 1_000,
    )
    async with serving(worker):
        await clock.advance(LEASE_MS // 2 + 1)
        async with queue.async_client("other") as other:
            await other.put("q", id="second")
        await until(lambda: working.started)
        await clock.advance(1)
        may_commit.set()
        await until(lambda: thinking.started)
        await clock.advance(LEASE_MS // 2 - 2)
        # The worker waits for a third task, and would get the first one again.
        assert worker.stats.claimed == 2


@pytest.mark.asyncio
async def test_renewal_is_immediate_after_unsuccessful_fallback(client, clock):
    await client.put_many([Insert("short"), Insert("long")])
    counts = WorkerStats()
    leases = LeaseKeeper(client, LEASE_MS / 1_000, clock, counts)
    leases.table.hold(*await client.claim("long", lease="10m"))
    leases.table.hold(*await client.claim("short", lease=LEASE_MS / 1_000))
    await clock.advance(4_000)
    taken = leases.table.begin_fallback(5 / 8)
    renewing = asyncio.create_task(leases.run())
    await clock.advance(0)  # the loop now sleeps until the long lease is due
    leases.table.end_fallback(taken, renewed=[])
    leases.table.resume_after_fallback()
    await clock.advance(0)
    renewing.cancel()
    await asyncio.wait({renewing})
    assert counts.renewed == 1


@pytest.mark.asyncio
async def test_forbidden_renewal_stops_only_handlers_of_that_queue(client, clock):
    handler, renew = Held(), client.renew

    async def without_the_right(tasks, **options):
        if any(task.queue == "taken" for task in tasks):
            raise raftq.PermissionDenied("this needs the permission claim on queue taken")
        return await renew(tasks, **options)

    client.renew = without_the_right
    await client.put_many([Insert("kept"), Insert("taken")])
    worker = Worker(client, "kept", "taken", handler=handler, concurrency=2, lease=LEASE_MS / 1_000)
    async with serving(worker):
        await until(lambda: len(handler.started) == 2)
        await clock.advance(LEASE_MS // 2)
        assert [task.queue for task in handler.cancelled] == ["taken"]
        handler.go_on.set()
        await until(lambda: worker.stats.done)
    assert (worker.stats.renewed, worker.stats.lost) == (1, 1)


@pytest.mark.asyncio
async def test_renewal_adapts_to_lease_shortened_by_queue(client, clock):
    handler, renew, times = Held(), client.renew, []

    async def timed(tasks, **options):
        times.append(clock.monotonic())
        await clock.sleep(0.5)
        return await renew(tasks, **options)

    client.renew = timed
    await client.put("q")
    async with serving(Worker(client, "q", handler=handler, lease="60s")):
        await until(lambda: handler.started)
        await client.configure("q", max_lease="10s")
        await clock.advance(36_000)
        seen = list(times)
        handler.go_on.set()
        await clock.advance(1_000)
    assert [round(time - seen[0]) for time in seen] == [0, 5]


@pytest.mark.asyncio
async def test_plain_worker_stops_cancelled_job_and_releases_it(client, clock):
    handler = Held()
    (job,) = (await client.modify(inserts=[Insert("q", kind="job")])).inserted
    async with serving(Worker(client, "q", handler=handler)):
        await until(lambda: handler.started)
        await client.modify(changes=[(await client.task(job.id)).change(cancel="no")])
        await clock.advance(16_000)
        ended = await client.task(job.id)
    assert (ended.queue, ended.state) == ("q/done/gc=0", "cancelled")


@pytest.mark.asyncio
async def test_shutdown_gives_up_releasing_task_that_was_deleted(client, monkeypatch):
    handler, read, reads = Held(), client.tasks, []

    async def read_once(**selection):
        reads.append(selection)
        assert len(reads) == 1
        return await read(**selection)

    await client.put("q")
    worker = Worker(client, "q")
    control_of(worker).handle("q", handler, follows_changes=True)
    async with serving(worker) as running:
        await until(lambda: handler.started)
        await client.delete(*await client.tasks("q"))
        monkeypatch.setattr(client, "tasks", read_once)
        worker.stop_now()
        await running
    assert (len(reads), worker.stats.lost) == (1, 1)


@pytest.mark.asyncio
async def test_renewal_is_not_blocked_by_other_shard_being_down(client, clock):
    renew = client.renew

    async def as_the_router(tasks, **options):
        if available := [task for task in tasks if task.queue == "up"]:
            return await renew(available, **options)
        return await asyncio.Event().wait()

    client.renew = as_the_router
    await client.put_many([Insert("up"), Insert("down")])
    counts = WorkerStats()
    leases = LeaseKeeper(client, LEASE_MS / 1_000, clock, counts)
    for name in ("up", "down"):
        leases.table.hold(*await client.claim(name, lease=LEASE_MS / 1_000))
    renewing = asyncio.create_task(leases.run())
    await clock.advance(LEASE_MS + 100)
    renewing.cancel()
    await asyncio.wait({renewing})
    assert counts.renewed == 2


@pytest.mark.asyncio
async def test_forbidden_renewal_of_one_task_keeps_other_leases_of_queue(client, clock):
    handler, renew = Held(), client.renew

    async def after_a_move(tasks, **options):
        if any(task.id == "moved" for task in tasks):  # the node looks at the task's current queue
            raise raftq.PermissionDenied("this needs the permission claim on queue q/err")
        return await renew(tasks, **options)

    client.renew = after_a_move
    await client.put_many([Insert("q", id=id_) for id_ in ("a", "moved", "b")])
    worker = Worker(client, "q", handler=handler, concurrency=3, lease=LEASE_MS / 1_000)
    async with serving(worker):
        await until(lambda: len(handler.started) == 3)
        await clock.advance(LEASE_MS // 2)
        await until(lambda: worker.stats.renewed + worker.stats.lost == 3)
        handler.go_on.set()
    assert [task.id for task in handler.cancelled] == ["moved"]
