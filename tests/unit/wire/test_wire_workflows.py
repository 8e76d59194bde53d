"""The stored form of workflows."""

import msgspec
from msgspec import json

from raftq.wire.journal import entries as wire
from raftq.wire.journal.signals import SignalLog

JOURNAL = [
    (
        '{"t":1,"in":[["start",{},"seed"]],'
        '"out":[["step","shop.pay",{"0":7},"ab"],["timer","",50],["timer","",90]],"worker":"w1"}'
    ),
    '{"t":2,"in":[["retry",1,5,"OSError"],["signal","ok",true,"a","ada"],["signal","ok",false,"a"],["signal","ok",1]]}',
    '{"t":3,"in":[["retry",1,5],["crashed",1]],"worker":"w2"}',
    '{"t":4,"in":[["done",1,"receipt"]],"out":[["job","/shop/pack",{},"cd","r.4"],["step","shop.ship",{}]]}',
    '{"t":5,"in":[["failed",4,{"classes":[],"text":"KeyError"}],["stopped",5],["cancel"]],"cancelled":[2]}',
]
ENTRIES = [wire.decode_entry(text) for text in JOURNAL]


def test_entry_survives_encoding():
    assert [wire.decode_entry(msgspec.json.encode(entry)) for entry in ENTRIES] == ENTRIES


def test_timeline_has_times_attempts_and_outcomes():
    pay, _, _, pack, ship = wire.timeline_of(ENTRIES).steps
    assert (pay.started, pay.ended, json.decode(pay.result), pay.worker) == (
        1,
        4,
        "receipt",
        "w2",
    )
    assert [(each.at, each.error) for each in pay.retries] == [
        (2, "OSError"),
        (3, "the worker's lease expired"),
    ]
    assert (pack.state, pack.error, pack.child, ship.state) == (
        "failed",
        "KeyError",
        "r.4",
        "cancelled",
    )


def test_timeline_ends_the_backoff_of_a_step_at_its_requeue():
    requeue = wire.JournalEntry(4, [wire.Requeued(1)])
    for entries, due in [(ENTRIES[:2], 7), ([*ENTRIES[:2], requeue], 4)]:
        assert wire.timeline_of(entries).steps[0].retries[0].retry_at == due


def test_signal_log_has_each_signal_id_once():
    signals = SignalLog(ENTRIES).signals
    assert [(json.decode(each.value), each.sender, each.at) for each in signals] == [
        (True, "ada", 2),
        (1, "", 2),
    ]


def test_timeline_shows_cancelled_timers():
    timers = wire.timeline_of(ENTRIES).steps[1:3]
    assert [(step.state, step.ended) for step in timers] == [("cancelled", 5), ("open", 0)]


def test_run_of_is_stable():
    assert wire.run_of("order", 1, 2) == "c0ba6e8f41a9e56845ab.2"


def test_only_named_timer_is_timeout_of_the_workflow():
    rows = [wire.Row("timer", "timeout", 5), wire.Row("timer", "", 5), wire.Row("step", "pay", {})]
    assert [wire.is_timeout(row) for row in rows] == [True, False, False]
