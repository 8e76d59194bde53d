"""Where a journal can be forked, and what its fork keeps of it."""

import pytest
from msgspec import Raw
from msgspec.structs import replace

from raftq.wire.journal import forks
from raftq.wire.journal.entries import (
    Cancel,
    Done,
    Duplicate,
    Failed,
    Forked,
    Full,
    JournalEntry,
    Redo,
    Row,
    Seen,
    Signal,
    Start,
    Stopped,
    StoredError,
    UpdateReply,
    failed_child_refusal,
)
from raftq.wire.journal.forks import ForkOf

START, SIGNAL = Start(Raw(b"{}"), "old"), Signal("go", Raw(b"1"))
STEP, JOB, CHILD = (Row(kind, "f", {}) for kind in ("step", "job", "workflow"))
TIMER, TIMEOUT = Row("timer", "", 9), Row("timer", "timeout", 9)
UNDO_1 = Row("step", "undo", {}, undoes=1)
UNDONE_1 = Failed(1, StoredError([], ""), was_undone=True)


def failed(number):
    return Failed(number, StoredError([], ""))


def journal(*entries):
    """Each entry is a list of its events and commands. Its time is its index."""
    return [
        JournalEntry(
            time,
            [part for part in parts if not isinstance(part, Row)],
            [part for part in parts if isinstance(part, Row)],
        )
        for time, parts in enumerate(entries)
    ]


REDO_1, REDO_2 = Redo([1], "", failed=1), Redo([2], "", failed=2)
COMPENSATED = journal(
    [START, STEP], [Done(1), STEP], [failed(2), UNDO_1], [Done(3)], [Redo([], "", failed=2)]
)


@pytest.mark.parametrize(
    ("entries", "step"),
    [
        ([], 1),
        (COMPENSATED, 1),
        (journal([START, STEP], [Done(1), UNDO_1], [Done(2)], [Redo([], "")]), 1),
        (journal([START, STEP], [Done(1), UNDO_1], [Done(2), STEP], [Done(3)]), 4),
        (journal([START, STEP], [Done(1), STEP], [failed(2)], [REDO_2]), 2),
        (journal([START, STEP], [failed(1)], [REDO_1], [Cancel()]), 1),
        (journal([START, STEP], [failed(1)], [REDO_1], [STEP], [Done(2)], [Cancel()]), 3),
        (journal([START, STEP], [Done(1)], [Cancel(), STEP], [Done(2)]), 2),
        (journal([START, TIMEOUT, STEP], [Done(2)], [Done(1), STEP], [Done(3)]), 3),
        (journal([START, STEP], [Done(1), STEP], [Full(""), Done(2)]), 1),
        (journal([START, STEP], [Done(1), CHILD], [Cancel()], [Stopped(2)]), 2),
        (journal([START, STEP], [Done(1), JOB], [Cancel()], [Stopped(2)]), 3),
        (journal([START, STEP], [Done(1), JOB]), 2),
    ],
)
def test_default_step_is_where_the_workflow_has_stopped(entries, step):
    assert forks.default_step(entries) == step


@pytest.mark.parametrize(("outcome", "step"), [("failed", 1), ("", 2)])
def test_default_step_after_a_cancellation_is_a_failed_step_only_if_it_has_ended_the_body(
    outcome, step
):
    entries = journal([START, STEP], [failed(1)], [Cancel()])
    entries[1].outcome = outcome
    assert forks.default_step(entries) == step


@pytest.mark.parametrize(
    ("entries", "step", "found"),
    [
        (COMPENSATED, 1, None),
        (COMPENSATED, 2, (1, "was compensated")),
        (COMPENSATED, 4, (1, "was compensated")),
        (journal([START, STEP], [failed(1)], [REDO_1]), 2, (1, "has failed")),
        (journal([START, STEP], [failed(1)], [REDO_1], [STEP]), 2, None),
        (journal([START, STEP, STEP], [UNDONE_1]), 2, (1, "was compensated")),
        (journal([START, STEP], [UNDONE_1, STEP]), 2, None),
        (journal([START, CHILD, STEP], [Done(1)]), 2, None),
        (journal([START, CHILD, STEP], [failed(1)]), 2, (1, "is a child that has not succeeded")),
    ],
)
def test_obstacle_is_the_first_step_that_cannot_be_reused(entries, step, found):
    assert forks.obstacle(entries, step) == found


def test_unfinished_undo_is_the_step_whose_undo_a_requeue_retries():
    retried = [*COMPENSATED[:3], *journal([failed(3)], [Redo([3], "")])]
    assert list(map(forks.unfinished_undo, [retried, COMPENSATED[:3], COMPENSATED])) == [1, 1, 0]


def test_has_failed_only_if_the_journal_ends_with_the_failure():
    fork = forks.forked_journal(COMPENSATED, ForkOf("a", 1), "new", "")
    assert list(map(forks.has_failed, [COMPENSATED, COMPENSATED[:4], fork])) == [True, False, False]


def test_deadline_of_is_the_time_of_the_latest_timeout():
    again = journal([START, TIMEOUT], [Row("timer", "timeout", 20), TIMER])
    assert (forks.deadline_of(again), forks.deadline_of(COMPENSATED)) == (20, None)


def test_deadline_of_counts_only_timeouts_that_ran_when_the_step_failed():
    early, fired, around = (Row("timer", "", at, "timeout") for at in (1, 2, 30))
    entries = journal([START, early, fired, around, STEP], [Done(2)], [failed(4)], [Redo([4], "")])
    entries[1].cancelled, entries[2].cancelled = [1], [3]
    again = journal([STEP], [failed(5)], [Redo([5], "")])
    again[1].cancelled = [3]
    assert (forks.deadline_of(entries), forks.deadline_of(entries + again)) == (30, 30)


def test_forked_journal_keeps_only_events_after_the_fork_point():
    entries = journal([START, STEP], [Done(1)], [SIGNAL, Cancel(), STEP], [SIGNAL, Done(2)])
    entries[1].patches = ["old"]
    assert forks.forked_journal(entries, ForkOf("a", 2), "new", "b") == [
        JournalEntry(0, [replace(START, id="a")], [STEP], fork="new", fork_id="b"),
        JournalEntry(1, [Done(1)]),
        JournalEntry(2, [SIGNAL]),
        JournalEntry(2, [SIGNAL]),  # the unread one
        JournalEntry(2, [Redo([], "forked at step 2", ["a"])]),
    ]


@pytest.mark.parametrize(
    ("entries", "number"),
    [
        (COMPENSATED, 0),
        (COMPENSATED[:3], 1),
        (journal([START, TIMER, STEP, JOB], [Done(1), failed(2), Done(3)]), 3),
        (journal([START, CHILD], [failed(1)]), 1),
        (journal([START, STEP], [failed(1), REDO_1, STEP], [Done(2), UNDO_1], [Done(3)]), 0),
    ],
)
def test_repeated_success_is_the_first_that_was_not_compensated(entries, number):
    assert forks.repeated_success(entries, 1) == number


def test_later_signals_keeps_none_of_a_full_journal():
    assert forks.later_signals(journal([START, STEP], [SIGNAL, Full("")]), 1, "requeueable") == (
        [],
        ["go"],
    )


def test_forked_journal_has_late_results_and_the_timers_before_them():
    entries = journal([START, TIMER, STEP, TIMER, STEP], [Done(1), Done(4), Done(2), Done(3)])
    head, *tail, _ = forks.forked_journal(entries, ForkOf("a", 4), "new", "")
    assert (head.commands, tail) == (
        [TIMER, STEP, TIMER],
        [JournalEntry(0, [Done(n)]) for n in (1, 2)],
    )


def test_forked_journal_of_a_fork_names_all_predecessors():
    first = forks.forked_journal(COMPENSATED, ForkOf("a", 1), "one", "b")
    second = forks.forked_journal(
        [*first, JournalEntry(5, [Forked(False)], [STEP])], ForkOf("b", 1), "two", "c"
    )
    redo = Redo([], "forked at step 1", ["b", "a"])
    start = replace(START, id="a")
    assert second == [
        JournalEntry(0, fork="two", fork_id="c"),
        JournalEntry(0, [start]),
        JournalEntry(0, [redo]),
    ]


def test_forked_journal_is_empty_if_the_workflow_never_started():
    assert forks.forked_journal(journal([Cancel()]), ForkOf("a", 1), "new", "") == []


def test_forked_journal_of_a_restart_that_has_not_begun_keeps_its_answers():
    seen = Seen(["2:go1"])
    assert forks.forked_journal(
        journal([replace(SIGNAL, id="dropped"), seen]), ForkOf("a", 1), "new", ""
    ) == journal([seen])


def test_lost_answers_names_the_first_ten():
    entries = journal([START, STEP], [SIGNAL] * 12)
    entries[1].replies = {f"{n} go": UpdateReply("replied") for n in range(1, 13)}
    assert forks.lost_answers(entries, 1) == ", ".join(["go"] * 10) + " and 2 more"
    assert (forks.lost_answers(entries, 2), forks.lost_answers([], 1)) == ("", "")


def test_objection_names_repeated_steps_and_lost_answers():
    entries = journal([START, STEP], [Done(1), replace(SIGNAL, id="a")])
    entries[1].replies = {"1 go": UpdateReply("rejected")}
    objection = forks.objection(entries, 1)
    assert "repeat step 1" in objection
    assert "the answers to go (id 'a')" in objection
    assert forks.objection(entries, 2) == ""


def test_with_inbox_leaves_out_duplicates():
    first, second = replace(SIGNAL, id="a"), replace(SIGNAL, id="b")
    entries = forks.with_inbox(journal([first]), [first, second, second], 1)
    assert entries == journal([first], [second])


def test_resumed_journal_has_no_signal_that_was_reported_as_dropped():
    entries = journal([START, replace(SIGNAL, id="a"), SIGNAL])
    expected = journal([replace(START, id="old"), Duplicate(), SIGNAL])
    assert forks.resumed_journal(entries, "old") == expected


def test_advised_reason_is_that_of_the_last_line():
    advice = forks.fork_advice("a", "it is too long", step=2)
    assert forks.advised_reason(f"error\n{advice}") == "it is too long"
    assert forks.advised_reason(f"{advice}\nerror") == "no step would run again"


def test_advised_step_is_that_of_the_command_at_the_end():
    errors = [forks.fork_advice("a", "no", step=12), "--step 3 has failed"]
    assert list(map(forks.advised_step, errors)) == [12, 0]


def test_fork_advice_names_the_workflow_to_fork():
    assert forks.fork_advice("a", "no") == "a cannot be requeued: no. Instead, run: raftq fork a"


def test_failed_child_refusal_names_the_parent():
    assert "(raftq requeue b)" in failed_child_refusal("a", "b")


def test_refusal_reason_names_work_that_began_after_the_failure() -> None:
    begun = JournalEntry(0, [START], [STEP])
    failed = JournalEntry(1, [Failed(1, StoredError([], ""))])
    later = JournalEntry(2, [], [STEP])
    assert forks.refusal_reason([begun, failed], 1) == forks.NO_STEP_TO_REPEAT
    assert "begun other work" in forks.refusal_reason([begun, failed, later], 1)


def test_rerun_advice_names_the_first_failed_item_that_was_not_repeated():
    a, b = (Row("job", "/shop/mail", {}, digest=it, child=it, map=1) for it in "ab")
    entries = [[START, a, b, STEP], [failed(1), failed(2), failed(3)]]
    assert forks.rerun_advice(journal(*entries)) == (
        "To run only the failed child of step 1 again"
        " (1 more have failed; see raftq jobs /shop/mail --state failed): raftq rerun a"
    )
    assert forks.rerun_advice(journal(*entries, [a])).endswith("step 2 again: raftq rerun b")
    assert forks.rerun_advice(journal(*entries, [a, b])) == ""
    assert forks.rerun_advice(journal(*entries, [UNDO_1])) == ""
