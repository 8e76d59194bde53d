"""Readers of events get each one once and in order, whatever the batch size."""

import asyncio
import sys
from contextlib import suppress
from random import Random
from typing import Any

import pytest

from raftq.wire.events import EventsRequest
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.core import events as ev
from raftq_cluster.core.permissions import READ
from raftq_cluster.history.keeper import History
from raftq_cluster.service.events import rates, reader_scheduler, view, window
from raftq_cluster.service.events.feed import EventFeed
from raftq_cluster.service.events.view import EventView
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.quotas.tenants import Quotas
from raftq_cluster.service.refusals import Refusal

pytestmark = pytest.mark.asyncio


class Node:
    """A feed, and what was put into it."""

    def __init__(self) -> None:
        self.feed = EventFeed(
            Quotas(Limits()).readers, History(MemoryBackend()), lambda _keys: None
        )
        self.now_ms = 1_000_000
        self.index = 0
        self.told: list[str] = []

    async def latest(self) -> int:
        return self.index

    @property
    def view(self) -> EventView:
        return EventView(self.feed, lambda: self.now_ms, self.latest)

    def entry(self, *ids: str, queue: str = "/q") -> None:
        self.index += 2  # others have no events
        self.now_ms += 300
        events = [ev.Event(ev.INSERTED, queue, id_, 0, "") for id_ in ids]
        self.feed.applied(self.index, self.now_ms, events)
        self.told += ids


@pytest.mark.parametrize("limit", [1, 7, 100, 10_000])
async def test_event_read_returns_the_newest_events_after_a_cursor(
    monkeypatch: pytest.MonkeyPatch, limit: int
) -> None:
    monkeypatch.setattr(view, "SCAN_BYTES", 300)
    monkeypatch.setattr(window, "MIN_BATCH", 7)
    node, wanted = Node(), []
    for number in range(100):
        ids = [f"t{number}.{place}" for place in range(1 + number % 20)]
        node.entry(*ids, queue="/other" if number % 3 or number > 90 else "/q")
        wanted += [] if number % 3 or number > 90 else ids
    first = await node.view.read(EventsRequest(after="0", prefix=["/q"], limit=3))
    for after, rest in (("0", wanted), (first.cursor, wanted[len(first.events) :])):
        reply = await node.view.read(
            EventsRequest(after=after, prefix=["/q"], limit=limit, newest=True)
        )
        assert [event.id for event in reply.events] == rest[-limit:]
    node.entry("later")
    later = await node.view.read(EventsRequest(after=reply.cursor, newest=True))
    assert [event.id for event in later.events] == ["later"]


async def test_event_read_delivers_each_event_once_at_any_page_size(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(view, "SCAN_BYTES", 300)
    monkeypatch.setattr(window, "MIN_BATCH", 7)
    random, node = Random(1), Node()
    heard, counted, cursor = list[str](), 0, "0"
    for number in range(400):
        if number < 300:
            node.entry(*[f"t{number}.{place}" for place in range(random.randrange(1, 6))])
        if random.random() < 0.3 or number >= 300:
            request = EventsRequest(
                after=cursor, limit=random.randrange(1, 40), kind=["inserted", "counts"]
            )
            reply = await node.view.read(request)
            cursor = reply.cursor
            heard += [event.id for event in reply.events if event.kind == "inserted"]
            counted += sum(event.counts["/q"].inserted for event in reply.events if event.counts)
        if number == 300:
            node.now_ms += 1_000
    assert heard == node.told
    assert counted == len(node.told)


async def test_event_window_drops_oldest_and_reports_expired_cursor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(window, "WINDOW_BYTES", 10_000)
    node = Node()
    for number in range(100):
        node.entry(f"t{number}")
    kept = (await node.view.read(EventsRequest(after="0"))).events
    assert [event.id for event in kept] == node.told[-len(kept) :]
    assert 20 < len(kept) < 50
    dropped = int(kept[0].cursor.partition("-")[0]) - 2
    assert (await node.view.read(EventsRequest(after=f"{dropped}-1"))).events == kept
    with pytest.raises(Refusal, match="are not kept any more"):
        await node.view.read(EventsRequest(after=f"{dropped}-0"))


async def test_event_window_keeps_events_of_quiet_prefix_beside_busy_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(window, "WINDOW_BYTES", 20_000)
    node = Node()
    node.feed.window.has_quotas = True
    shop, blog = (node.view.restricted([(name, READ)]) for name in ("/shop/*", "/blog*"))
    node.entry("first", queue="/shop/a")
    for number in range(10):  # entries have the operations of many clients
        flood = [ev.Event(ev.INSERTED, "/blog/a", f"{place:060}", 0, "") for place in range(150)]
        node.index += 1
        own = ev.Event(ev.INSERTED, "/shop/a", f"t{number}", 0, "")
        node.feed.applied(node.index, node.now_ms, [*flood, own, *flood])
    events = (await shop.read(EventsRequest(after="2-1"))).events
    assert [(it.id, it.cursor) for it in events] == [(f"t{n}", f"{n + 3}-151") for n in range(10)]
    assert (await shop.read(EventsRequest(after=events[-1].cursor))).events == []
    assert len((await shop.task_events("first")).events) == 1
    for reader in (blog, node.view):
        with pytest.raises(Refusal, match="are not kept any more"):
            await reader.read(EventsRequest(after="2-1"))


@pytest.mark.parametrize("seed", range(10))
async def test_event_read_refuses_cursor_unless_it_has_all_visible_events(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(window, "MAX_TRACKED_PREFIXES", 3 + seed)
    random, whole = Random(seed), Node()
    monkeypatch.setattr(window, "WINDOW_BYTES", 12_000)
    node = Node()
    node.feed.window.has_quotas = True
    names = ["/a/x"] * 30 + ["/b/x"] * 5 + ["/c/x", "/d", "e", "/f/x"]
    for index in range(1, 100):
        move = ev.Event(ev.MOVED, random.choice(names), "t", 1, "", 0, random.choice(names))
        others = [ev.Event(ev.INSERTED, random.choice(names), "t", 0, "") for _ in range(8)]
        events = random.sample([move, ev.Event(ev.PAUSED, "*", "", 0, ""), *others], 2)
        for each in (node, whole):
            each.index = index
            each.feed.applied(index, each.now_ms, events)
    for pattern in ("/a/*", "/b*", "/c/x", "/d", "e", "/*"):
        reader, model = (it.view.restricted([(pattern, READ)]) for it in (node, whole))
        for index in range(1, 100, 7):
            request = EventsRequest(after=f"{index}-1", limit=1_000)
            with suppress(Refusal):
                assert (await reader.read(request)).events == (await model.read(request)).events


@pytest.mark.parametrize("after", ["", "0"])
async def test_event_read_without_position_starts_at_restart_point(
    after: str,
) -> None:
    node = Node()
    reading = asyncio.create_task(node.view.read(EventsRequest(after=after, wait_ms=60_000)))
    await asyncio.sleep(0)
    node.feed.restart(80, node.now_ms)
    node.index = 80
    node.entry("a")
    assert [event.id for event in (await reading).events] == ["a"]


async def test_event_read_reports_gap_for_cursor_inside_snapshot_entry() -> None:
    node = Node()
    node.index = 80
    node.feed.restart(80, node.now_ms)
    begin = (await node.view.read(EventsRequest())).cursor
    node.entry("a")
    with pytest.raises(Refusal, match="are not kept any more"):
        await node.view.read(EventsRequest(after="80-2"))  # another node has told it two of five
    assert [event.id for event in (await node.view.read(EventsRequest(after=begin))).events] == [
        "a"
    ]


async def test_event_read_rejects_foreign_cursor_and_waits_on_future_one() -> None:
    node = Node()
    node.entry("a")
    with pytest.raises(Refusal, match="to another cluster"):
        await node.view.read(EventsRequest(after="9-1"))
    node.index = sys.maxsize  # nobody knows how long the log is
    assert (await node.view.read(EventsRequest(after="9-1"))).events == []


async def test_event_feed_defers_rollup_of_previous_second() -> None:
    node = Node()
    node.entry("a")
    node.now_ms += 1_000
    node.entry("b")
    assert not node.feed.rates.seconds
    await asyncio.sleep(0)
    assert [second.queues["/q"].inserted for second in node.feed.rates.seconds] == [1]


async def test_event_statistics_are_bounded_with_exact_total(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rates, "MAX_QUEUES", 3)
    monkeypatch.setattr(rates, "BUSIEST", 2)
    node = Node()
    for number in range(8):
        for task in range(number + 1):
            node.feed.applied(
                number + 1, node.now_ms, [ev.Event(ev.INSERTED, f"/{number}", str(task), 0, "")]
            )
    node.now_ms += 1_000
    (event,) = (await node.view.read(EventsRequest(after="0", kind=["counts"]))).events
    assert {name: row.inserted for name, row in event.counts.items()} == {"/7": 8, "/6": 7, "": 21}
    assert sum(node.view.statistics().series("").inserted) == 36
    assert sum(node.view.statistics().series("/7").inserted) == 8
    assert sum(node.view.statistics().series("/0").inserted) == 0  # the oldest of too many
    node.now_ms += 3_600_000
    assert sum(node.view.statistics().series("").inserted) == 0


async def test_event_series_sums_only_readable_queues_per_step() -> None:
    node = Node()
    for queue in ("/a/old", "/a/new", "/b"):
        node.entry("t", "u", queue=queue)
        node.now_ms += rates.STEP_MS
    seen = node.view.restricted((("/a/*", READ),)).statistics().series("").inserted
    assert (len(seen), seen[-4:]) == (rates.STEPS, [2, 2, 0, 0])
    assert node.view.statistics().series("").inserted[-4:] == [2, 2, 2, 0]
    node.now_ms += (rates.STEPS - 3) * rates.STEP_MS
    assert node.view.restricted((("/a/*", READ),)).statistics().series("").inserted[:2] == [2, 0]


async def test_event_read_yields_between_scan_batches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(view, "SCAN_BYTES", 300)
    node, looks, served = Node(), list[int](), 0
    for number in range(200):
        node.entry(f"t{number}")
    look = EventView._scan

    def counted(*args: Any) -> Any:
        looks.append(served)
        return look(*args)

    monkeypatch.setattr(EventView, "_scan", counted)
    readers = [asyncio.create_task(node.view.read(EventsRequest(after="0"))) for _ in range(20)]
    readers += [asyncio.create_task(node.view.task_events("t1")) for _ in range(3)]
    while not all(reader.done() for reader in readers):
        await asyncio.sleep(0)
        served += 1
    assert len(looks) > 20
    assert len(set(looks)) == len(looks)  # somebody else was served between any two


async def test_event_read_is_not_throttled_during_shutdown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reader_scheduler, "MAX_CPU_FRACTION", 1e-12)
    node = Node()
    node.entry("t")
    assert (
        await node.view.read(EventsRequest(after="0"))
    ).events  # and the CPU budget of years is used
    node.feed.close()
    async with asyncio.timeout(60):
        assert (await node.view.read(EventsRequest(after="0", wait_ms=60_000))).cursor == "0-0"
        assert len((await node.view.task_events("t")).events) == 1


async def test_event_filters_do_not_leak_unreadable_queues() -> None:
    node = Node()
    moved = ev.Event(ev.MOVED, "/hidden/payroll", "t", 1, "w", 0, "/a/in")
    failed = ev.Event(ev.FAILED, "/a/in", "t", 2, "w", 0, "/hidden/err", "the password is 123")
    node.feed.applied(1, node.now_ms, [moved, failed])
    seen = node.view.restricted((("/a/*", READ),))
    first, second = (await seen.read(EventsRequest(after="0"))).events
    assert (first.queue, first.to) == ("", "/a/in")
    assert (second.queue, second.to, second.error) == ("/a/in", "", "")
    assert (await seen.read(EventsRequest(after="0", prefix=["/hidden"]))).events == []
    assert (await node.view.read(EventsRequest(after="0", prefix=["/hidden"]))).events[1].error


async def test_event_history_decodes_only_entries_of_its_id(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node, read = Node(), list[int]()
    for id_ in ("a", "data", "banana", "a"):
        node.entry(id_)
    events = window.Entry.events
    monkeypatch.setattr(
        window.Entry, "events", lambda entry: read.append(entry.log_index) or events(entry)
    )
    assert len((await node.view.task_events("a")).events) == 2
    assert read == [2, 8]


@pytest.mark.parametrize(
    ("filters", "counted"), [({"prefix": ["/mail"]}, ["/mail/out"]), ({"id": ["a"]}, [])]
)
async def test_event_counts_respect_request_filters(
    filters: dict[str, Any], counted: list[str]
) -> None:
    node = Node()
    node.entry("a", queue="/mail/out")
    node.entry("b", queue="/shop")
    node.now_ms += 1_000
    reply = await node.view.read(EventsRequest(after="0", kind=["counts"], **filters))
    assert [name for event in reply.events for name in event.counts] == counted


async def test_of_queue_limit_ignores_queues_with_longer_name() -> None:
    node = Node()
    events = [
        ev.Event(ev.INSERTED, "/mail/out", "a", 0, ""),
        ev.Event(ev.INSERTED, "/mail", "b", 0, ""),
    ]
    node.feed.applied(1, node.now_ms, events)
    assert [event.id for event in await node.view.of_queue("/mail", "inserted", 0, 1)] == ["b"]
