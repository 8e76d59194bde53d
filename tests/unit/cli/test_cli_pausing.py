"""Queues are paused and resumed by pattern, also those with settings of their own. Over the double of a cluster."""

import json

import pytest
from tests.support.client.raftq_command import Opened, Ran, invoke
from tests.support.client.recording_client import RecordingClient

from raftq.testing import ManualClock, MemoryQueue
from raftq.wire.queue_settings import Settings

QUEUES = ("/mail/in", "/mail/out", "/news")


class Mail:
    """Three queues with a task each."""

    def __init__(self) -> None:
        self.queue = MemoryQueue(clock=ManualClock())
        with self.queue.client() as client:
            for name in QUEUES:
                client.put(name, 1)

    def run(self, verb: str, *arguments: str) -> Ran:
        ran = invoke(Opened(self.queue), "queues", verb, *arguments)
        assert ran.code == 0, ran.err
        return ran

    @property
    def open(self) -> list[str]:
        """The queues that hand out tasks."""
        with self.queue.client() as client:
            return [queue.name for queue in client.queues() if not queue.paused]

    @property
    def settings(self) -> dict[str, bool]:
        """Which patterns are paused, and which are explicitly not."""
        rows = map(json.loads, self.run("settings").out.splitlines())
        return {row["pattern"]: row["paused"] for row in rows}


@pytest.fixture
def mail() -> Mail:
    return Mail()


@pytest.mark.parametrize(("pattern", "still_open"), [("/mail/*", ["/news"]), ("*", [])])
def test_queues_pause_pattern_overrides_resume_by_name(mail, pattern, still_open):
    mail.run("pause", "/mail/*")
    mail.run("resume", "/mail/out")
    assert mail.open == ["/mail/out", "/news"]
    ran = mail.run("pause", pattern)
    assert mail.open == still_open
    assert ran.err.endswith(f"\nthe setting of /mail/out was removed, so that {pattern} decides\n")


def test_queues_resume_pattern_overrides_pause_by_name(mail):
    mail.run("pause", "/mail/in")
    mail.run("pause", "/mail/o*")
    ran = mail.run("resume", "/mail/*")
    assert (mail.open, mail.settings) == (list(QUEUES), {})
    assert ran.err.endswith(
        "\nthe setting of /mail/in, /mail/o* was removed, so that /mail/* decides\n"
    )


def test_queues_resume_leaves_no_redundant_setting(mail):
    mail.run("pause", "/mail/out")
    mail.run("resume", "/mail/out")
    assert mail.settings == {}


def test_queues_resume_handles_conflicting_nested_patterns(mail):
    mail.run("pause", "*")
    mail.run("resume", "/mail/*")
    mail.run("resume", "/mail/out")
    assert mail.settings == {"*": True, "/mail/*": False}
    assert mail.open == ["/mail/in", "/mail/out"]
    mail.run("resume", "*")
    assert mail.settings == {}


def test_queues_pause_pattern_keeps_pause_by_name(mail):
    mail.run("pause", "/mail/in")
    assert "removed" not in mail.run("pause", "*").err
    assert mail.settings == {"*": True, "/mail/in": True}


def test_queues_pause_keeps_other_settings_within_pattern(mail):
    mail.run("set", "/mail/out", "--order", "fifo", "--open")
    mail.run("pause", "/mail/*")
    row = json.loads(mail.run("settings").out.splitlines()[1])
    assert row == {"pattern": "/mail/out", "order": "fifo"}


def test_queues_pause_dry_run_lists_affected_settings(mail):
    mail.run("set", "/mail/out", "--open")
    ran = mail.run("pause", "/mail/*", "--dry-run")
    assert ran.err.endswith(
        "\nthe setting of /mail/out would be removed, so that /mail/* decides\n"
    )
    assert mail.settings == {"/mail/out": False}


def test_queues_pause_uses_distinct_key_per_setting():
    names = ("a" * 250, "ab")
    client = RecordingClient(settings=[Settings(pattern=name, paused=False) for name in names])
    for _ in range(2):
        invoke(client, "queues", "pause", "a*", "--idempotency-key", "k")
    keys = [call["idempotency_key"] for call in client.asked("configure")]
    assert keys[0] == "k"
    assert len(set(keys[:3])) == 3
    assert keys[3:] == keys[:3]
    assert max(map(len, keys)) <= 128


@pytest.mark.parametrize("arguments", [("pause",), ("resume",), ("set", "--max-running", "1")])
def test_queues_names_the_others_if_the_name_of_a_queue_is_a_pattern(arguments) -> None:
    mail = Mail()
    verb, *options = arguments
    assert "is a pattern" not in mail.run(verb, "/mail*", *options).err
    with mail.queue.client() as client:
        client.put("/mail*", 1)
    warning = "/mail* is a pattern, so this also applies to /mail/in, /mail/out"
    assert warning in mail.run(verb, "/mail*", *options, "--dry-run").err
