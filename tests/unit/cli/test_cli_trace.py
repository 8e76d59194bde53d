"""``raftq trace``."""

import pytest
from tests.support.client.raftq_command import invoke
from tests.support.client.recording_client import RecordingClient

from raftq.wire.history import Gap
from raftq.wire.trace import TracedJob, TraceReply

JOB = TracedJob(id="a", queue="/shop/mail", state="failed", created=1, error="OSError: \x1b[2J")


def test_trace_prints_jobs_and_gaps():
    reply = TraceReply(jobs=[JOB], gaps=[Gap(since=0, until=1, reason="evicted")])
    ran = invoke(RecordingClient(trace=reply), "trace", "order=7", "-o", "table")
    assert ran.out.splitlines()[1].split()[-5:-1] == ["a", "/shop/mail", "failed", "OSError:"]
    assert "\x1b" not in ran.out
    assert "may be missing" in ran.err
    assert "more" not in ran.err


@pytest.mark.parametrize(("limit", "advice"), [("1", "--limit"), ("2", "--wait")])
def test_trace_says_why_its_list_is_cut(limit, advice):
    client = RecordingClient(trace=TraceReply(jobs=[JOB], gaps=[], more=True))
    assert advice in invoke(client, "trace", "order=7", "--limit", limit, "-o", "json").err


@pytest.mark.parametrize("header", ["", "order", "=7"])
def test_trace_rejects_header_without_name_and_value(header):
    assert "such as order=123" in invoke(RecordingClient(), "trace", header).err


@pytest.mark.parametrize("wait", ["0", "6m"])
def test_trace_rejects_wait_out_of_range(wait):
    assert "at most 5m" in invoke(RecordingClient(), "trace", "order=7", "--wait", wait).err
