"""The bulk commands: they select tasks in the node, show their progress, stop at Ctrl-C, and say how far they got."""

import signal

import pytest
from tests.support.client.raftq_command import Opened, invoke

from raftq import Insert
from raftq.cli import job_actions, progress
from raftq_cluster.apis.jobs import actions, bulk


@pytest.fixture
def client(queue):
    with queue.client() as client:
        yield client


@pytest.fixture(autouse=True)
def _handle_ctrl_c():
    """A shell's background job ignores it."""
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, previous)


@pytest.mark.parametrize(
    ("options", "left"),
    [("", ""), ("--err late", "c"), ("--error late", "bc")],
)
def test_rm_queue_deletes_the_unclaimed_tasks_that_match(queue, client, options, left):
    client.put_many([Insert("q", id="held", err="late")])
    client.claim("q")
    errors = {"a": "late", "b": "late again", "c": ""}
    client.put_many([Insert("q", id=id_, err=err) for id_, err in errors.items()])
    ran = invoke(Opened(queue), "rm", "--queue", "q", "--yes", *options.split())
    assert f" {3 - len(left)} task" in f" {ran.err}"
    assert {task.id for task in client.tasks("q")} == {"held", *left}


@pytest.mark.parametrize(
    ("words", "action"),
    [
        ("rm --queue /shop/mail --yes", "deleted from /shop/mail"),
        ("move /shop/mail /shop/post", "moved to /shop/post"),
        ("cancel /shop --all --yes", "cancelled"),
    ],
)
def test_bulk_command_stops_after_its_request_and_reports_the_exact_count(
    queue, client, monkeypatch, words, action
):
    for module, name in (bulk, "BATCH_DELETES"), (bulk, "BATCH_MOVES"), (actions, "PAGE_TASKS"):
        monkeypatch.setattr(module, name, 2)
    monkeypatch.setattr(bulk, "BATCHES", 1)
    monkeypatch.setattr(progress, "PROGRESS_S", 0)
    for number in range(7):
        client.put("/shop/mail", number)
    bridge_of = job_actions.bridge_of

    def interrupt_second_change(sender):
        if len(client.tasks("/shop/mail")) < 7:
            signal.raise_signal(signal.SIGINT)
        return bridge_of(sender)

    monkeypatch.setattr(job_actions, "bridge_of", interrupt_second_change)
    ran = invoke(Opened(queue), *words.split())
    assert f"2 tasks {action} so far\n4 tasks {action}\n" in ran.err
    assert (ran.code, len(client.tasks("/shop/mail"))) == (130, 3)
