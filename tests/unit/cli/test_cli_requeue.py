"""``raftq requeue``: what it asks of the client library."""

import pytest
from tests.support.client.raftq_command import invoke, queue
from tests.support.client.recording_client import RecordingClient


@pytest.mark.parametrize(
    ("arguments", "asked"),
    [
        (("emails/err", "--all"), (("emails/err",), {"err": "", "error": "", "to": ""})),
        (
            ("emails/err", "--err", "refused"),
            (("emails/err",), {"err": "refused", "error": "", "to": ""}),
        ),
        (
            ("emails/err", "--error", "order …"),
            (("emails/err",), {"err": "", "error": "order …", "to": ""}),
        ),
        (("a", "b", "--to", "slow"), ((), {"id": ("a", "b"), "to": "slow"})),
    ],
)
def test_requeue_accepts_queue_or_ids(arguments, asked):
    client = RecordingClient(requeue=2)
    ran = invoke(client, "requeue", *arguments)
    assert (ran.code, ran.err) == (0, "2 tasks requeued\n")
    assert client.calls[-1] == ("requeue", *asked)


def test_requeue_of_queue_requires_selector():
    client = RecordingClient(queues=[queue("emails/err", tasks=7)])
    ran = invoke(client, "requeue", "emails/err")
    assert ran.code == 2
    assert "Add --all, or --err TEXT: raftq requeue emails/err --all" in ran.err
    assert not client.asked("requeue")


def test_requeue_exits_4_when_nothing_matches():
    assert invoke(RecordingClient(requeue=0), "requeue", "emails/err", "--all").code == 4
