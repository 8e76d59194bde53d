"""Producers work on Windows, and other programs say that they do not.

RAFTQ_URL names a node's text port, and RAFTQ_TEST_HTTP_URL its HTTP port.
"""

import asyncio
import os
import subprocess
import sys
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
from celery import Celery

import raftq
from raftq.testing import InMemoryApp


def run(*words: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", *words]
    return subprocess.run(command, input="", capture_output=True, text=True, check=False)


def hour_of(time: datetime) -> int:
    return time.hour


@pytest.mark.parametrize("variable", ["RAFTQ_URL", "RAFTQ_TEST_HTTP_URL"])
def test_enqueue_works_with_and_without_an_event_loop(variable):
    app = raftq.App("/shop", os.environ[variable])
    function, now = app.job(hour_of), datetime.now(ZoneInfo("Europe/Berlin"))

    async def in_loop():
        return [await function.aenqueue(now), function.enqueue(now)]

    with app.client:
        jobs = [function.enqueue(now), function.enqueue(now), *asyncio.run(in_loop())]
        assert [job.status().state for job in jobs] == ["waiting"] * 4


def test_client_says_why_it_cannot_connect():
    with (
        raftq.Client("raftq://127.0.0.1:1", timeout=6) as client,
        pytest.raises(raftq.ConnectionLost, match="refused"),
    ):
        client.put("/mail", 1)


def test_celery_sends_a_task():
    url = os.environ["RAFTQ_URL"]
    sent = Celery(broker=url, backend=url).send_task("mail")
    assert sent.state == "PENDING"
    assert (
        sent.id in run("raftq", "task", "list", "/celery/celery", "--values", "-o", "json").stdout
    )


def test_in_memory_app_runs_a_job():
    app = raftq.App("/shop")
    function = app.job(keep="1h")(hour_of)
    with InMemoryApp(app) as jobs:
        job = function.enqueue(datetime(2030, 1, 1, 7, tzinfo=ZoneInfo("Europe/Berlin")))
        jobs.advance()
        assert job.result() == 7


def test_commands_of_producers_work():
    for command in ("task put /mail 7", "task claim /mail", "queues", "jobs", "cluster"):
        ran = run("raftq", *command.split())
        assert ran.returncode == 0, ran.stderr


@pytest.mark.parametrize(
    "command", ["raftq_cluster", "raftq work shop", "raftq token", "raftq top"]
)
def test_other_commands_refuse(command):
    ran = run(*command.split())
    assert ran.returncode
    assert "does not run on Windows" in ran.stderr
