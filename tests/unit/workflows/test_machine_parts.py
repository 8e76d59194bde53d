"""Each part of the workflow machine works without a machine."""

from types import SimpleNamespace

import pytest
from msgspec import Raw

from raftq.wire.journal import entries as wire
from raftq.wire.journal.entries import JournalEntry, Row
from raftq.workflows.calls.decoded import Decoded, OwnMemo
from raftq.workflows.cancellation import Cancellation
from raftq.workflows.commands import Command, Commands
from raftq.workflows.compatibility import CodeChanged, Mismatch
from raftq.workflows.compensation import Compensation
from raftq.workflows.failures import Failures
from raftq.workflows.loop import BodyLoop
from raftq.workflows.machine import WorkflowMachine
from raftq.workflows.patches import MapConcurrency, Patches
from raftq.workflows.signals.received import Signals
from raftq.workflows.signals.receivers import Receivers


@pytest.fixture
def loop():
    loop = BodyLoop(lambda *_: pytest.fail("no test sleeps"))
    yield loop
    loop.close()


@pytest.fixture
def commands(loop):
    return Commands(loop, lambda _: None, lambda _: False)


@pytest.fixture
def failures(commands):
    return Failures(commands, Cancellation(commands))


def store(commands, *asked):
    commands.note_stored(asked, JournalEntry(0, commands=[command.row for command in asked]))


def begin(commands, name, kind="step"):
    """Ask for a command in response to a new event, and record it."""
    commands.loop.event_count += 1
    store(commands, command := Command(commands, Row(kind, name, {})))
    return command


def test_machine_has_a_handler_for_each_event():
    assert set(WorkflowMachine.HANDLERS) == set(wire.Event.__args__)


def test_commands_get_numbers_and_keys_when_they_are_stored(commands):
    commands.run_name = "run"
    first, second = begin(commands, "charge"), begin(commands, "ship")
    assert (commands.pending, commands.open) == ({}, {1: first, 2: second})
    assert second.key == "run.2"


def test_commands_begin_only_timers_while_a_cancelled_step_runs(commands):
    begin(commands, "charge").cancel()
    Command(commands, Row("step", "ship", {}))
    timer = commands.timer(5)
    assert commands.recordable(is_cancel_held=False) == [timer]


def test_commands_refuse_an_entry_with_another_step(commands):
    Command(commands, Row("step", "ship", {}))
    entry = JournalEntry(0, commands=[Row("step", "charge", {})])
    with pytest.raises(CodeChanged, match=r"step 1 was charge\(\), but now it ships"):
        commands.note_replayed(entry, lambda: "it ships", is_superseded=False, is_cancel_held=False)


def test_cancellation_stops_children_but_not_steps(commands):
    step, child = begin(commands, "charge"), begin(commands, "ship", "job")
    cancellation = Cancellation(commands)
    cancellation.request()
    assert (cancellation.is_held(), step.must_stop, child.must_stop) == (True, False, True)


def test_cancellation_is_requested_when_the_deadline_fires(commands, loop):
    cancellation = Cancellation(commands)
    cancellation.timeout_ms = 5
    cancellation.start_deadline()
    assert not cancellation.is_requested
    loop.run(cancellation.deadline.set_result, None)
    assert (cancellation.is_requested, cancellation.has_timed_out) == (True, True)


def test_failures_allow_a_requeue_only_until_other_work_begins(commands, failures, loop):
    charge = begin(commands, "charge")
    loop.event_count += 1
    failures.add(charge)
    error = failures.blame(charge, ValueError("declined"))
    failure = failures.explain(error, None, has_undos=False)
    assert (failure.redo.numbers, failure.source, failure.needs_fork) == ([1], "charge", False)
    begin(commands, "apologize")
    assert failures.explain(error, None, has_undos=False).needs_fork


def test_failures_find_the_step_behind_a_wrapped_error(commands, failures):
    begin(commands, "reserve")
    error = RuntimeError()
    error.__cause__ = failures.blame(begin(commands, "charge"), ValueError())
    assert failures.explain(error, None, has_undos=False).redo.failed == 2


def test_compensation_undoes_the_newest_step_first(commands, failures, loop):
    compensation = Compensation(commands, failures)
    for name in ("reserve", "charge"):
        step = commands.open.pop(begin(commands, name).number)
        step.undo = lambda result: Command(commands, Row("step", f"undo {result}", {}))
        compensation.undos[step] = name
    loop.run(loop.create_task, compensation.run())
    (undo,) = commands.pending
    assert (undo.row.name, undo.row.undoes) == ("undo charge", 2)
    loop.run(undo.set_result, None)
    assert list(compensation.undos.values()) == ["reserve"]


def test_patches_follow_the_replayed_entry(commands):
    patches = Patches(commands.fork_point, Mismatch(), inferred=["guessed"])
    patches.recorded = ["used"]
    assert [patches.patched(name) for name in ("used", "guessed", "new")] == [True, True, False]
    assert patches.declined() == ["new"]


def test_patches_cannot_retire_one_that_the_journal_lacks(commands):
    patches = Patches(commands.fork_point, mismatch := Mismatch())
    patches.recorded = []
    patches.retire("tax")
    assert "has not used the patch 'tax'" in mismatch.reason


def test_map_concurrency_keeps_the_recorded_value():
    maps = MapConcurrency()
    maps.preview(JournalEntry(0, maps={"1 embed": 3}))
    assert [maps.begin("embed", 10), maps.begin("embed", 10)] == [3, 10]
    maps.describe_in(entry := JournalEntry(0))
    assert entry.maps == {"2 embed": 10}


def test_receivers_wake_only_for_their_names(loop):
    receivers = Receivers(loop)
    paid, packed = receivers.add({"paid": int}), receivers.add({"packed": int})
    receivers.wake(["paid"])
    assert (paid.done(), packed.done()) == (True, False)


@pytest.fixture
def counts(loop):
    """Signals with the name "count", which must be integers."""
    signals = Signals(loop, mismatch := Mismatch())
    return SimpleNamespace(
        signals=signals,
        mismatch=mismatch,
        send=lambda value: loop.run(signals.add, wire.Signal(name="count", value=Raw(value))),
        take=lambda: signals.take({"count": int}, [], 0, lambda it: OwnMemo(Decoded(), it, 1_000)),
    )


def test_signals_drop_a_value_of_another_type(counts):
    counts.send(b'"one"')
    counts.send(b"2")
    assert (counts.take().value, counts.take()) == (2, None)
    counts.signals.describe_in(entry := JournalEntry(0), is_replaying=False)
    assert entry.read == {"1 count": False, "2 count": True}


def test_signals_note_a_mismatch_if_earlier_code_has_read_the_value(counts):
    counts.signals.preview(JournalEntry(0, read={"1 count": True}), 0)
    counts.send(b'"one"')
    assert counts.take() is None
    assert counts.mismatch.reason.startswith("the signal count: ")
