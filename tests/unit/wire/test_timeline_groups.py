"""The rows of a timeline that stand for several steps: maps, and waits for signals."""

from raftq.wire.journal import entries as wire
from raftq.wire.journal.entries import Done, JournalEntry, Redo, Row, Stopped

TIMEOUT = Row("timer", "", 9, wire.signal_timeout(("paid",)))
CHILD = Row("job", "/shop/ocr", {}, map=1)


def test_timeline_says_how_each_wait_for_a_signal_has_ended():
    entries = [
        JournalEntry(1, commands=[TIMEOUT], waiting=[["paid"], ["approval", "refusal"], ["late"]]),
        JournalEntry(2, read={"0 refusal": False}),  # it was dropped
        JournalEntry(3, read={"1 refusal": True}, waiting=[["paid"], ["late"]]),
        JournalEntry(9, [Done(1)], waiting=[["last"]]),
    ]
    waits = wire.timeline_of(entries).signal_waits
    assert [(it.names[0], it.state, it.started, it.ended, it.timer) for it in waits] == [
        ("paid", "timed_out", 1, 9, 1),
        ("approval", "received", 1, 3, 0),
        ("late", "cancelled", 1, 9, 0),
        ("last", "open", 9, 0, 0),
    ]


def test_timeline_sums_up_a_map_by_the_run_times_of_its_children():
    entries = [
        JournalEntry(1, commands=[Row("job", "/shop/ocr", {}, map=1, items=5), CHILD, CHILD]),
        JournalEntry(90, [Done(1, ran=(2, 30)), Done(2, ran=(70, 10)), Stopped(3), Redo([3], "")]),
        JournalEntry(91, commands=[CHILD]),
    ]
    timeline = wire.timeline_of(entries)
    assert (timeline.steps[1].began, timeline.steps[1].ended) == (70, 80)
    assert timeline.maps == [
        wire.TimelineMap(number=1, name="/shop/ocr", items=5, started=1, open=1, done=2, slowest=1)
    ]


def test_short_name_has_no_module_and_no_app():
    assert list(map(wire.short_name, ["shop.steps.pay", "/shop/ocr"])) == ["pay", "ocr"]
