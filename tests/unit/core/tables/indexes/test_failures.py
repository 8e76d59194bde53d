"""Failed tasks are counted by what went wrong, exactly, through all that can happen to them."""

import pytest
from tests.support.state_machine.doc_table import transact
from tests.support.state_machine.task_table import TaskTable, change, modify

from raftq_cluster.core import operations as op
from raftq_cluster.core.events import MAX_ERROR_CHARS, first_line
from raftq_cluster.core.handlers.queries import reads
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import Failure, Refused
from raftq_cluster.core.permissions import READ
from raftq_cluster.core.queries import Failures, OneFailure
from raftq_cluster.core.restore import restore
from raftq_cluster.core.tables.indexes import failures
from raftq_cluster.core.tables.indexes.error_masks import mask_error, may_have_form, short_form

ERRORS = "/q/err"


def counted(machine: Machine) -> dict[tuple[str, str, str], int]:
    rows: list[Failure] = machine.query(Failures((), 10_000), 0)
    return {failure[:3]: failure.tasks for failure in rows}


def fail(table: TaskTable, id_: str, err: str, group: str = "") -> None:
    table.insert("/q", id_, group=group)
    table.change(table.claim_one("/q"), queue=ERRORS, arrival=op.DELAY, err=err)


def test_failures_groups_errors_differing_only_in_ids() -> None:
    table = TaskTable()
    began_ms = table.now_ms
    fail(table, "a", "Timeout: order A-17 took 10 s\nat line 1")
    table.pass_ms(500)
    fail(table, "b", "Timeout: order B-99 took 12 s\nat line 2")
    fail(table, "c", "KeyError: 'address'")
    first, second = table.ask(Failures(("/q*",), 10))
    assert first == Failure(
        ERRORS,
        "/q",
        "Timeout: order … took … s",
        2,
        began_ms,
        began_ms + 500,
        ("b", "a"),
        "Timeout: order B-99 took 12 s",
    )
    assert (second.error, second.tasks) == ("KeyError: 'address'", 1)
    table.delete(table.task("b"))
    assert {row.examples for row in table.ask(Failures((), 2))} == {("a",), ("c",)}
    assert table.ask(Failures(("/other",), 10)) == []
    assert table.ask(Failures((), 10, (("/other", READ),))) == []


@pytest.mark.parametrize("batch_size", [1, 5_000])
def test_failures_counts_and_ranks_only_tasks_of_group(
    monkeypatch: pytest.MonkeyPatch, batch_size: int
) -> None:
    monkeypatch.setattr(failures, "MAX_SCANNED", batch_size)
    table = TaskTable()
    began_ms = table.now_ms
    for id_, err, group in zip("abcdefgh", "AAAABBBC", "yyyxxxyy", strict=True):
        fail(table, id_, err, group)
        table.pass_ms(1)
    top = Failure(ERRORS, "/q", "B", 2, began_ms + 4, began_ms + 5, ("f", "e"), "B")
    assert table.ask(Failures((), 1, group="x")) == [top]
    assert [row.error for row in table.ask(Failures((), 9, group="x"))] == ["B", "A"]
    assert table.ask(OneFailure("/q", "A", group="x")).examples == ("d",)
    assert table.ask(Failures((), 9, (("/other", READ),), group="x")) == []


@pytest.mark.parametrize(
    ("line", "counted_as"),
    [
        ("Timeout: order A-17 took 10 s", "Timeout: order … took … s"),
        ("KeyError: 17", "KeyError: …"),
        ("mail to ada@example.org:25 refused", "mail to … refused"),
        ("the shop answered with status 404", "the shop answered with status 404"),
        ("unexpected response: 502", "unexpected response: 502"),
        ("the shop returned 429 Too Many Requests", "the shop returned 429 Too Many Requests"),
        ("An error (503) occurred in 503 ms", "An error (503) occurred in … ms"),
        ("request 7 failed: status_code=503", "request … failed: status_code=503"),
        ("URLError: <urlopen error [Errno 111] refused>", "URLError: <urlopen error [Errno 111] refused>"),
        (
            "HTTPError: 503 Server Error: busy for url: https://a1.example.org/orders/17",
            "HTTPError: 503 Server Error: busy for url: https://a1.example.org…",
        ),
        ("refused by db2.example.org:5432", "refused by db2.example.org:5432"),
        ("connect to db1.example.org:5432: refused", "connect to db1.example.org:5432: refused"),
        ("read from 10.0.0.3:45123: reset", "read from … reset"),
        ("see main.go:57:12: bad", "see … bad"),
        ("refused by 10.0.0.3:45123", "refused by …"),
        ("see module.py:57 at 10:15", "see … at …"),
        ("\x1b[31mred alarm", "… alarm"),
    ],
)  # fmt: skip
def test_mask_error_keeps_codes_and_hosts_and_masks_ids(line: str, counted_as: str) -> None:
    assert mask_error(line) == counted_as


def test_short_form_masks_and_compares_the_end_of_a_long_line() -> None:
    start = "order 17 " + "is late " * 30
    form = short_form(f"{start}by 5 days")
    assert len(form) == MAX_ERROR_CHARS
    assert form == short_form(f"{start.replace('17', '1234')}by 60 days")
    assert form != short_form(f"{start}by 5 weeks")
    assert may_have_form(first_line(start), form)
    assert not may_have_form(first_line(f"no {start}"), form)
    assert not may_have_form("order 17", form)
    assert len(short_form(start * 100)) == MAX_ERROR_CHARS


def test_failures_count_dead_letters_without_an_error_also_after_a_restart() -> None:
    table = TaskTable()
    table.insert(ERRORS, "a")
    table.insert(ERRORS, "b")  # only a queue's later tasks are restored by the fast path
    fail(table, "c", "")
    expected = {(ERRORS, "/q", "(no message)"): 3}
    assert counted(table.machine) == counted(restore(table.machine.snapshot())) == expected
    for _ in range(3):
        table.delete(table.claim_one(ERRORS))
    assert counted(table.machine) == {}


def test_queue_stats_show_failures_until_the_last_one_is_gone() -> None:
    table = TaskTable()
    table.insert("/other", "c")
    fail(table, "a", "Timeout")
    fail(table, "b", "KeyError")
    table.delete(table.task("a"))
    assert [row.name for row in table.queues() if row.may_have_failures] == [ERRORS]
    table.delete(table.task("b"))
    assert not table.machine.failures.by_queue


def test_failures_drops_requeued_task_from_examples() -> None:
    table = TaskTable()
    fail(table, "a", "KeyError")
    fail(table, "b", "KeyError")
    table.change(table.task("b"), queue="/q", arrival=op.DELAY, err="")
    (row,) = table.ask(Failures((), 10))
    assert (row.tasks, row.examples) == (1, ("a",))


def test_one_failure_finds_error_by_text_with_more_examples() -> None:
    table = TaskTable()
    for number in range(2 * reads.EXAMPLES):
        fail(table, f"a{number:02}", f"Timeout after {number} s")
    fail(table, "b", "Timeout")
    exact, part = (table.ask(OneFailure("/q", error)) for error in ("Timeout", "out after"))
    assert (exact.tasks, exact.examples) == (1, ("b",))
    assert len(part.examples) == reads.EXAMPLES
    assert part.examples[0] == f"a{part.tasks - 1}"  # the newest one
    assert table.ask(OneFailure(ERRORS, "")) == part  # most tasks have it
    assert table.ask(OneFailure("/q", "", (("/q", READ),))) is None
    for id_ in part.examples:
        table.delete(table.task(id_))
    others = table.ask(OneFailure("/q", "after"))
    assert sorted(others.examples) == sorted(f"a{number:02}" for number in range(others.tasks))


def test_failures_query_scans_many_errors_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reads, "MAX_SCANNED", 2)
    table = TaskTable()
    for id_, err in zip("abcdef", ("gone", "one", "also gone", "two", "two", "three"), strict=True):
        fail(table, id_, err)
    steps, rows = table.ask_in_steps(
        Failures((), 3), lambda step: table.delete(table.task("ca"[step]))
    )
    assert (steps, [(row.error, row.tasks) for row in rows]) == (2, [("two", 2), ("one", 1)])


def test_failures_excludes_collected_tasks() -> None:
    table = TaskTable()
    table.insert("/q", "a")
    table.change(table.claim_one("/q"), queue="/err/gc=0", arrival=op.DELAY, err="boom")
    assert [row.tasks for row in table.ask(Failures((), 1))] == [1]
    table.do(op.Collect("/err/gc=0", 10))
    assert table.ask(Failures((), 1)) == []


def test_failures_counts_retrying_tasks_separately() -> None:
    table = TaskTable()
    for id_, err in (("a", "status 503"), ("b", "status 503"), ("c", "KeyError")):
        table.insert("/q", id_)
        held = table.claim_one("/q")
        table.change(held, arrival=op.DELAY, ms=60_000, attempt=1, err=err)
    retried = Failures(("/q*",), 10, retried=True)
    assert [(row.origin, row.error, row.tasks) for row in table.ask(retried)] == [
        ("", "status 503", 2),
        ("", "KeyError", 1),
    ]
    assert table.ask(Failures((), 10)) == []
    assert table.ask(OneFailure("/q", "503", retried=True)).examples == ("b", "a")
    assert counted(restore(table.machine.snapshot())) == {}
    assert restore(table.machine.snapshot()).query(retried, 0) == table.ask(retried)
    table.delete(table.task("b"))
    table.change(table.task("a"), queue=ERRORS, arrival=op.DELAY, err="status 503")
    table.change(table.task("c"), arrival=op.DELAY, err="")
    assert table.ask(retried) == []
    assert [row.tasks for row in table.ask(Failures((), 10))] == [1]


@pytest.mark.parametrize("code", ["needs_fork", "incompatible", ""])
def test_requeue_is_refused_if_the_reason_code_asks_for_a_fork(code: str) -> None:
    table = TaskTable()
    table.insert("/q", "a")
    table.change(table.claim_one("/q"), queue=ERRORS, arrival=op.DELAY, err="E", reason_code=code)
    (outcome,) = table.entry(modify(changes=[change(table.task("a"), queue="/q", err="")]))
    assert getattr(outcome, "detail", "").endswith("raftq fork a") == (code == "needs_fork")


def test_requeue_is_refused_after_a_fork() -> None:
    table, reason = TaskTable(), "it was forked as b"
    fail(table, "a", "OSError")
    table.do(
        transact(changes=[change(table.task("a"), reason_code="forked")], cancels=[("a", reason)])
    )
    (outcome,) = table.entry(modify(changes=[change(table.task("a"), queue="/q")]))
    assert outcome == Refused("invalid", f"the task a cannot be requeued: {reason}")
