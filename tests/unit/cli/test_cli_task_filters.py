"""The filters of ``raftq task list``."""

from datetime import UTC, datetime
from typing import get_args

import pytest
from tests.support.client.raftq_command import Opened, invoke
from tests.support.client.recording_client import RecordingClient

from raftq import Insert
from raftq.cli.subcommands.task import STATES
from raftq.model.tasks import TaskPage
from raftq.wire.documents import TaskState
from raftq_cluster.backends import task_pages


@pytest.fixture
def task_list(queue):
    """Return a function that runs the command on a dead-letter queue in which only the last of ten tasks is from /a."""
    client = queue.client("me")
    for task in client.put_many(Insert("/b", "hay") for _ in range(9)):
        client.dead_letter(task, queue="/a/err")
    client.dead_letter(client.put("/a", "needle", id="x", group="acme", key="order-1"), "boom")
    return lambda options: invoke(Opened(queue), "task", "list", *options.split(), "-o", "id")


@pytest.mark.parametrize(
    "option",
    [
        "--group acme",
        "--err oom",
        "--error boom",
        "--origin /a",
        "--key-prefix order-",
        "--text NEEDLE",
    ],
)
def test_task_list_finds_match_after_empty_pages(task_list, monkeypatch, option):
    monkeypatch.setattr(task_pages, "TASKS_PER_STEP", 2)
    monkeypatch.setattr(task_pages, "SEARCH_STEPS", 1)
    ran = task_list(f"/a/err {option}")
    assert (ran.code, ran.out, ran.err) == (0, "x\n", "")


@pytest.mark.parametrize("options", ["", "--since 1h", "--claimant me"])
def test_task_list_selects_by_state(task_list, queue, options):
    (claimed,) = queue.client("me").claim("/a/err")
    assert task_list(f"/a/err --state claimed {options}").out == f"{claimed.id}\n"
    assert task_list(f"/a/err --state delayed {options}").out == ""


def test_task_list_offers_each_state():
    assert get_args(TaskState) == STATES


@pytest.mark.parametrize("option", ["--state ready", "--text hay"])
def test_task_list_with_filter_does_not_report_size_of_whole_queue(task_list, option):
    assert "the limit of 2 is reached" in task_list(f"/a/err {option} --limit 2").err


def test_task_list_sends_the_same_since_for_each_page():
    pages = iter([TaskPage(tasks=[], next="9"), TaskPage(tasks=[])])
    client = RecordingClient(time=3_605_000, page=lambda *_, **__: next(pages))
    assert invoke(client, "task", "list", "/a", "--since", "1h").code == 0
    assert [asked["since"] for asked in client.asked("page")] == [
        datetime.fromtimestamp(5, UTC)
    ] * 2


@pytest.mark.parametrize("option", ["--id x", "--claimant me", "--task-key order-1"])
def test_task_list_refuses_filter_with_lookup(task_list, option):
    ran = task_list(f"/a/err --group acme {option}")
    assert (ran.code, "Only --state" in ran.err) == (2, True)
