"""Messages that wait for a subscriber: when they arrive, and what they cost the others."""

import asyncio

import pytest
import pytest_asyncio
from tests.support.in_process.topics import MAIL, PAID, POINTS, topic_node

from raftq.wire.durations import HOUR_MS
from raftq_cluster.auth.tokens import Cap
from raftq_cluster.backends.api import TaskPage
from raftq_cluster.core.queries import Tasks
from raftq_cluster.service.topics.backlog import SCAN_PAGE_SIZE, SCAN_S
from raftq_cluster.service.topics.stored import HOLD_MS

pytestmark = pytest.mark.asyncio


@pytest_asyncio.fixture
async def node():
    async with topic_node() as node:
        yield node


async def with_full_mail(node):
    await node.subscribe(MAIL, POINTS)
    await node.ask("configure", pattern=MAIL, max_tasks=1)
    await node.ask("modify", inserts=[{"queue": MAIL, "value": 0}])


async def test_lane_feeds_small_queue_oldest_first_as_it_drains(node):
    await with_full_mail(node)
    for value in range(1, 8):
        await node.publish(value)
        await node.after(1)
    taken = []
    for _ in range(8):
        (task,) = await node.tasks(MAIL)
        taken.append(int(bytes(task.value)))
        await node.ask("modify", deletes=[{"id": task.id, "version": task.version}])
        await node.after(500)
    assert taken == list(range(8))


async def test_lane_finishes_message_without_an_error(node):
    await with_full_mail(node)
    await node.publish(1)
    await node.ask("configure", pattern=MAIL)
    await node.after(500)
    (record,) = (await node.ask("search_history", queue=PAID)).records
    assert (record.state, record.error) == ("finished", "")


async def test_lane_of_full_subscriber_writes_nothing(node):
    await with_full_mail(node)
    await node.publish(*range(20))
    await node.after(1_000)
    index = node.backend.status().index
    await asyncio.sleep(2 * SCAN_S)
    assert node.backend.status().index == index


async def test_scan_reads_a_long_backlog_in_parts(node, monkeypatch):
    """Sorting and freeing a million rows at once would stall the leader for an election timeout."""
    await with_full_mail(node)
    for _ in range(2):
        await node.publish(*range(SCAN_PAGE_SIZE))
    await node.after(4_000)
    sizes = []
    read = node.backend.read

    async def counting_read(query, **options):
        result = await read(query, **options)
        if isinstance(query, Tasks | TaskPage):
            sizes.append(len(result.value.rows if isinstance(query, TaskPage) else result.value))
        return result

    monkeypatch.setattr(node.backend, "read", counting_read)
    await asyncio.sleep(2 * SCAN_S)
    assert max(sizes) == SCAN_PAGE_SIZE
    await node.ask("configure", pattern=MAIL)
    await node.after(4_000)
    assert await node.tasks(PAID) == []


async def test_relay_needs_one_modification_for_message_beside_full_subscriber(node):
    await with_full_mail(node)
    await node.publish(1)
    await node.after(1_000)
    index = node.backend.status().index
    await node.publish(2)
    assert await node.values(POINTS) == [1, 2]
    assert node.backend.status().index == index + 3  # with the insert and the claim


async def test_lane_gives_one_copy_from_the_headroom_to_idle_subscriber(node):
    node.service.enable_quotas({"mail": Cap(max_tasks=8)})
    await node.ask("modify", inserts=[{"queue": "/mail/other"}] * 8)
    await node.subscribe(MAIL)
    await node.publish(*range(5))
    await node.after(4_000)
    assert len(await node.tasks(MAIL)) == 1


@pytest.mark.parametrize("fields", [{}, {"group": "acme"}])
async def test_lane_obeys_pause_of_topic_or_group(node, fields):
    async def set_paused(is_paused):
        if fields:
            await node.ask("pause_group" if is_paused else "resume_group", path=PAID, **fields)
        else:
            await node.ask("configure", pattern=PAID, paused=is_paused)
        await asyncio.sleep(2 * SCAN_S)

    await with_full_mail(node)
    await node.publish(1, **fields)
    await set_paused(True)
    await node.ask("configure", pattern=MAIL)
    await node.after(4_000)
    assert await node.values(MAIL) == [0]
    await set_paused(False)
    assert await node.values(MAIL) == [0, 1]


async def test_copy_expires_when_its_message_would(node):
    await with_full_mail(node)
    await node.publish(1, expires_ms=10_000, delay_ms=HOUR_MS)
    await node.publish(2, expires_ms=60_000, delay_ms=HOUR_MS)
    await node.after(HOUR_MS)
    assert sorted(task.expires_ms for task in await node.tasks(POINTS)) == [10_000, 60_000]
    await node.after(20_000)
    await node.ask("configure", pattern=MAIL)
    await node.after(4_000)
    (late,) = [task for task in await node.tasks(MAIL) if task.expires_ms]
    assert (bytes(late.value), late.expires_ms) == (b"2", 36_000)
    assert await node.tasks(PAID) == []


async def test_message_waits_for_expected_subscriber(node):
    await node.subscribe(POINTS)
    await node.publish(1, job_header={"expected": [MAIL, POINTS]})
    await node.publish(2, job_header={"expected": ["/never/deployed"]})
    await node.publish(3, job_header={"expected": [MAIL]})
    await node.after(HOUR_MS)
    (topic,) = (await node.ask("topics")).topics
    assert topic.missing == [MAIL, "/never/deployed"]
    await node.subscribe(MAIL, "/not/expected")
    await node.after(2_100)
    assert (await node.values(MAIL), await node.values(POINTS)) == ([1, 3], [1, 2, 3])
    assert await node.tasks("/not/expected") == []


@pytest.mark.parametrize(("subscribers", "unrouted"), [((), 1), ((POINTS,), 0)])
async def test_message_stops_waiting_for_expected_subscriber(node, subscribers, unrouted):
    await node.subscribe(*subscribers)
    await node.publish(1, job_header={"expected": [MAIL]})
    await node.after(HOLD_MS)
    (topic,) = (await node.ask("topics")).topics
    assert (topic.backlog, topic.unrouted, await node.tasks(MAIL)) == (0, unrouted, [])


@pytest.mark.parametrize("expected", [7, [7], ["", PAID, "/a b/c", "/mail/*", f"{MAIL}/err"]])
async def test_message_ignores_invalid_expected_subscribers(node, expected):
    await node.subscribe(POINTS)
    await node.publish(1, job_header={"expected": expected})
    assert (await node.values(POINTS), await node.tasks(PAID)) == ([1], [])
