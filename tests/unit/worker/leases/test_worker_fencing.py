"""A lease follows only its own claim, and what its handler sets is written."""

import asyncio
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from tests.support.client.workers import Held, serving
from tests.support.waiting import until

from raftq import (
    DependencyError,
    Insert,
    Modification,
    OutcomeUnknown,
    Overloaded,
    PermissionDenied,
    Target,
    Unavailable,
    Worker,
)
from raftq.transport.api import UPLOAD_MODE, WAITS_FOR_CAPACITY, UploadNeeded
from raftq.transport.uploads import upload_timeout_s
from raftq.wire.names import MAX_LEASE_MS
from raftq.worker.leases.blocked_loop import _read_held_tasks
from raftq.worker.leases.leases import LeaseKeeper
from raftq.worker.stats import WorkerStats
from raftq.worker.worker import control_of

pytestmark = pytest.mark.asyncio


async def held_lease(client, clock):
    await client.put("q")
    leases = LeaseKeeper(client, 30, clock, WorkerStats())
    (task,) = await client.claim("q")
    return leases, leases.table.hold(task)


async def test_late_run_commits_nothing_after_another_worker_has_finished(client, other, clock):
    """Jobs and workflows follow changes, so they read the task's new version after a conflict."""
    handler = Held(Modification(inserts=[Insert("results", "late")]))
    await client.put("q")
    worker = Worker(client, "q", concurrency=1)
    control_of(worker).handle("q", handler, follows_changes=True)
    async with serving(worker):
        await until(lambda: handler.started)
        await client.modify(changes=[handler.started[0].change(delay=0)])
        (task,) = await other.claim("q")
        await other.modify(changes=[task.change(queue="done")], inserts=[Insert("results", "own")])
        handler.go_on.set()
        await until(lambda: worker.stats.lost or worker.stats.done)
    assert [task.value for task in await other.tasks("results")] == ["own"]


async def test_end_of_an_old_run_leaves_the_lease_of_the_new_claim(client, clock):
    leases, old = await held_lease(client, clock)
    await clock.advance(31_000)
    new = leases.table.hold(*await client.claim("q"))
    leases.table.drop(old)
    assert (list(leases.table), old.end_reason) == ([new], "lost")
    leases.table.drop(new)
    assert list(leases.table) == []


async def test_commit_cannot_pin_a_lease_that_the_fallback_thread_renews(client, clock):
    leases, lease = await held_lease(client, clock)
    assert leases.table.begin_fallback(0) == [lease]
    assert not lease.is_idle()
    assert not leases.table.try_pin(lease)


async def test_late_response_of_the_fallback_thread_does_not_lower_the_version(client, clock):
    leases, lease = await held_lease(client, clock)
    taken = leases.table.begin_fallback(0)
    renewed = (await client.renew([lease.task])).renewed
    lease.task = newest = (await client.renew(renewed)).renewed[0]
    leases.table.end_fallback(taken, renewed)
    assert lease.task.version == newest.version


async def test_progress_of_a_handler_keeps_the_count_of_expired_leases(client, other, clock):
    await client.put("q")
    await other.claim("q", lease=1)
    await clock.advance(2_000)
    leases = LeaseKeeper(client, 30, clock, WorkerStats())
    lease = leases.table.hold(*await client.claim("q"))
    lease.context.change_value("half done")
    await asyncio.wait_for(leases.writer._write([lease]), 10)
    assert [(it.value, it.expired_leases) for it in await client.tasks("q")] == [("half done", 1)]


async def test_read_again_loses_task_that_another_client_has_released(client, other, clock):
    leases, lease = await held_lease(client, clock)
    lease.follows_changes = True
    await clock.advance(31_000)
    await other.modify(changes=[lease.task.change(queue="done")])
    await leases.requests.read_again([lease])
    assert lease.end_reason == "lost"


async def test_write_expired_leases_loses_lease_without_permission(client, clock, queue):
    leases, lease = await held_lease(client, clock)
    queue.fail_next("modify", PermissionDenied("no"))
    await leases.writer.write_expired_leases(lease, 1)
    assert (lease.end_reason, lease.task.expired_leases) == ("lost", 0)


@pytest.mark.parametrize(
    ("event", "is_stored"),
    [("nothing", True), ("change", True), ("deletion", False), ("refusal", False)],
)
async def test_write_with_returns_whether_it_was_applied(client, clock, event, is_stored):
    async def commit(change):
        try:
            await client.modify(
                changes=[change], depends=[Target("gone", 1)] * (event == "refusal")
            )
        except DependencyError as error:
            return error
        return None

    leases, lease = await held_lease(client, clock)
    lease.follows_changes = True
    if event == "change":
        await client.renew([lease.task])
    if event == "deletion":
        await client.modify(deletes=[lease.task])
    assert await leases.writer.write_with(lease.task, {"progress": 1}, commit) == is_stored
    assert lease.has_unwritten() != is_stored
    lease.end("lost")
    assert not await leases.writer.write_with(lease.task, {"progress": 2}, commit)


async def test_refused_value_does_not_keep_another_from_being_written(client, clock):
    leases, bad = await held_lease(client, clock)
    await client.put("q")
    good = leases.table.hold(*await client.claim("q"))
    bad.context.change_value(object())
    good.context.change_value("written")
    await leases.writer._write([bad, good])
    assert (await client.task(good.task.id)).value == "written"


async def test_lease_without_a_run_is_lost_after_any_change_or_cancellation(client, clock):
    """The Celery transport holds such leases."""
    leases, changed = await held_lease(client, clock)
    await client.renew([changed.task])
    await leases.requests.read_again([changed])
    assert changed.end_reason == "lost"
    cancelled = leases.table.hold(changed.task)
    cancelled.task = replace(cancelled.task, cancelled=True)
    cancelled.check_cancelled()
    assert cancelled.end_reason == "lost"


async def test_cancelled_lease_writes_neither_value_nor_status(client, clock):
    _, lease = await held_lease(client, clock)
    lease.channel.change_status({"status": None})
    assert lease.has_unwritten()
    lease.context.change_value("late")
    lease.is_cancelled = True
    assert not lease.has_unwritten()


async def test_newest_task_has_what_the_handler_has_set(client, clock):
    _, lease = await held_lease(client, clock)
    for value in ("text", b"bytes"):
        lease.context.change_value(value)
        assert lease.newest_task().value == value
    lease.channel.change_contents(job_header={"progress": 1})
    assert lease.newest_task().job_header == {"progress": 1}


async def test_run_raises_the_bug_that_has_ended_a_renewal(client, clock, queue):
    leases, _ = await held_lease(client, clock)
    queue.fail_next("renew", ZeroDivisionError())
    running = asyncio.create_task(leases.run())
    await clock.advance(15_000)
    assert isinstance(running.exception(), ZeroDivisionError)


async def test_each_value_from_a_thread_is_written(client, clock):
    leases, lease = await held_lease(client, clock)
    running = asyncio.create_task(leases.run())
    for value in (1, 2):
        await clock.advance(1_000)
        await asyncio.to_thread(lease.context.change_value, value)
        await clock.advance(0)
        assert (await client.task(lease.task.id)).value == value
    running.cancel()


async def test_write_of_a_job_keeps_the_lease_after_another_change(client, clock):
    leases, lease = await held_lease(client, clock)
    lease.follows_changes = True
    await client.renew([lease.task])
    lease.context.change_value("half done")
    await leases.writer._write([lease])
    assert (lease.end_reason, lease.task.version) == (None, 2)


async def claimed_again_after_restore(client, clock):
    """Return a pinned lease, and that of a later claim with the same version and number of claims."""
    leases, old = await held_lease(client, clock)
    old.follows_changes = True
    assert leases.table.try_pin(old)
    return leases, old, leases.table.hold(old.task)


async def test_still_held_omits_the_lease_of_an_earlier_run(client, clock):
    leases, old, new = await claimed_again_after_restore(client, clock)
    assert leases.table.still_held([old, new]) == [new]
    new.end("lost")
    assert leases.table.still_held([old, new]) == []


async def test_read_again_gives_an_earlier_run_no_version_of_the_later_one(client, clock):
    leases, old, new = await claimed_again_after_restore(client, clock)
    await client.renew([new.task])
    await leases.requests.read_again([old])
    assert (old.end_reason, old.task.version, new.end_reason) == ("lost", 1, None)


async def test_read_again_gives_a_run_no_version_of_a_claim_that_is_on_its_way(client, clock):
    leases, lease = await held_lease(client, clock)
    lease.follows_changes = True
    await clock.advance(31_000)
    await client.claim("q")
    await leases.requests.read_again([lease])
    assert (lease.end_reason, lease.task.version) == ("lost", 1)


async def test_write_with_of_an_earlier_run_leaves_the_later_one_alone(client, clock):
    async def commit(_change):
        pytest.fail("the earlier run has sent a request")

    leases, old = await held_lease(client, clock)
    await clock.advance(31_000)
    new = leases.table.hold(*await client.claim("q"))
    assert not await leases.writer.write_with(old.task, {"progress": 1}, commit)
    assert not new.has_unwritten()


@pytest.mark.parametrize("claimant", ["me", "other"])
async def test_fallback_thread_does_not_renew_a_later_claim(client, clock, queue, claimant):
    _, lease = await held_lease(client, clock)
    known = {lease.task.id: lease.task}
    assert await _read_held_tasks(client, known) == [lease.task]
    await clock.advance(31_000)
    await queue.async_client(claimant).claim("q")
    assert await _read_held_tasks(client, known) == []


async def test_read_again_keeps_the_version_of_a_renewal_that_has_overtaken_it(client, clock):
    async def read_and_renew(**options):
        tasks = await read(**options)
        leases.table.end_fallback([lease], (await client.renew(tasks)).renewed)
        return tasks

    leases, lease = await held_lease(client, clock)
    lease.follows_changes = True
    read, client.tasks = client.tasks, read_and_renew
    await leases.requests.read_again([lease])
    assert lease.task.version == 2


async def test_renew_ends_every_lost_lease_beside_one_that_the_fallback_thread_has(client, clock):
    leases, taken = await held_lease(client, clock)
    leases.table.begin_fallback(0)
    await client.put("q")
    lost = leases.table.hold(*await client.claim("q"))
    await client.modify(deletes=[taken.task, lost.task])
    await leases.renewer.renew([taken, lost])
    assert (taken.end_reason, lost.end_reason) == (None, "lost")


async def test_renew_of_two_leases_loses_only_the_forbidden_one(client, clock, queue):
    leases, forbidden = await held_lease(client, clock)
    await client.put("q")
    kept = leases.table.hold(*await client.claim("q"))
    for _ in range(2):
        queue.fail_next("renew", PermissionDenied("no"))
    await leases.renewer.renew([forbidden, kept], extra_s=60)
    assert (forbidden.end_reason, kept.end_reason, kept.granted_s) == ("lost", None, 90)


async def test_renew_for_an_upload_asks_for_at_most_the_longest_lease(client, clock):
    leases, lease = await held_lease(client, clock)
    renewing = asyncio.create_task(leases.renewer.renew([lease], MAX_LEASE_MS / 1_000))
    await clock.advance(0)
    assert renewing.done()
    assert lease.task.at - lease.task.modified == MAX_LEASE_MS


async def test_watch_notices_each_deleted_task_before_its_renewal(client, clock):
    leases, first = await held_lease(client, clock)
    await client.put("q")
    second = leases.table.hold(*await client.claim("q"))
    for lease in (first, second):
        leases.renewer.watch(lease.task)
        assert (lease.end_reason, lease.task.version) == (None, 1)
        await client.modify(deletes=[lease.task])
        await clock.advance(1_000)
        assert lease.end_reason == "lost"


async def test_write_to_a_full_store_does_not_hold_up_renewals_and_keeps_its_value(client, clock):
    async def refuse(**_options):
        assert not WAITS_FOR_CAPACITY.get()
        raise Overloaded("no space", code="store_full")

    leases, lease = await held_lease(client, clock)
    lease.context.change_value("half done")
    client.modify = refuse
    await leases.writer._write([lease])
    assert lease.is_idle()
    assert lease.has_unwritten()


async def test_status_and_value_are_each_written_once(client, clock):
    leases, lease = await held_lease(client, clock)
    lease.context.change_value("half done")
    await leases.writer._write([lease])
    lease.follows_changes = True
    await client.modify(changes=[lease.task.change(value="edited")])
    await leases.requests.read_again([lease])
    lease.channel.change_status({"err": "step failed"})
    await leases.writer._write([lease])
    assert not lease.has_unwritten()
    assert [(task.value, task.err) for task in await client.tasks("q")] == [
        ("edited", "step failed")
    ]


@pytest.mark.parametrize("field", ["value", "expired_leases"])
async def test_write_whose_response_is_lost_keeps_the_lease(client, clock, field):
    async def lose_the_response(**options):
        del client.modify
        await client.modify(**options | {"idempotency_key": "lost"})
        raise OutcomeUnknown(idempotency_key="lost")

    leases, lease = await held_lease(client, clock)
    due_at = lease.due_at(1 / 2)
    await clock.advance(10_000)
    client.modify = lose_the_response
    lease.context.change_value(1)
    writer = leases.writer
    writing = asyncio.create_task(
        writer._write([lease]) if field == "value" else writer.write_expired_leases(lease, 1)
    )
    await clock.advance(1_000)
    assert writing.result() is None
    assert (lease.end_reason, lease.task.version, getattr(lease.task, field)) == (None, 2, 1)
    assert lease.due_at(1 / 2) == pytest.approx(due_at)


async def test_large_value_is_sent_only_after_its_lease_is_extended(client, clock):
    async def upload(**options):
        if UPLOAD_MODE.get() == "raise":
            raise UploadNeeded(2**24)
        sent.append((UPLOAD_MODE.get(), lease.expires_at - clock.monotonic()))
        return await modify(**options)

    leases, lease = await held_lease(client, clock)
    sent, modify, client.modify = [], client.modify, upload
    lease.context.change_value("large")
    await leases.writer._write([lease])
    assert sent == [("wait", pytest.approx(30 + upload_timeout_s(2**24), abs=0.01))]
    assert lease.task.value == "large"
    assert lease.due_at(1 / 2) == pytest.approx(clock.monotonic() + 15)


async def test_each_half_of_a_forbidden_renewal_keeps_the_time_for_an_upload(client, clock, queue):
    leases, first = await held_lease(client, clock)
    await client.put("q")
    second = leases.table.hold(*await client.claim("q"))
    queue.fail_next("renew", PermissionDenied("no"))
    await leases.renewer.renew([first, second], extra_s=60)
    assert (first.granted_s, second.granted_s) == (90, 90)


async def test_lease_ends_no_later_than_the_cluster_has_said(client, clock):
    await client.put("q")
    table = LeaseKeeper(client, 30, clock, WorkerStats()).table
    began_s = clock.monotonic()
    (task,) = await client.claim("q", lease=0.5)
    await clock.advance(100)
    lease = table.hold(task, began_s)
    assert lease.expires_at == began_s + 0.5
    table.record([(lease, task)], clock.monotonic(), is_renewal=True)  # a replayed response
    assert lease.expires_at == began_s + 0.5


async def test_renewal_keeps_the_time_of_the_claim(client, clock):
    leases, lease = await held_lease(client, clock)
    claimed_at = lease.task.modified
    await clock.advance(1_000)
    await leases.renewer.renew([lease])
    assert lease.task.claimed_at == claimed_at


async def test_read_again_without_permission_loses_the_lease(client, clock, queue):
    leases, lease = await held_lease(client, clock)
    lease.follows_changes = True
    queue.fail_next("tasks", PermissionDenied("no"))
    await leases.requests.read_again([lease])
    assert lease.end_reason == "lost"


async def test_watch_outlasts_an_error_and_renews_no_unchanged_task(client, clock, queue):
    leases, lease = await held_lease(client, clock)
    queue.fail_next("tasks", Unavailable("no leader"))
    leases.renewer.watch(lease.task)
    await clock.advance(2_000)
    assert (lease.end_reason, lease.task.version) == (None, 1)
    await client.renew([lease.task])
    await clock.advance(1_000)
    assert lease.end_reason == "lost"


async def test_ended_request_is_forgotten(client, clock):
    leases, lease = await held_lease(client, clock)
    await leases.requests.start([lease], leases.renewer.renew([lease]))
    assert not leases.requests._running


async def test_handler_is_told_of_a_cancellation_once(client, clock):
    _, lease = await held_lease(client, clock)
    lease.on_cancelled = Mock()
    lease.task = replace(lease.task, cancelled=True)
    lease.check_cancelled()
    lease.check_cancelled()
    lease.on_cancelled.assert_called_once_with()


async def test_newest_task_drops_a_value_that_cannot_be_encoded(client, clock):
    _, lease = await held_lease(client, clock)
    lease.context.change_value(object())
    assert lease.newest_task() is lease.task
    assert not lease.has_unwritten()


async def test_fallback_thread_does_not_renew_a_released_task(client, other, clock):
    _, lease = await held_lease(client, clock)
    await clock.advance(31_000)
    await other.modify(changes=[lease.task.change(queue="done")])
    assert await _read_held_tasks(client, {lease.task.id: lease.task}) == []
