"""Quotas and fair scheduling: no tenant can exhaust a node's capacity."""

import asyncio

import pytest
from tests.support.in_process.waiting_node import LONG_MS, WaitingNode
from tests.support.state_machine.task_table import claim

from raftq.wire import events
from raftq_cluster.core.outcomes import Outcome, Refused
from raftq_cluster.core.queries import Queues, Time
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.protocol.long_replies import CHUNK_BYTES, encoded
from raftq_cluster.service.quotas.slow_requests import MAX_IN_PROGRESS, FairScheduler
from raftq_cluster.service.quotas.tenants import HALF, MAX_SLOW_READS, NO_TOKEN, Quota, Reservation
from raftq_cluster.service.refusals import Refusal


def limit(total: int = 80, fraction: tuple[int, int] = (7, 8)) -> Quota:
    return Quota("max_places", total, "too many places", fraction)


def take_all(places: Quota, tenant: str) -> int:
    """Acquire units until the tenant's quota is exhausted."""
    count = 0
    while places.acquire(tenant) is None:
        count += 1
    return count


def test_quota_gives_each_tenant_fraction_of_remainder() -> None:
    places = limit()
    assert [take_all(places, tenant) for tenant in ("greedy", "other", "third")] == [69, 8, 1]
    assert places.used == 78


def test_quota_leaves_capacity_after_greedy_tenants() -> None:
    places = limit(total=4_096)
    assert all(take_all(places, f"greedy-{number}") > 100 for number in range(2))
    assert places.acquire("honest") is None


def test_quota_does_not_apply_without_tokens() -> None:
    places = limit()
    assert take_all(places, NO_TOKEN) == 80


def test_quota_lets_first_request_take_all_free_capacity() -> None:
    places = limit(fraction=HALF)
    assert places.acquire("large", 79) is None
    places.release("large", 79)
    assert places.acquire("large") is None
    assert places.acquire("large", 78) is not None


def test_quota_reuses_released_capacity() -> None:
    places = limit()
    take_all(places, "one")
    places.release("one", 69)
    assert (places.used, take_all(places, "one")) == (0, 69)


def test_quota_error_names_limit_quota_and_remedy() -> None:
    places = limit()
    take_all(places, "reader")
    refused = places.acquire("reader")
    assert refused == Refused(
        "too_busy",
        "too many places: the limit max_places is 80, and the token reader can take 69 of it: "
        "wait for some to finish, or give your services tokens with different names",
        limit_name="max_places",
        limit=69,
    )
    full = limit(total=0).acquire("reader")
    assert full is not None
    assert (full.detail, full.limit) == ("too many places: the limit max_places is 0", 0)


def test_holding_tracks_resize_and_release() -> None:
    places = limit()
    holding = Reservation(places, "one")
    assert holding.resize(60) is None
    assert holding.resize(20) is None
    assert holding.resize(71) is not None
    assert (holding.amount, places.used) == (20, 20)
    holding.release()
    holding.release()
    assert places.used == 0


@pytest.mark.asyncio
async def test_waiter_quota_leaves_slots_for_other_tokens() -> None:
    node = WaitingNode(Limits(max_waiters=8))
    await node.service.start()
    told: list[Outcome] = []

    def wait(tenant: str) -> None:
        node.service.claim(claim("/a"), LONG_MS, lambda _, outcomes: told.extend(outcomes), tenant)

    for _ in range(8):
        wait("greedy")
    (refused,) = told
    assert isinstance(refused, Refused)
    assert "the token greedy can take 7 of it" in refused.detail
    wait("honest")
    assert (len(told), node.service.waiting()) == (1, 8)
    await node.service.stop()
    assert node.service.quotas.waiters.used == 0


@pytest.mark.asyncio
async def test_watch_and_reader_quotas_leave_slots_for_other_tokens() -> None:
    node = WaitingNode(Limits(max_waiters=2, max_readers=2))
    await node.service.start()
    service, quotas = node.service, node.service.quotas
    changes = [service.next_change(["x"], "greedy")]
    with pytest.raises(Refusal, match="max_waiters"):
        service.next_change(["x"], "greedy")
    changes.append(service.next_change(["x"], "honest"))
    for change in changes:
        change.cancel()
    await asyncio.sleep(0)
    assert quotas.watches.used == 0
    await service.stop()


@pytest.mark.asyncio
async def test_long_reads_are_limited_per_token() -> None:
    node = WaitingNode()
    await node.service.start()
    service, scheduler = node.service, node.service.quotas.slow_reads
    everything = Queues((), (), 1_000)
    for _ in range(MAX_SLOW_READS):
        await scheduler["greedy"].acquire()
    waiting = asyncio.create_task(service.read(everything, tenant="greedy"))
    assert (await service.read(everything, tenant="honest")).value == []
    await service.read(Time(), tenant="greedy")
    assert not waiting.done()
    scheduler["greedy"].release()
    assert (await waiting).value == []
    await service.stop()


@pytest.mark.asyncio
async def test_fair_scheduler_schedules_tenants_round_robin() -> None:
    scheduler, done = FairScheduler(), list[str]()

    async def work(tenant: str) -> None:
        await scheduler.wait_for_slot(tenant)
        done.append(tenant)

    async with asyncio.TaskGroup() as group:
        for tenant in ("greedy", "greedy", "greedy", "greedy", "honest"):
            group.create_task(work(tenant))
        gone = group.create_task(work("gone"))
        await asyncio.sleep(0)
        assert done == ["greedy"]
        gone.cancel()
    assert done == ["greedy", "greedy", "honest", "greedy", "greedy"]
    await asyncio.wait_for(scheduler.wait_for_slot("later"), 10)


@pytest.mark.asyncio
async def test_encoded_reserves_response_bytes_up_front() -> None:
    """If each of several reserved it chunk by chunk, all would begin, and none could end."""
    unread = Quota("max_sending_bytes", 3 * CHUNK_BYTES, "too much", HALF)
    reply = events.TaskEventsReply(
        events=[events.Event(cursor="1-1", at=1, kind="done", id="x" * CHUNK_BYTES)] * 4, since=0
    )
    unread.acquire("greedy", 10)
    before = unread.used
    with pytest.raises(Refusal, match="max_sending_bytes"):
        await encoded(reply, Reservation(unread, "greedy"))
    assert unread.used == before


@pytest.mark.asyncio
async def test_fair_scheduler_limits_in_flight_changes_per_tenant() -> None:
    scheduler = FairScheduler()
    for _ in range(MAX_IN_PROGRESS):
        scheduler.began("greedy")
    waiting = asyncio.create_task(scheduler.wait_for_slot("greedy"))
    async with scheduler.hold_slot("honest"):
        assert not waiting.done()
    scheduler.ended("greedy")
    await asyncio.wait_for(waiting, 10)


@pytest.mark.asyncio
async def test_fair_scheduler_does_not_limit_in_flight_changes_without_tokens() -> None:
    scheduler = FairScheduler()
    for _ in range(2 * MAX_IN_PROGRESS):
        await asyncio.wait_for(scheduler.wait_for_slot(NO_TOKEN), 30)
        scheduler.began(NO_TOKEN)


@pytest.mark.asyncio
async def test_fair_scheduler_admits_one_change_per_completion() -> None:
    scheduler, begun, may_end = FairScheduler(), list[int](), asyncio.Event()

    async def change(number: int) -> None:
        async with scheduler.hold_slot("greedy"):
            begun.append(number)
            await may_end.wait()

    for _ in range(MAX_IN_PROGRESS):
        scheduler.began("greedy")
    async with asyncio.TaskGroup() as group:
        for number in range(2):
            group.create_task(change(number))
        await asyncio.sleep(0)
        scheduler.ended("greedy")
        for _ in range(10):
            await asyncio.sleep(0)
        may_end.set()
        assert begun == [0]
