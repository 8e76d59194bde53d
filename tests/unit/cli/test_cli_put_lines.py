"""``raftq task put --lines`` that ends early: which lines are stored, and how the others are inserted."""

import pytest
from tests.support.client.raftq_command import invoke
from tests.support.client.recording_client import RecordingClient

from raftq.client.bulk import MAX_BATCH_ITEMS
from raftq.errors import OutcomeUnknown, Overloaded, RaftqError
from raftq.model.tasks import Modified

BATCHES = b"1\n" * (2 * MAX_BATCH_ITEMS)


def failing_after(batches: int, error: RaftqError) -> RecordingClient:
    def modify(**_rest: object) -> Modified:
        if len(client.asked("modify")) > batches:
            raise error
        return Modified(inserted=[], changed=[])

    client = RecordingClient(modify=modify)
    return client


def test_put_lines_reports_number_of_invalid_line():
    ran = invoke(RecordingClient(), "task", "put", "q", "--lines", stdin=b'1\n\n{"a":\n')
    assert (ran.code, ran.err.splitlines()) == (2, [
        ("raftq task put: line 3 of the input: The value is not JSON: Expecting value: column 6."
        " To store it as a string, pass --as text."),
        "  next: correct the line, then run the command again",
    ])  # fmt: skip


def test_put_lines_resume_command_counts_lines_that_end_in_cr():
    client = failing_after(1, Overloaded("busy"))
    ran = invoke(client, "task", "put", "q", "--lines", stdin=BATCHES.replace(b"\n", b"\r"))
    assert r"perl -pe 's/\r\n?/\n/g' FILE | tail -n +501 | raftq task put q --lines" in ran.err


def test_put_lines_reports_stored_lines_after_invalid_line():
    client = RecordingClient()
    ran = invoke(
        client, "task", "put", "my q", "--lines", "-q", stdin=b"\n" + BATCHES + b"1\n[\n1\n"
    )
    assert len(client.asked("modify")) == 2
    assert ran.err.startswith(
        "Tasks stored: 1000, from the lines up to 1001."
        " Leave these lines out when you run the command again:\n"
        "  tail -n +1002 FILE | raftq task put 'my q' --lines --quiet\n"
        "raftq task put: line 1003 of the input: "
    )


@pytest.mark.parametrize(
    ("error", "options", "again"),
    [
        (Overloaded("the queue is full", code="store_full"), (), ""),
        (Overloaded("busy"), ("--idempotency-key", "k"), " --idempotency-key k.1"),
        (OutcomeUnknown(idempotency_key="made"), (), " --idempotency-key made"),
    ],
    ids=["full", "own key", "unknown"],
)
def test_put_lines_resume_command_stores_no_line_twice(error, options, again):
    client = failing_after(1, error)
    ran = invoke(client, "task", "put", "q", "--lines", *options, stdin=BATCHES)
    assert f"\n  tail -n +501 FILE | raftq task put q --lines{again}\n" in ran.err
    assert "again with --idempotency-key" not in ran.err


def test_put_lines_resume_command_keeps_options(tmp_path):
    path = tmp_path / "lines"
    path.write_bytes(BATCHES)
    client = failing_after(1, Overloaded("busy"))
    before = ("--url", "raftq://h:1")
    after = ("--delay", "1h", "--priority=-3", "--group", "a b", "--bytes", f"--file={path}")
    ran = invoke(client, *before, "task", "put", "q", "--lines", *after)
    assert (
        "raftq task put q --lines --url raftq://h:1 --delay 1h --priority -3 --group 'a b' --bytes\n"
        in ran.err
    )


@pytest.mark.parametrize(("batches", "options"), [(0, ()), (1, ("--dry-run",))])
def test_put_lines_prints_no_resume_command_if_nothing_was_stored(batches, options):
    client = failing_after(batches, Overloaded("busy"))
    assert "tail" not in invoke(client, "task", "put", "q", "--lines", *options, stdin=BATCHES).err


def test_put_lines_resume_command_hides_token():
    client = failing_after(1, Overloaded("busy"))
    ran = invoke(
        client, "task", "put", "q", "--lines", "--url", "raftqs://rq_secret@h:1", stdin=BATCHES
    )
    assert "--url 'raftqs://***@h:1'" in ran.err
    assert "rq_secret" not in ran.err
