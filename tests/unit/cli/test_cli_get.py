"""``raftq get``: one task as a person and as a program reads it."""

import re

import pytest
from msgspec import Raw
from tests.support.client.raftq_command import NOW_MS, invoke, task
from tests.support.client.recording_client import RecordingClient

from raftq import NotFound
from raftq.cli.times import local_clock
from raftq.model.tasks import TaskPage
from raftq.wire.diagnosis import Reason
from raftq.wire.events import Event, TaskEventsReply


def test_get_value_prints_only_value():
    text = RecordingClient(tasks=[task(value={"x": 1})])
    raw = RecordingClient(tasks=[task(value=b"raw\n")])
    assert invoke(text, "get", "t1", "--value").out == '{"x": 1}\n'
    assert invoke(raw, "get", "t1", "--value").out == "raw\n"


def test_get_of_missing_task_points_to_history():
    ran = invoke(RecordingClient(tasks=[]), "get", "t1")
    assert (ran.code, "raftq get ID --history" in ran.err) == (4, True)


def test_get_shows_multiline_traceback():
    failed = task(
        queue="emails/err", origin="emails", attempt=3, claims=3, created=NOW_MS - 60_000,
        modified=NOW_MS - 10_000, value={"to": "ada"}, err="KeyError: 'x'\n\nTraceback:\n  File\x1b[2J",
    )  # fmt: skip
    reason = Reason(code="failed", text="it has failed permanently")
    client = RecordingClient(tasks=[failed], reason=reason)
    lines = [line.rstrip() for line in invoke(client, "get", "t1", "-o", "table").out.splitlines()]
    assert lines[:5] == [
        "id        t1, version 1",
        "queue     emails/err",
        "state     failed",
        "failed in emails",
        "attempts  3",
    ]
    assert lines[-4:] == [
        "error     KeyError: 'x'",
        "",
        "          Traceback:",
        "            File\\u001b[2J",
    ]


def test_get_shows_result_and_retention_of_finished_job():
    done = task(
        queue="/news/count/done/gc=0",
        at=NOW_MS + 60_000,
        result_json=Raw(b'{"value":3}'),
        state="finished",
    )
    shown = invoke(RecordingClient(tasks=[done]), "get", "t1", "-o", "table").out.splitlines()
    kept_until = f"state     finished, kept until {local_clock(NOW_MS + 60_000)}"
    assert shown[1:4] == ["queue     /news/count", kept_until, "result    3"]
    cancelled = task(queue="/news/count/done/gc=0", cancelled="on request", state="cancelled")
    shown = invoke(RecordingClient(tasks=[cancelled]), "get", "t1", "-o", "table").out.splitlines()
    assert shown[2].startswith("state     cancelled, kept until ")
    assert shown[3] == "reason    on request"


def test_get_shows_priority():
    client = RecordingClient(tasks=[task(priority=9)])
    assert "priority  9\n" in invoke(client, "get", "t1", "-o", "table").out


def test_get_shows_wait_reason_and_remedy():
    reason = Reason(code="paused", text="the queue emails is paused", do="raftq queues resume a")
    lines = invoke(RecordingClient(tasks=[task()], reason=reason), "get", "t1", "-o", "table").out
    assert (
        "state     waiting 10s: the queue emails is paused\nnext      raftq queues resume a\n"
        in lines
    )
    later = task(at=NOW_MS + 90_000)
    lines = invoke(RecordingClient(tasks=[later]), "get", "t1", "-o", "table").out
    assert "state     scheduled in 1m30s\n" in lines


def test_get_shows_task_that_ends_during_lookup():
    client = RecordingClient(tasks=[task()], reason=NotFound("there is no task t1"))
    ran = invoke(client, "get", "t1", "-o", "table")
    assert (ran.code, "state     waiting 10s: it has just ended\n" in ran.out) == (0, True)


def test_get_history_collapses_consecutive_changes_and_renewals():
    kinds = ["inserted", "claimed", *["changed", "renewed"] * 40, "changed", "released", "changed"]
    events = [
        Event(cursor=str(number), at=NOW_MS, kind=kind, id="t1", queue="emails", version=number)
        for number, kind in enumerate(kinds)
    ]
    client = RecordingClient(tasks=[task()], task_events=TaskEventsReply(events=events, since=0))
    _, _, history = invoke(client, "get", "t1", "-o", "table").out.partition("\nhistory")
    assert re.findall("inserted|claimed|changed|renewed|released", history) == [
        "inserted", "claimed", "changed", "released", "changed",
    ]  # fmt: skip


def test_get_lists_dependents():
    waiting = TaskPage(tasks=[task("a"), task("b")], next="9")
    client = RecordingClient(tasks=[task("t1")], page=waiting)
    card = invoke(client, "get", "t1", "-o", "table").out
    assert "\nblocks    a, b and others: raftq task list --after t1\n" in f"{card}\n"
    # The list continues after a short page. This client returns the same page again.
    listed = invoke(client, "task", "list", "--after", "t1", "--limit", "4", "-o", "id")
    assert listed.out.split() == ["a", "b", "a", "b"]
    asked = client.asked("page")[-1]
    assert (asked["after"], asked["cursor"], asked["limit"]) == ("t1", "9", 2)
    assert invoke(client, "task", "list", "--after", "t1", "--id", "a").code == 2


def test_get_shows_headers():
    client = RecordingClient(
        tasks=[task(headers={"trace": "a\x1b"})], reason=Reason(code="failed", text="")
    )
    assert "header    trace: a\\u001b\n" in invoke(client, "get", "t1", "-o", "table").out
    assert '"trace"' in invoke(client, "get", "t1", "-o", "json").out


def test_put_sends_a_cost_and_get_shows_it():
    client = RecordingClient(tasks=[task(cost={"t": 12})], reason=Reason(code="failed", text=""))
    for wrong in ("t", "t=-1", "t=1.5", "t=1=2"):
        assert invoke(client, "task", "put", "q", "1", "--cost", wrong).code == 2
    invoke(client, "task", "put", "q", "1", "--cost", "t=12", "--cost", "u=0")
    assert client.calls[0][2]["inserts"][0].cost == {"t": 12, "u": 0}
    assert "cost      t=12\n" in invoke(client, "get", "t1", "-o", "table").out


@pytest.mark.parametrize("option", ["--cost", "--header"])
def test_put_refuses_two_values_for_one_name(option):
    ran = invoke(RecordingClient(), "task", "put", "q", "1", option, "t=1", option, "t=2")
    assert (ran.code, f"{option} has t more than once" in ran.err) == (2, True)


def test_queues_set_sends_budgets():
    client = RecordingClient(settings=[])
    for text in ("/m/a,/m/b", "0"):
        assert invoke(client, "queues", "set", "/m/api", "--budgets", text).code == 0
    assert [asked["budgets"] for asked in client.asked("configure")] == [["/m/a", "/m/b"], None]


def test_put_sends_headers():
    client = RecordingClient()
    assert invoke(client, "task", "put", "q", "1", "--header", "trace").code == 2
    invoke(client, "task", "put", "q", "1", "--header", "trace=a=b", "--header", "empty=")
    assert client.calls[0][2]["inserts"][0].headers == {"trace": "a=b", "empty": ""}
