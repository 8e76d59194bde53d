"""A list that reaches its limit says so on stderr, and a time in Unix seconds is refused."""

import pytest
from tests.support.client.raftq_command import Opened, invoke
from tests.support.client.recording_client import RecordingClient

from raftq import DocInsert, Insert
from raftq.cli.subcommands import failures


@pytest.fixture
def run(queue):
    """Return a function that runs a command on a queue in which each list has two items."""
    client = queue.client("me")
    client.put("/shop/first", id="first")
    for name in "ab":
        client.put("/shop/mail", id=name, group=name)
        client.dead_letter(client.put(f"/shop/{name}"), "boom")
        client.modify(
            inserts=[Insert("/shop/later", after=["first"])],
            doc_inserts=[DocInsert("/n", name, id=name)],
        )
    client.claim("/shop/mail", limit=2)
    return lambda command: invoke(Opened(queue), *command.split(), "-o", "id")


@pytest.mark.parametrize(
    "command",
    [
        "task list /shop/mail --claimant me",
        "task list --after first",
        "doc list /n",
        "failures",
        "jobs /shop/mail --by-group",
    ],
)
def test_list_reports_that_it_has_reached_its_limit(run, command):
    cut, whole = run(f"{command} --limit 1"), run(f"{command} --limit 3")
    assert (len(cut.out.splitlines()), "the limit of 1 is reached" in cut.err) == (1, True)
    assert (len(whole.out.splitlines()), whole.err) == (2, "")


@pytest.mark.parametrize("command", ["task list", "doc list /n"])
def test_list_by_id_ignores_limit(run, command):
    ran = run(f"{command} --id a --id b --limit 1")
    assert (ran.out, ran.err) == ("a\nb\n", "")


def test_failures_reports_that_its_filter_saw_only_some_errors(run, monkeypatch):
    monkeypatch.setattr(failures, "MAX_ERRORS", 1)
    assert "only the 1 most frequent errors" in run("failures --err boom").err


def test_jobs_rejects_since_in_unix_seconds(run):
    ran = run("jobs /shop --state failed --since 1600000000")
    assert (ran.code != 0, ran.out, "milliseconds" in ran.err) == (True, "", True)


def test_queues_set_says_that_a_limit_counts_for_each_queue():
    def said(*words):
        return invoke(RecordingClient(), "queues", "set", *words).err

    assert "for each queue" in said("/api/*", "--max-running", "5")
    assert "for each queue" not in said("/api/a", "--max-running", "5")
