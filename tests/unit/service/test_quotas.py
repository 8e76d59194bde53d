"""What the clients of a node share: each has its part, and there is always something left for the others."""

import asyncio

import pytest
from tests.support.in_process.waiting_node import LONG_MS, WaitingNode
from tests.support.state_machine.task_table import claim

from raftq.wire import events
from raftq_cluster.core.outcomes import Outcome, Refused
from raftq_cluster.core.queries import Queues, Time
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.protocol.long_replies import PIECE_BYTES, encoded
from raftq_cluster.service.quotas import HALF, LONG_READS_AT_ONCE, NO_TOKEN, Holding, SharedLimit
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.slow_requests import MAX_IN_PROGRESS, Turns


def limit(total: int = 80, share: tuple[int, int] = (7, 8)) -> SharedLimit:
    return SharedLimit("max_places", total, "too many places", share)


def take_all(places: SharedLimit, owner: str) -> int:
    """Take one after the other until there are no more for this owner."""
    count = 0
    while places.take(owner) is None:
        count += 1
    return count


def test_quota_gives_each_owner_fraction_of_remainder() -> None:
    places = limit()
    assert [take_all(places, owner) for owner in ("greedy", "other", "third")] == [70, 8, 1]
    assert places.taken == 79


def test_quota_leaves_capacity_after_greedy_owners() -> None:
    places = limit(total=4_096)
    assert all(take_all(places, f"greedy-{number}") > 100 for number in range(2))
    assert places.take("honest") is None


def test_quota_does_not_apply_without_tokens() -> None:
    places = limit()
    assert take_all(places, NO_TOKEN) == 80


def test_quota_lets_first_request_take_all_free_capacity() -> None:
    places = limit(share=HALF)
    assert places.take("large", 80) is None
    places.give_back("large", 80)
    assert places.take("large") is None
    assert places.take("large", 79) is not None


def test_quota_reuses_released_capacity() -> None:
    places = limit()
    take_all(places, "one")
    places.give_back("one", 70)
    assert (places.taken, take_all(places, "one")) == (0, 70)


def test_quota_error_names_limit_quota_and_remedy() -> None:
    places = limit()
    take_all(places, "reader")
    refused = places.take("reader")
    assert refused == Refused(
        "too_busy",
        "too many places: the limit max_places is 80, and the token reader can take 70 of it: "
        "let some end first, or give your programs tokens with different names",
        limit_name="max_places",
        limit=70,
    )
    full = limit(total=0).take("reader")
    assert full is not None
    assert (full.detail, full.limit) == ("too many places: the limit max_places is 0", 0)


def test_holding_tracks_resize_and_release() -> None:
    places = limit()
    holding = Holding(places, "one")
    assert holding.resize(60) is None
    assert holding.resize(20) is None
    assert holding.resize(71) is not None
    assert (holding.amount, places.taken) == (20, 20)
    holding.release()
    holding.release()
    assert places.taken == 0


@pytest.mark.asyncio
async def test_waiter_quota_leaves_slots_for_other_tokens() -> None:
    node = WaitingNode(Limits(max_waiters=8))
    await node.service.start()
    told: list[Outcome] = []

    def wait(owner: str) -> None:
        node.service.claim(claim("/a"), LONG_MS, lambda _, outcomes: told.extend(outcomes), owner)

    for _ in range(8):
        wait("greedy")
    (refused,) = told
    assert isinstance(refused, Refused)
    assert "the token greedy can take 7 of it" in refused.detail
    wait("honest")
    assert (len(told), node.service.waiting()) == (1, 8)
    await node.service.stop()
    assert node.service.shares.waiters.taken == 0


@pytest.mark.asyncio
async def test_watch_and_reader_quotas_leave_slots_for_other_tokens() -> None:
    node = WaitingNode(Limits(max_waiters=2, max_readers=2))
    await node.service.start()
    service, shares = node.service, node.service.shares
    changes = [service.next_change("x", "greedy")]
    with pytest.raises(Refusal, match="max_waiters"):
        service.next_change("x", "greedy")
    changes.append(service.next_change("x", "honest"))
    for change in changes:
        change.cancel()
    await asyncio.sleep(0)
    assert shares.watches.taken == 0
    await service.stop()


@pytest.mark.asyncio
async def test_long_reads_are_limited_per_token() -> None:
    node = WaitingNode()
    await node.service.start()
    service, turns = node.service, node.service.shares.long_reads
    everything = Queues((), (), 1_000)
    for _ in range(LONG_READS_AT_ONCE):
        await turns["greedy"].acquire()
    waiting = asyncio.create_task(service.read(everything, owner="greedy"))
    assert (await service.read(everything, owner="honest")).value == []
    await service.read(Time(), owner="greedy")
    assert not waiting.done()
    turns["greedy"].release()
    assert (await waiting).value == []
    await service.stop()


@pytest.mark.asyncio
async def test_turns_schedules_owners_round_robin() -> None:
    turns, done = Turns(), list[str]()

    async def work(owner: str) -> None:
        await turns.wait_for_turn(owner)
        done.append(owner)

    async with asyncio.TaskGroup() as group:
        for owner in ("greedy", "greedy", "greedy", "greedy", "honest"):
            group.create_task(work(owner))
        gone = group.create_task(work("gone"))
        await asyncio.sleep(0)
        assert done == ["greedy"]
        gone.cancel()
    assert done == ["greedy", "greedy", "honest", "greedy", "greedy"]
    await asyncio.wait_for(turns.wait_for_turn("later"), 10)


@pytest.mark.asyncio
async def test_encoded_reserves_response_bytes_up_front() -> None:
    """If each of several took it piece by piece, all would begin, and none could end."""
    unread = SharedLimit("max_sending_bytes", 3 * PIECE_BYTES, "too much", HALF)
    reply = events.HistoryReply(
        events=[events.Event(cursor="1-1", at=1, kind="done", id="x" * PIECE_BYTES)] * 4, since=0
    )
    unread.take("greedy", 10)
    before = unread.taken
    with pytest.raises(Refusal, match="max_sending_bytes"):
        await encoded(reply, "json", Holding(unread, "greedy"))
    assert unread.taken == before


@pytest.mark.asyncio
async def test_turns_limits_in_flight_changes_per_owner() -> None:
    turns = Turns()
    for _ in range(MAX_IN_PROGRESS):
        turns.began("greedy")
    waiting = asyncio.create_task(turns.wait_for_turn("greedy"))
    async with turns.hold_turn("honest"):
        assert not waiting.done()
    turns.ended("greedy")
    await asyncio.wait_for(waiting, 10)


@pytest.mark.asyncio
async def test_turns_does_not_limit_in_flight_changes_without_tokens() -> None:
    turns = Turns()
    for _ in range(2 * MAX_IN_PROGRESS):
        await asyncio.wait_for(turns.wait_for_turn(NO_TOKEN), 30)
        turns.began(NO_TOKEN)


@pytest.mark.asyncio
async def test_turns_admits_one_change_per_completion() -> None:
    turns, begun, may_end = Turns(), list[int](), asyncio.Event()

    async def change(number: int) -> None:
        async with turns.hold_turn("greedy"):
            begun.append(number)
            await may_end.wait()

    for _ in range(MAX_IN_PROGRESS):
        turns.began("greedy")
    async with asyncio.TaskGroup() as group:
        for number in range(2):
            group.create_task(change(number))
        await asyncio.sleep(0)
        turns.ended("greedy")
        for _ in range(10):
            await asyncio.sleep(0)
        may_end.set()
        assert begun == [0]
