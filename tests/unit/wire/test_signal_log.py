"""What a journal says about its signals, and a stream's server-sent events."""

import pytest
from msgspec import Raw

from raftq.wire import streams
from raftq.wire.journal import signals
from raftq.wire.journal.entries import JournalEntry, Seen, Signal, UpdateReply
from raftq.wire.task_logs import LogRecord


def paid(id_: str = "") -> Signal:
    return Signal("paid", Raw(b"1"), id_)


def states_of(log: signals.SignalLog) -> list[str]:
    return [signal.state for signal in log.signals]


def test_signal_log_follows_new_signals_unless_it_has_passed_them():
    log = signals.SignalLog([JournalEntry(1, [Seen(["x"]), paid("a"), paid("b")])], [paid("a")])
    assert not log.follow([paid("b")])
    assert log.follow([paid("a"), paid("c")])
    log.add_entry(JournalEntry(2, [paid("c")], read={"3 paid": True}))
    assert [it.state for it in log.by_identity.values()] == ["unread", "consumed"]
    assert log.follow([])
    assert (log.by_identity, log.by_number, log.digests, log.count) == ({}, {}, {}, 5)
    assert not log.follow([paid("a")])


def test_signal_log_follows_the_metadata_of_the_entries():
    read = {"1 paid": False, "2 paid": True, "3 paid": True, "4 paid": True, "9 paid": False}
    log = signals.SignalLog(
        [
            JournalEntry(1, [paid("a"), paid("a"), paid(), paid(), paid(), paid()]),
            JournalEntry(
                2, read=read, dropped={"1 paid": "no int"}, held={"3 paid": True, "4 paid": True}
            ),
            JournalEntry(3, read={"3 paid": True, "9 paid": True}, held={"4 paid": False}),
        ]
    )
    assert states_of(log) == ["dropped", "consumed", "unread", "consumed", "unread"]
    assert log.signals[0].reason == "no int"


def test_signal_log_remembers_the_signals_before_a_restart():
    unread, consumed, dropped = (paid(id_) for id_ in "abc")
    ids = [it.identity() for it in (consumed, dropped)]
    entries = [JournalEntry(1, [unread, Seen(ids, ids[1:]), consumed])]
    assert states_of(signals.SignalLog(entries)) == ["unread"]
    found = [
        signals.SignalLog(entries, [it]).by_identity[it.identity()] for it in (consumed, dropped)
    ]
    assert [it.state for it in found] == ["consumed", "dropped"]


def test_settle_drops_only_signals_that_will_never_be_read():
    def settled(state: str, *, can_requeue: bool = False) -> list[str]:
        log = signals.SignalLog([JournalEntry(1, [paid(), paid()], read={"1 paid": True})])
        signals.settle(log.signals, state, can_requeue=can_requeue)
        return states_of(log)

    assert settled("suspended") == settled("failed", can_requeue=True) == ["consumed", "unread"]
    assert settled("finished") == settled("failed") == ["consumed", "dropped"]


def test_event_of_gives_a_signal_without_a_value_null():
    event = signals.event_of(LogRecord(type="signal", at=1, name="paid", text="Ada"))
    assert (bytes(event.value), event.by) == (b"null", "Ada")


def test_server_sent_event_has_its_value_on_one_line():
    event = streams.StreamEvent(type="chunk", cursor=7, value=Raw(b"[1,\r\n2]"))
    expected = 'id: 7\ndata: {"type":"chunk","cursor":7,"value":[1,  2]}\n\n'
    assert streams.server_sent_event(event) == expected


def test_signal_log_with_only_keeps_no_other_signal():
    others = [paid("a"), Signal("sent", Raw(b"1"), "b"), Seen([paid("c").identity()])]
    log = signals.SignalLog(
        [JournalEntry(1, [*others, paid("b")], read={"2 paid": True})], [paid("b")]
    )
    assert (states_of(log), len(log.by_identity), *log.digests.values()) == (
        ["consumed"],
        1,
        paid().digest(),
    )


def test_signal_log_finds_the_digest_of_a_signal_before_the_restart():
    seen = Seen([paid("a").identity(), paid("b").identity()], digests=["one", "two"])
    assert signals.SignalLog([JournalEntry(1, [seen])], only=[paid("b")]).digests == {
        seen.ids[1]: "two"
    }


def test_signal_log_takes_no_answer_back():
    read = {f"{number} paid": "update" for number in (1, 2, 3)}
    none, reply = UpdateReply("unanswered"), UpdateReply("replied", Raw(b"7"))
    log = signals.SignalLog([JournalEntry(1, [paid()] * 3, read=read, replies={"1 paid": reply})])
    log.add_entry(
        JournalEntry(2, read=read, replies={"1 paid": none, "2 paid": none, "9 paid": reply})
    )
    assert states_of(log) == ["replied", "unanswered", "pending"]
    signals.settle(log.signals, "cancelled", can_requeue=False)
    assert states_of(log) == ["replied", "unanswered", "unanswered"]


def test_signal_log_finds_the_answer_before_the_restart():
    seen = Seen([paid("a").identity()], replies=[UpdateReply("rejected", reason="no")])
    (signal,) = signals.SignalLog([JournalEntry(1, [seen])], [paid("a")]).by_identity.values()
    assert (signal.state, signal.reason) == ("rejected", "no")


def test_digest_is_the_same_only_for_equal_numbers():
    texts = (b"[1, 2.5]", b"[1.0, 25e-1]", b"[1, 2]", b"[true, 2.5]", b"[1e999, 2.5]")
    first, *others = [Signal("paid", Raw(text)).digest() for text in texts]
    assert [it == first for it in others] == [True, False, False, False]


def test_signal_log_shows_why_a_signal_is_postponed_until_it_is_read():
    log = signals.SignalLog([JournalEntry(1, [paid()], postponed={"1 paid": "no int"})])
    (signal,) = log.signals
    assert (signal.state, signal.reason) == ("unread", "no int")
    log.add_entry(JournalEntry(2, read={"1 paid": True}))
    assert (signal.state, signal.reason) == ("consumed", "")


@pytest.mark.parametrize("meta", [{"digest": "0123456789ab"}, Raw(b'{"digest": "0123456789ab"}')])
def test_signal_digest_is_that_of_its_sender(meta):
    assert Signal("paid", Raw(b"[8, 0]"), meta=meta).digest() == "0123456789ab"


@pytest.mark.parametrize("digest", [7, "", "0" * 13, ["0" * 12]])
def test_signal_digest_ignores_a_malformed_one_of_its_sender(digest):
    value = Raw(b"[1]")
    assert Signal("paid", value, meta={"digest": digest}).digest() == Signal("paid", value).digest()
