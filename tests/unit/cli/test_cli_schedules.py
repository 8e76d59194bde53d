"""Schedules from the shell: shown with their next run, added, paused and deleted. Over the double of a cluster."""

import json
from dataclasses import replace
from datetime import UTC, datetime
from unittest.mock import AsyncMock

import pytest
from tests.support.client.raftq_command import Opened, Ran, invoke
from tests.support.client.recording_client import RecordingClient

from raftq import App, Schedule
from raftq.jobs.definition import spec_of
from raftq.testing import InMemoryApp, ManualClock, MemoryQueue
from raftq.testing.clock import START_MS
from raftq.wire.diagnosis import Worker
from raftq.wire.jobs import JobCounts

app = App("/shop")
ran: list[int] = []


@app.job(schedule=Schedule("@daily", "Europe/Berlin"))
def report(month: int = 0) -> None:
    ran.append(month)


@pytest.fixture
def jobs():
    ran.clear()
    with InMemoryApp(app, now=datetime(2023, 11, 14, 22, 13, 20, tzinfo=UTC)) as jobs:
        yield jobs


def run(queue: MemoryQueue[ManualClock], *arguments: str) -> Ran:
    return invoke(Opened(queue), "schedules", *arguments)


def test_schedules_lists_next_run_time(jobs):
    jobs.advance()
    (shown,) = map(json.loads, run(jobs.queue).out.splitlines())
    assert shown == {
        "id": shown["id"], "job": "/shop/report", "next": "2023-11-14T23:00:00.000Z",
        "schedule": "@daily", "timezone": "Europe/Berlin", "arguments": {}, "in_code": True, "err": "",
        "key": "", "group": "", "priority": 0,
    }  # fmt: skip
    table = run(jobs.queue, "--path", "/shop", "-o", "table").out
    assert "2023-11-15 00:00:00 CET" in table
    assert run(jobs.queue, "--path", "/other").out == ""
    jobs.queue.clock.jump(86_400_000)
    assert "no worker has enqueued it yet" in run(jobs.queue, "-o", "table").out


def test_schedules_add_previews_next_five_runs(jobs):
    words = ("add", "/shop/report", "30 2 * * *", '{"month": 7}', "--timezone", "Europe/Berlin")
    tried = run(jobs.queue, *words, "--dry-run")
    assert tried.err.splitlines()[:5] == [
        f"runs at {day} 2023-11-{number} 02:30:00 CET"
        for day, number in (("Wed", 15), ("Thu", 16), ("Fri", 17), ("Sat", 18), ("Sun", 19))
    ]
    assert tried.err.endswith("\ndry run, nothing was changed\n")
    assert run(jobs.queue).out == ""
    assert json.loads(run(jobs.queue, *words).out)["arguments"] == {"month": 7}
    jobs.advance("8h")
    assert ran == [0, 7]


def test_schedules_add_lists_known_functions_for_unknown_one(monkeypatch):
    monkeypatch.setattr("raftq.client.schedules.set_schedule", AsyncMock(return_value="s"))
    served = ["/shop/mail", "/shop/schedules", "emails"]
    worker = Worker(name="w", node="n1", since=0, last_seen_at=0, queues=served)
    counts = [JobCounts(name="/shop/report"), JobCounts(name="orders")]
    client = RecordingClient(workers=[worker], job_counts=lambda path, **_: [] if path else counts)
    told = invoke(client, "schedules", "add", "/shop/mial", "1h").err
    assert (
        "/shop/mial has no jobs and no known worker; known are /shop/mail, /shop/report\n" in told
    )
    assert "known" not in invoke(client, "schedules", "add", "/shop/mail", "1h").err


@pytest.mark.parametrize("field", ["job", "id"])
def test_schedules_pause_skips_runs_across_worker_restarts(jobs, field):
    jobs.advance()
    name = json.loads(run(jobs.queue).out)[field]
    paused = run(jobs.queue, "pause", name)
    assert json.loads(paused.out)["next"] is None
    assert "paused" in run(jobs.queue, "-o", "table").out
    jobs.advance("3d")
    assert ran == []
    run(jobs.queue, "resume", name)
    jobs.advance("1d")
    assert ran == [0]


def test_schedules_pause_names_unknown_schedule(jobs):
    jobs.advance()
    refused = run(jobs.queue, "pause", "/shop/report", "report")
    assert refused.code == 4
    assert "there is no schedule report; raftq schedules lists them" in refused.err
    assert json.loads(run(jobs.queue).out)["next"]


def test_schedules_marks_schedule_removed_from_code(jobs, monkeypatch):
    jobs.advance()
    config = replace(spec_of(report).config, schedule=None)
    monkeypatch.setattr(spec_of(report), "config", config)
    for _ in range(6):  # until no worker with the old code answers
        jobs.advance("1m")
    assert "its code has no schedule any more" in run(jobs.queue, "-o", "table").out


def test_schedules_rm_deletes_schedule(jobs):
    added = json.loads(run(jobs.queue, "add", "/shop/report", "1h").out)
    assert run(jobs.queue, "rm", added["id"]).err == "1 task deleted\n"
    assert run(jobs.queue).out == ""
    assert run(jobs.queue, "rm", added["id"]).code == 4


def test_schedules_rm_rejects_non_schedule_task(jobs):
    job = report.enqueue()
    refused = run(jobs.queue, "rm", job.id)
    assert refused.code == 4
    assert f"there is no schedule {job.id}" in refused.err
    assert job.status().state == "waiting"


@pytest.mark.parametrize(
    ("words", "why"),
    [
        (("report", "1h"), "/APP/FUNCTION"),
        (("/shop/my report", "1h"), "without spaces"),
        (("/shop/report", "1h", "[1]"), "JSON object"),
        (("/shop/report", "1h", "--key", "acme"), "--task-key"),
        (("/shop/report", "often"), "not a valid schedule"),
        (("/shop/report", "1h", "--end", str(START_MS)), "never run"),
    ],
)
def test_schedules_add_rejects_invalid_schedule(jobs, words, why):
    refused = run(jobs.queue, "add", *words)
    assert refused.code == 2
    assert why in refused.err


def test_malformed_schedule_is_reported_and_dead_lettered(jobs):
    with jobs.queue.client() as client:
        client.put("/shop/schedules", {"queue": "/shop/report"}, id="odd")
        client.put("/shop/schedules", {"queue": "/shop/report", "schedule": "often"}, id="bad")
        shown = run(jobs.queue)
        assert shown.out == ""
        assert [("odd" in line, "bad" in line) for line in shown.err.splitlines()] == [
            (True, False), (False, True),
        ]  # fmt: skip
        jobs.advance()
        assert {task.id for task in client.tasks("/shop/schedules/err")} == {"odd", "bad"}


def test_schedules_resume_of_active_schedule_keeps_overdue_run(jobs):
    jobs.advance()
    before = run(jobs.queue).out
    jobs.queue.clock.jump(86_400_000)
    assert run(jobs.queue, "resume", "/shop/report").out == before
    assert run(jobs.queue).out == before


def test_schedules_run_enqueues_a_job_and_keeps_the_next_run(jobs):
    added = json.loads(run(jobs.queue, "add", "/shop/report", "1h", '{"month": 7}').out)
    assert run(jobs.queue, "trigger", added["id"], "--dry-run").code == 0
    assert (
        app.client.task(run(jobs.queue, "trigger", added["id"]).out.strip()).queue == "/shop/report"
    )
    assert json.loads(run(jobs.queue).out) == added
    jobs.advance()
    assert ran == [7]
    assert "there is no schedule" in run(jobs.queue, "trigger", "/shop/unknown").err


def test_schedules_run_overlaps_no_run_if_the_schedule_forbids_it(jobs):
    added = json.loads(run(jobs.queue, "add", "/shop/report", "1h", "--no-overlap").out)
    first, second = (run(jobs.queue, "trigger", "/shop/report") for _ in range(2))
    assert (first.code, second.code, "has not ended" in second.err) == (0, 2, True)
    assert json.loads(run(jobs.queue).out)["next"] == added["next"]
    jobs.advance()
    assert run(jobs.queue, "trigger", added["id"]).code == 0


def test_schedules_run_enqueues_nothing_outside_the_app_of_the_schedule(jobs):
    app.client.put("/blog/schedules", {"queue": "/shop/report", "schedule": "1h"}, delay="1h")
    assert "only below /blog/" in run(jobs.queue, "trigger", "/shop/report").err
    assert app.client.tasks("/shop/report") == []


def listed(jobs, *words):
    rows = map(json.loads, run(jobs.queue, *words).out.splitlines())
    return sorted((row["job"], row["group"]) for row in rows)


def test_schedules_add_replaces_the_schedule_of_a_program(jobs):
    id_ = report.options(key="k", group="acme").schedule("1h")
    added = run(
        jobs.queue,
        "add",
        "/shop/report",
        "2h",
        "--task-key",
        "k",
        "--group",
        "acme",
        "--priority",
        "3",
    )
    assert json.loads(added.out).items() >= {"id": id_, "schedule": "2h", "priority": 3}.items()


def test_schedules_lists_and_removes_by_group_and_path(jobs):
    mail, own, other_app = [
        (job, "shop-4") for job in ("/shop/mail", "/shop/report", "/shopping/a")
    ]
    neighbour = ("/shop/report", "shop-42")
    for job, group in (mail, own, own, other_app, neighbour):
        run(jobs.queue, "add", job, "1h", "--group", group)
    assert listed(jobs, "--group", "shop-4") == [mail, own, other_app]
    assert listed(jobs, "--path", "/shop/report") == [own, neighbour]
    jobs.queue.clock.jump(3_600_000)
    assert len(app.client.claim("/shop/schedules", limit=3)) == 3
    assert run(jobs.queue, "rm", "/shop", "--group", "").code == 2
    assert run(jobs.queue, "--group", "shop-4", "pause", "/shop/report").code == 2
    run(jobs.queue, "rm", "/shop", "--group", "shop-4", "--dry-run")
    assert run(jobs.queue, "rm", "/shop", "--group", "shop-4").err == "2 tasks deleted\n"
    assert listed(jobs) == [neighbour, other_app]
