"""``raftq failures`` lists errors, and explains one in words that can be pasted."""

import json
import shlex

from msgspec.structs import replace
from tests.support.client.raftq_command import NOW_MS, invoke
from tests.support.client.recording_client import RecordingClient

from raftq.wire.diagnosis import Failure, FailureReply, SharedTrait

REFUSED = Failure(
    error="Refused: order … \x1b[0m", queue="mail/err", origin="mail", tasks=7,
    first=NOW_MS - 60_000, last=NOW_MS - 2_000, examples=["t1"],
)  # fmt: skip
RETRIED = Failure(error="boom", queue="mail", origin="", tasks=7, first=0, last=0, examples=[])
OTHERS = Failure(error="", queue="", origin="", tasks=3, first=0, last=0, examples=[])
TOLD = FailureReply(
    failure=REFUSED,
    sampled=7,
    others=50,
    shared=[
        SharedTrait(
            kind="value", name="to", value="ada", tasks=6, of=7, others=1, others_of=50
        ),
        SharedTrait(kind="worker", name="", value="w1", tasks=7, of=7, others=0, others_of=0),
    ],
)  # fmt: skip


def test_failures_lists_errors_with_counts():
    client = RecordingClient(failures=[REFUSED, OTHERS])
    ran = invoke(client, "failures", "mail", "-o", "table")
    assert client.calls[0] == ("failures", ("mail", 100), {"group": None, "retried": False})
    assert ran.out.splitlines()[0].split() == ["QUEUE", "TASKS", "FIRST", "LAST", "ERROR"]
    assert ran.out.splitlines()[2].split() == ["3", "-", "-"]
    rows = [
        json.loads(line) for line in invoke(client, "failures", "--err", "order").out.splitlines()
    ]
    assert [(row["tasks"], row["first"]) for row in rows] == [(7, "1970-01-01T00:15:40.000Z")]


def test_failures_why_explains_error_as_text():
    client = RecordingClient(failures=[REFUSED], failure=TOLD)
    ran = invoke(client, "failures", "mail", "--why", "--err", "order", "-o", "table")
    assert client.calls[1] == (
        "failure",
        ("mail", REFUSED.error),
        {"group": None, "retried": False},
    )
    assert ran.out.splitlines()[0] == r"error     Refused: order … \u001b[0m"
    assert ran.out.splitlines()[5:] == [
        "shared    to = ada: 6 of 7, and 1 of 50 others",
        "          worker w1: 7 of 7",
        "          the values of 7 of them were compared with 50 that did not fail",
        "again     raftq requeue mail/err --error 'Refused: order … \\u001b[0m'",
    ]


def test_failures_why_explains_error_as_json():
    told = json.loads(
        invoke(RecordingClient(failures=[REFUSED], failure=TOLD), "failures", "mail", "--why").out
    )
    assert told["failure"]["tasks"] == 7
    assert told["failure"]["first"] == "1970-01-01T00:15:40.000Z"
    assert told["shared"][1]["value"] == "w1"


def test_failures_why_picks_most_frequent_error_under_path():
    client = RecordingClient(failures=[OTHERS, REFUSED], failure=TOLD)
    ran = invoke(client, "failures", "mail", "--why", "--err", "order")
    assert json.loads(ran.out)["failure"]["origin"] == "mail"
    client.answers["failures"] = []
    ran = invoke(client, "failures", "mail", "--why")
    assert (ran.code, ran.err) == (4, "no task of mail has failed\n")


def test_failures_why_without_queue_picks_most_frequent_error():
    client = RecordingClient(failures=[OTHERS, REFUSED], failure=TOLD)
    assert invoke(client, "failures", "--why").code == 0
    assert client.calls[1] == (
        "failure",
        ("mail", REFUSED.error),
        {"group": None, "retried": False},
    )
    assert invoke(RecordingClient(), "failures", "--why").code == 4


def test_failures_why_falls_back_to_retrying_error():
    for options in ((), ("--retrying",)):
        client = RecordingClient(
            failures=lambda *_, retried=False, **_filters: [RETRIED] if retried else [],
            failure=TOLD,
        )
        assert invoke(client, "failures", "--why", *options).code == 0
        assert client.calls[-1] == ("failure", ("mail", "boom"), {"group": None, "retried": True})


def test_failures_counts_retrying_tasks_separately():
    client = RecordingClient(failures=lambda *_, retried, **_filters: [REFUSED] if retried else [])
    ran = invoke(client, "failures")
    assert ran.out == ""
    assert ran.err.startswith("7 more tasks have an error and will be retried")
    assert "\n  7 in mail/err: Refused: order …" in ran.err
    assert "\x1b" not in ran.err
    assert json.loads(invoke(client, "failures", "--retrying").out)["tasks"] == 7


def test_failures_names_the_queue_of_retrying_tasks():
    ran = invoke(RecordingClient(failures=[RETRIED]), "failures", "--retrying", "-o", "table")
    assert ran.out.splitlines()[1].split()[:2] == ["mail", "7"]


def test_failures_limit_applies_after_filter():
    client = RecordingClient(
        failures=lambda _prefix, limit, **_: [REFUSED, RETRIED, RETRIED][:limit]
    )
    ran = invoke(client, "failures", "--limit", "1", "--err", "boom")
    assert json.loads(ran.out)["error"] == "boom"


def test_failures_retrying_hint_keeps_filters():
    ran = invoke(RecordingClient(failures=[REFUSED, RETRIED]), "failures", "mail", "--err", "boom")
    assert ran.err.startswith(
        "7 more tasks have an error and will be retried: raftq failures mail --retrying --err boom\n"
    )


def test_failures_prints_unknown_first_failure_as_null():
    ran = invoke(RecordingClient(failures=[RETRIED]), "failures", "--retrying")
    assert json.loads(ran.out)["first"] is None


def test_failures_why_quotes_an_error_with_both_kinds_of_quotes_readably():
    failure = replace(REFUSED, error="""KeyError("'to' is missing")""")
    client = RecordingClient(failures=[failure], failure=replace(TOLD, failure=failure))
    command = invoke(client, "failures", "--why", "-o", "table").out.splitlines()[-1]
    assert command.endswith(r'''--error "KeyError(\"'to' is missing\")"''')
    assert shlex.split(command)[-1] == failure.error
