"""Verbs on tasks: what each asks of the client library, and what it answers."""

import json
from dataclasses import replace

import pytest
from msgspec import Raw
from tests.support.client.raftq_command import Opened, invoke, queue, task
from tests.support.client.recording_client import RecordingClient

from raftq.client.bulk import MAX_BATCH_BYTES, MAX_BATCH_ITEMS
from raftq.errors import DependencyError, InvalidRequest, Overloaded
from raftq.model.tasks import Delete, Insert, Modified, Renewed, Target
from raftq.model.values import decode_json
from raftq.testing import MemoryQueue
from raftq.wire.documents import DroppedProgress, Lost
from raftq.wire.formats import encode


def inserting(**answers) -> RecordingClient:
    def modify(*, inserts=(), **_rest):
        return Modified(inserted=[task(f"n{i}") for i, _ in enumerate(inserts)], changed=[])

    return RecordingClient(modify=modify, **answers)


def put(*arguments, stdin=b"", code=0):
    client = inserting()
    ran = invoke(client, "task", "put", "emails", *arguments, stdin=stdin)
    assert ran.code == code, ran.err
    inserts = [insert for call in client.asked("modify") for insert in call["inserts"]]
    return [
        replace(it, value=decode_json(it.value)) if isinstance(it.value, Raw) else it
        for it in inserts
    ]


def test_cli_error_names_invalid_field():
    def refuse(*_queues, **_rest):
        error = InvalidRequest("Expected `int` >= 1")
        error.field = "lease_ms"
        raise error

    ran = invoke(RecordingClient(claim=refuse), "task", "claim", "emails", "--lease", "0s")
    assert ran.code == 2
    assert ran.err.splitlines()[0] == "raftq: Expected `int` >= 1 (field lease_ms)"


@pytest.mark.parametrize(
    ("limit_name", "advice"),
    [
        ("max_tasks", "raftq queues set QUEUE --max-tasks N"),
        ("max_stored_bytes", "free disk space"),
    ],
)
def test_cli_limit_error_says_how_to_raise_limit(limit_name, advice):
    def refuse(**_rest):
        error = Overloaded(f"the limit {limit_name} is 3", code="store_full")
        error.limit_name = limit_name
        raise error

    ran = invoke(RecordingClient(modify=refuse), "task", "put", "emails", "1")
    assert (ran.code, advice in ran.err) == (1, True)


def test_cli_quota_error_points_to_the_tokens_file():
    def refuse(**_rest):
        error = Overloaded("the limit max_tasks is 3 for the prefix /shop", code="store_full")
        error.limit_name = "max_tasks"
        raise error

    ran = invoke(RecordingClient(modify=refuse), "task", "put", "/shop/mail", "1")
    assert "quota in the nodes' tokens file" in ran.err
    assert "--max-tasks" not in ran.err


# --- put ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ('{"to": "ada"}', {"to": "ada"}), ("[1, 2]", [1, 2]), ('"word"', "word"), ("12", 12),
        ("null", None), ("hello", "hello"), ("two words", "two words"),
        ("NaN", "NaN"), ("12x", "12x"), ("9007199254740993", 9007199254740993),
    ],
)  # fmt: skip
def test_put_accepts_json_or_plain_word(text, value):
    assert put(text) == [Insert("emails", value)]


@pytest.mark.parametrize("text", ["", '{"to":', "[1,", '"open', '{"a": NaN}'])
def test_put_rejects_malformed_json(text):
    assert put(text, code=2) == []


def test_put_rejects_too_deeply_nested_value():
    client = inserting()
    ran = invoke(client, "task", "put", "emails", stdin=b"[" * 100_000 + b"]" * 100_000)
    assert ran.code == 2
    assert "The value is nested too deeply." in ran.err
    assert not client.asked("modify")


def test_put_reads_stdin_or_file(tmp_path):
    file = tmp_path / "value.json"
    file.write_text('{"x": 1}\n')
    assert put(stdin=b'{"x": 1}\n') == put("--file", str(file)) == [Insert("emails", {"x": 1})]
    assert put("--file", "-", stdin=b"7") == [Insert("emails", 7)]


def test_put_bytes_stores_input_verbatim():
    assert put("--bytes", stdin=b"\x00\xff\n") == [Insert("emails", b"\x00\xff\n")]


def test_put_skips_byte_order_mark():
    (insert,) = put(stdin='\ufeff{"a": 1}\r\n'.encode())
    assert insert.value == {"a": 1}


def test_put_rejects_non_utf8_argument():
    ran = invoke(inserting(), "task", "put", "emails", "\udcff")
    assert (ran.code, ran.err) == (2, "raftq: an argument is not valid UTF-8\n")


def test_put_rejects_non_utf8_stdin():
    assert put(stdin=b"\xff\xfe", code=2) == []


def test_put_passes_id_and_timing_options():
    assert put("1", "--expires", "10m") == [Insert("emails", 1, expires=600)]
    assert put("1", "--id", "a", "--delay", "10m", "--priority", "5") == [
        Insert("emails", 1, id="a", delay=600, priority=5)
    ]
    assert put("1", "--at", "2023-11-14T22:13:20Z") == [Insert("emails", 1, at=1_700_000_000_000)]


@pytest.mark.parametrize(
    "arguments",
    [
        ("1", "--at", "5", "--delay", "1s"), ("1", "--file", "-"), ("1", "--lines"),
        ("--lines", "--id", "x"), ("--delay", "soon", "1"), ("--at", "soon", "1"),
    ],
)  # fmt: skip
def test_put_rejects_conflicting_options(arguments):
    assert put(*arguments, code=2) == []


def test_put_lines_inserts_each_non_empty_line():
    assert put("--lines", stdin=b'{"x": 1}\r\n\n"word"\n3') == [
        Insert("emails", {"x": 1}), Insert("emails", "word"), Insert("emails", 3),
    ]  # fmt: skip


def test_put_lines_batches_by_count_and_bytes():
    client = inserting()
    invoke(client, "task", "put", "q", "--lines", stdin=b"1\n" * (MAX_BATCH_ITEMS + 1))
    assert [len(call["inserts"]) for call in client.asked("modify")] == [MAX_BATCH_ITEMS, 1]
    client = inserting()
    half = b"x" * (MAX_BATCH_BYTES // 2 + 1)
    invoke(client, "task", "put", "q", "--lines", stdin=half + b"\n" + half)
    assert [len(call["inserts"]) for call in client.asked("modify")] == [1, 1]


def test_put_lines_uses_distinct_key_per_batch():
    client = inserting()
    invoke(client, "task", "put", "q", "--lines", "--idempotency-key", "k", stdin=b"1\n" * 501)
    assert [call["idempotency_key"] for call in client.asked("modify")] == ["k", "k.1"]


def test_put_prints_tasks_and_summary():
    ran = invoke(inserting(), "task", "put", "q", "1")
    assert json.loads(ran.out)["id"] == "n0"
    assert ran.err == "1 task put\n"
    assert invoke(inserting(), "task", "put", "q", "1", "-o", "id", "-q") == (0, "n0\n", "")


def test_put_dry_run_is_forwarded_and_reported():
    client = inserting()
    ran = invoke(client, "task", "put", "q", "1", "--dry-run")
    assert client.asked("modify")[0]["dry_run"] is True
    assert ran.err == "dry run, nothing was changed: 1 task would be put\n"


# --- claim and renew ---------------------------------------------------------------------------


def test_claim_forwards_queues_lease_wait_and_limit():
    client = RecordingClient(claim=[task(value={"x": 1})])
    ran = invoke(
        client, "task", "claim", "a", "b", "--lease", "5m", "--wait", "30s", "--limit", "7",
        "--idempotency-key", "k",
    )  # fmt: skip
    assert client.calls[0] == (
        "claim",
        ("a", "b"),
        {"lease": 300, "wait": 30, "limit": 7, "idempotency_key": "k"},
    )
    assert json.loads(ran.out)["value"] == {"x": 1}
    assert ran.code == 0


def test_claim_exits_4_without_tasks():
    assert invoke(RecordingClient(), "task", "claim", "a") == (4, "", "no task could be claimed\n")


def test_claim_dry_run_reports_ready_tasks_without_claiming():
    client = RecordingClient(queues=[queue("a", ready=3), queue("b", ready=9, paused=True)])
    ran = invoke(client, "task", "claim", "a", "b", "--limit", "5", "--dry-run")
    assert "3 tasks would be claimed" in ran.err
    assert client.asked("claim") == []
    assert invoke(RecordingClient(), "task", "claim", "a", "--dry-run").code == 4


def test_renew_looks_up_omitted_versions():
    client = RecordingClient(
        tasks=[task("a", 4)], renew=Renewed(renewed=[task("a", 5), task("b", 3)], lost=[])
    )
    ran = invoke(client, "task", "renew", "a", "b@2", "--lease", "1m")
    name, arguments, options = client.calls[-1]
    assert (name, arguments) == ("renew", ([Target("a", 4), Target("b", 2)],))
    assert options["lease"] == 60
    assert ran.code == 0


def test_renew_names_lost_task_and_exits_3():
    lost = [Lost(id="b", reason="version")]
    ran = invoke(RecordingClient(renew=Renewed(renewed=[], lost=lost)), "task", "renew", "b@2")
    assert ran.code == 3
    assert "b is lost: its version has changed" in ran.err


def test_renew_names_cancelled_job_and_exits_3():
    renewed = Renewed(renewed=[task("b", 4, cancelled="on request")], lost=[])
    ran = invoke(RecordingClient(renew=renewed), "task", "renew", "b@2")
    assert (ran.code, "b is cancelled" in ran.err) == (3, True)


def test_renew_sends_progress_and_warns_if_it_is_dropped():
    dropped = [DroppedProgress(id="b", code="store_full", detail="it is full")]
    client = RecordingClient(
        renew=Renewed(renewed=[task("b", 3)], lost=[], dropped_progress=dropped)
    )
    ran = invoke(client, "task", "renew", "b@2", "--progress", '{"pct": 40}')
    assert bytes(client.asked("renew")[0]["progress"]) == b'{"pct":40}'
    assert (ran.code, "the progress of b was not stored: it is full" in ran.err) == (0, True)


def test_renew_fails_if_response_omits_task():
    client = RecordingClient(renew=Renewed(renewed=[task("a", 5)], lost=[]))
    ran = invoke(client, "task", "renew", "a@4", "b@2")
    assert ran.code == 1
    assert "b was not renewed" in ran.err


def test_renew_dry_run_only_checks_versions():
    client = RecordingClient()
    invoke(client, "task", "renew", "b@2", "--dry-run")
    assert client.asked("renew") == []
    assert client.asked("modify") == [{"depends": [Target("b", 2)], "dry_run": True}]


# --- done, fail, release, rm -------------------------------------------------------------------


def test_done_deletes_at_given_versions():
    client = RecordingClient()
    ran = invoke(client, "task", "done", "a@1", "x@y@22")
    assert client.asked("modify")[0]["deletes"] == [Delete("a", 1), Delete("x@y", 22)]
    assert ran.err == "2 tasks done\n"


def test_done_accepts_claim_output():
    claimed = invoke(RecordingClient(claim=[task("a", 3), task("b", 5)]), "task", "claim", "q").out
    client = RecordingClient()
    assert invoke(client, "task", "done", "-", stdin=claimed).code == 0
    assert client.asked("modify")[0]["deletes"] == [Delete("a", 3), Delete("b", 5)]


def test_done_accepts_plain_ids_on_stdin():
    client = RecordingClient(tasks=[task("a", 3)])
    invoke(client, "task", "done", "-", stdin="a\n\nb@9\n")
    assert client.asked("modify")[0]["deletes"] == [Delete("a", 3), Delete("b", 9)]


@pytest.mark.parametrize("line", ['{"id": ', '{"version": 1}', "{}"])
def test_done_rejects_invalid_line_by_number(line):
    ran = invoke(RecordingClient(), "task", "done", "-", stdin=f"a@1\n{line}\n")
    assert ran.code == 2
    assert "Line 2 of stdin" in ran.err


def test_done_without_tasks_is_usage_error():
    assert invoke(RecordingClient(), "task", "done", "-", stdin="").code == 2


@pytest.mark.parametrize(
    "verb", ["task done", "task fail", "task release", "task renew", "rm", "get"]
)
def test_task_commands_name_missing_task_and_exit_4(verb):
    ran = invoke(RecordingClient(tasks=[]), *verb.split(), "ghost")
    assert ran.code == 4
    assert "ghost" in ran.err


def test_done_exits_3_on_stale_version():
    ran = invoke(RecordingClient(modify=DependencyError("no")), "task", "done", "a@1")
    assert ran.code == 3


def change_of(*arguments, listed):
    client = RecordingClient(tasks=[listed], modify=Modified(inserted=[], changed=[listed]))
    assert invoke(client, *arguments).code == 0
    (change,) = client.asked("modify")[0]["changes"]
    return change


def test_fail_dead_letters_with_error():
    change = change_of(
        "task", "fail", "t1", "--err", "no mailbox", listed=task(version=4, attempt=2)
    )
    assert (change.id, change.version) == ("t1", 4)
    assert (change.queue, change.err, change.delay_ms) == ("emails/err", "no mailbox", 0)
    assert change.attempt is None


def test_fail_keeps_task_already_in_dead_letter_queue():
    assert change_of("task", "fail", "t1", listed=task(queue="emails/err")).queue == "emails/err"


def test_fail_retry_in_delays_and_counts_attempt():
    change = change_of(
        "task", "fail", "t1", "--retry-in", "5m", "--err", "busy", listed=task(attempt=2)
    )
    assert (change.queue, change.delay_ms, change.attempt) == (None, 300_000, 3)


@pytest.mark.parametrize(
    ("queue", "said"), [("emails", "scheduled to run again"), ("emails/err", "failed permanently")]
)
def test_fail_retry_leaves_the_decision_to_the_queue(queue, said):
    modified = Modified(inserted=[], changed=[task(queue=queue)])
    client = RecordingClient(tasks=[task()], modify=modified)
    ran = invoke(client, "task", "fail", "t1", "--retry")
    (change,) = client.asked("modify")[0]["changes"]
    assert (change.complete, change.retry, change.err) == (True, True, "failed")
    assert ran.err == f"1 task {said}\n"


def test_fail_refuses_both_kinds_of_retry():
    ran = invoke(RecordingClient(), "task", "fail", "t1", "--retry", "--retry-in", "1m")
    assert "either --retry or --retry-in" in ran.err


def test_release_counts_no_attempt():
    change = change_of("task", "release", "t1@9", "--delay", "1m", listed=task(version=10))
    assert (change.version, change.delay_ms, change.attempt, change.err) == (9, 60_000, None, None)


def test_rm_deletes_named_tasks():
    client = RecordingClient()
    assert invoke(client, "rm", "a@1").err == "1 task deleted\nthis is final\n"
    assert client.asked("modify")[0]["deletes"] == [Delete("a", 1)]


@pytest.mark.parametrize("arguments", [(), ("a", "--queue", "q")])
def test_rm_requires_either_tasks_or_queue(arguments):
    assert invoke(RecordingClient(), "rm", *arguments).code == 2


def emptied(*arguments):
    """Run ``rm --queue`` on three tasks, of which one is claimed. Return how many remain, and the result."""
    store = MemoryQueue()
    with store.client() as client:
        client.put_many([Insert("emails")] * 3)
        client.claim("emails")
        ran = invoke(Opened(store), "rm", "--queue", "emails", *arguments)
        return len(client.tasks("emails")), ran


def test_rm_queue_requires_confirmation_and_shows_count():
    left, ran = emptied()
    assert ran.code == 2
    assert "Delete 2 tasks of emails?" in ran.err
    assert left == 3


def test_rm_queue_dry_run_counts_without_deleting():
    left, ran = emptied("--dry-run")
    assert ran.err.splitlines() == [
        "dry run, nothing was changed: 2 tasks would be deleted from emails",
        "1 task was skipped, because it is claimed",
        "this is final",
    ]
    assert left == 3


def test_rm_queue_exits_4_when_empty():
    assert invoke(RecordingClient(), "rm", "--queue", "emails", "--yes").code == 4


# --- modify, peek, get, tasks ------------------------------------------------------------------


def test_modify_sends_every_part_of_document():
    document = {
        "claimant": "bob",
        "idempotency_key": "k",
        "inserts": [{"queue": "b", "value": {"n": 1}, "delay_ms": 5}, {"queue": "c", "value_b64": "AP8="}],
        "changes": [{"id": "x", "version": 2, "queue": "d"}, {"id": "y", "version": 3, "value": None}],
        "deletes": [{"id": "z", "version": 4}],
        "depends": [{"id": "w", "version": 5}],
    }  # fmt: skip
    modified = Modified(inserted=[task("n"), task("o")], changed=[task("x", 3), task("y", 4)])
    client = RecordingClient(change=modified)
    ran = invoke(client, "task", "modify", "-", stdin=json.dumps(document))
    assert ran.code == 0, ran.err
    _verb, request, _reply_type, key, _check = client.calls[0][1]
    assert json.loads(encode(request)) == document
    assert key == "k"
    assert ran.err == "4 tasks inserted or changed\n1 task deleted\n"


@pytest.mark.parametrize(
    ("document", "words"),
    [
        ('{"insert": []}', "insert"), ("[]", "not a JSON object"), ("{", "not a JSON object"),
        ('{"deletes": [{"id": "a"}]}', "version"),
        ('{"inserts": [{"queue": "q", "priority": "x"}]}', "inserts[0].priority"),
    ],
)  # fmt: skip
def test_modify_rejects_invalid_document(document, words):
    client = RecordingClient()
    ran = invoke(client, "task", "modify", "-", stdin=document)
    assert ran.code == 2
    assert words in ran.err
    assert client.calls == []


def test_task_list_shows_values_without_claiming():
    client = RecordingClient(tasks=[task(value="v")])
    ran = invoke(client, "task", "list", "--values", "emails", "--limit", "3")
    assert [name for name, *_ in client.calls] == ["tasks"]
    assert json.loads(ran.out)["value"] == "v"


@pytest.mark.parametrize("verb", ["get", "task list"])
def test_task_json_includes_dependencies_and_expiry(verb):
    blocked = task("t1", after=("t0",), expires_ms=60_000)
    ran = invoke(RecordingClient(tasks=[blocked]), *verb.split(), "t1", "-o", "json")
    assert '"after": [' in ran.out
    assert '"t0"' in ran.out
    assert '"expires_ms": 60000' in ran.out


def test_truncated_list_reports_total_in_every_format():
    listed = [task(f"t{n}") for n in range(2)]
    for output in ("table", "jsonl"):
        client = RecordingClient(tasks=listed, queues=[queue(tasks=501)])
        ran = invoke(client, "task", "list", "emails", "--limit", "2", "-o", output)
        assert ran.err == "2 of 501 tasks; --limit N shows more\n"


@pytest.mark.parametrize("verb", ["task list"])
@pytest.mark.parametrize(
    ("name", "said"),
    [
        (
            "/shop/mial",
            "no queue called /shop/mial has tasks or a worker: did you mean /shop/mail?\n",
        ),
        ("nowhere", "no queue called nowhere has tasks or a worker\n"),
        ("/shop", "there is no queue /shop, but some below it: raftq queues --prefix /shop\n"),
        ("/shop/mail", ""),
    ],
)
def test_empty_list_reports_unknown_queue(verb, name, said):
    finished = queue("/shop/mail/done/gc=0")
    client = RecordingClient(tasks=[], queues=[finished], settings=[], workers=[])
    ran = invoke(client, *verb.split(), name)
    assert (ran.code, ran.err) == (0, said)


def test_tasks_requires_queue_or_ids():
    client = RecordingClient()
    assert invoke(client, "task", "list").code == 2
    invoke(client, "task", "list", "--id", "a", "--id", "b", "--claimant", "bob")
    assert client.calls == [
        ("tasks", (), {"claimant": "bob", "id": ("a", "b"), "limit": 100, "omit_values": True,
                       "max_value_bytes": 262_144})
    ]  # fmt: skip


@pytest.mark.parametrize("line", ['{"id": 5}', '{"id": "a", "version": "1"}'])
def test_done_rejects_wrongly_typed_target_by_line(line):
    ran = invoke(RecordingClient(), "task", "done", "-", stdin=line)
    assert (ran.code, "Line 1 of stdin" in ran.err) == (2, True)


def test_rm_queue_rejects_idempotency_key():
    client = RecordingClient()
    assert invoke(client, "rm", "--queue", "q", "--yes", "--idempotency-key", "k").code == 2
    assert not client.calls
