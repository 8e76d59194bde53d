"""Rows on stdout: tables for people, JSON for pipes, nothing else."""

import csv
import io
import json

import pytest
from tests.support.client.raftq_command import NOW_MS, cluster, invoke, queue, task
from tests.support.client.recording_client import RecordingClient

from raftq.cli.printing import output
from raftq.wire.diagnosis import Worker
from raftq.wire.membership import Member


def tasks(*arguments, listed, env=None):
    return invoke(RecordingClient(tasks=listed), "task", "list", "emails", *arguments, env=env)


def test_output_to_pipe_is_jsonl_with_utc_times():
    listed = [task("a", at=1_700_000_000_123), task("b", 2)]
    ran = tasks(listed=listed)
    first, second = map(json.loads, ran.out.splitlines())
    assert (first["id"], first["version"], first["at"]) == ("a", 1, "2023-11-14T22:13:20.123Z")
    assert second["id"] == "b"
    assert "value" not in first
    assert ran.err == ""


def test_output_accepts_json_flag_and_o_option():
    assert [row["id"] for row in json.loads(tasks("--json", listed=[task("a")]).out)] == ["a"]
    assert tasks("-o", "id", listed=[task("a")]).out == "a\n"


def test_workers_output_includes_queues():
    worker = Worker(
        name="w1", node="n1", since=1, last_seen_at=NOW_MS - 5_000, queues=["emails", "sms"]
    )
    held = [
        task(id_, claimant="w1", claimed_at=NOW_MS - ms) for id_, ms in (("a", 5), ("b", 95_000))
    ]
    client = RecordingClient(
        workers=[worker], time=NOW_MS, queues=[queue("emails", claimed=2)], tasks=held
    )
    line = invoke(client, "workers", "-o", "table").out.splitlines()[1]
    assert line.split() == [
        "w1",
        "n1",
        "5s",
        "ago",
        "2,",
        "the",
        "first",
        "for",
        "1m35s",
        "emails",
        "sms",
    ]
    told = json.loads(invoke(client, "workers").out)
    assert (told["queues"], told["running"], told["ended_at"]) == (["emails", "sms"], 2, None)


def test_output_encodes_values_as_json_or_base64():
    listed = [task("a", value={"x": [1, None]}), task("b", value=b"\x00\xff")]
    first, second = map(json.loads, tasks("--values", listed=listed).out.splitlines())
    assert first["value"] == {"x": [1, None]}
    assert second["value_b64"] == "AP8="
    assert "value" not in second


def test_table_aligns_columns_and_prints_footer_to_stderr():
    listed = [task("a", claims=3), task("bbbb", claims=99, claimant="ada", at=NOW_MS + 192_000)]
    ran = tasks("-o", "table", listed=listed)
    header, first, second = (line.rstrip() for line in ran.out.splitlines())
    assert header.split() == [
        "ID",
        "VERSION",
        "QUEUE",
        "STATE",
        "CLAIMANT",
        "CLAIMS",
        "ATTEMPT",
    ]
    assert first.index(" 3") + 2 == second.index("99") + 2  # numbers end at one place
    assert "waiting 10s" in first
    assert "running, 3m12s left" in second
    assert ran.err == "2 tasks\n"


def test_table_keeps_width_in_dumb_terminal(monkeypatch):
    monkeypatch.setenv("TERM", "dumb")
    monkeypatch.setenv("FORCE_COLOR", "1")  # as a terminal
    assert output.open_console(200).width == 200


def test_table_shows_due_time_of_delayed_task():
    assert "in 5m00s" in tasks("-o", "table", listed=[task(at=NOW_MS + 300_000)]).out


def test_wide_table_shows_extra_columns():
    assert "PRIORITY" in tasks("-o", "wide", listed=[task()]).out
    assert "PRIORITY" not in tasks("-o", "table", listed=[task()]).out


def test_quiet_suppresses_footer():
    assert tasks("-o", "table", "-q", listed=[task()]).err == ""


def test_table_hides_empty_columns_unless_wide():
    assert "ERROR" not in tasks("-o", "table", listed=[task()]).out
    assert "ERROR" in tasks("-o", "table", listed=[task(), task(err="x")]).out
    assert "ERROR" in tasks("-o", "wide", listed=[task()]).out


def test_id_output_prints_one_id_per_line():
    assert tasks("-o", "id", listed=[task("a"), task("b")]).out == "a\nb\n"


def test_json_output_is_one_array():
    assert [row["id"] for row in json.loads(tasks("-o", "json", listed=[task("a")]).out)] == ["a"]
    assert json.loads(tasks("-o", "json", listed=[]).out) == []


def test_csv_output_quotes_special_characters():
    listed = [task("a", value={"x": 'say "hi", ada'}, err="line\nbreak")]
    out = tasks("-o", "csv", "--values", listed=listed).out
    header, row = csv.reader(io.StringIO(out))
    document = dict(zip(header, row, strict=True))
    assert document["err"] == "line\nbreak"
    assert json.loads(document["value"]) == {"x": 'say "hi", ada'}


@pytest.mark.parametrize("fmt", ["table", "wide", "csv"])
def test_columns_selects_and_orders_columns(fmt):
    out = tasks("-o", fmt, "--columns", "claims,id", listed=[task("a", claims=3)]).out
    assert out.splitlines()[1].replace(",", " ").split() == ["3", "a"]


def test_columns_selects_json_fields():
    out = tasks("--columns", "id,value", "--values", listed=[task("a", value=b"x")]).out
    assert json.loads(out) == {"id": "a", "value_b64": "eA=="}


def test_columns_rejects_unknown_name_and_lists_valid_ones():
    ran = tasks("--columns", "id,size", listed=[task()])
    assert ran.code == 2
    assert "no column size; it has id, version, queue" in ran.err


@pytest.mark.parametrize("fmt", ["table", "wide", "json", "jsonl"])
def test_output_escapes_terminal_control_sequences(fmt):
    hostile = task("a", err="\x1b[2Jgone", value="\x1b]0;title\x07\x9b2J\u202e[bold]x[/bold]")
    out = tasks("-o", fmt, "--values", listed=[hostile]).out
    assert not {"\x1b", "\x07", "\x9b", "\u202e"} & set(out)
    assert "[bold]x[/bold]" in out
    if fmt == "jsonl":
        assert json.loads(out)["value"] == hostile.value


def test_long_value_is_truncated_in_table_but_not_json():
    listed = [task(value="x" * 500)]
    assert "…" in tasks("-o", "table", "--values", listed=listed).out
    assert json.loads(tasks("--values", listed=listed).out)["value"] == "x" * 500


def test_table_is_not_truncated_in_file():
    long_queue = "q" * 250
    assert long_queue in tasks("-o", "table", listed=[task(queue=long_queue)]).out


def test_queues_table_shows_no_age_without_ready_tasks():
    client = RecordingClient(queues=[queue(), queue("b", ready=2, oldest_ready_at=NOW_MS - 5_000)])
    out = invoke(client, "queues", "-o", "table").out.splitlines()
    assert " - " in out[1]
    assert " 5s " in out[2]


def test_queues_csv_keeps_the_column_positions_of_the_first_release():
    out = invoke(RecordingClient(queues=[queue()]), "queues", "-o", "csv").out
    assert out.startswith(
        "name,tasks,ready,claimed,delayed,oldest_ready_at,max_claims,order,paused"
    )


def narrow(monkeypatch, client, *arguments):
    monkeypatch.setattr(output, "_available_width", lambda: 80)
    ran = invoke(client, *arguments, "-o", "table")
    header, line = (line.rstrip() for line in ran.out.splitlines())
    assert max(len(header), len(line)) <= 80
    return header, line, ran.err


def test_narrow_table_keeps_errors_and_names_dropped_columns(monkeypatch):
    failed = task(
        "a1b2c3d4e5f6a7b8c9d0", queue="/news/send_the_letter/err", origin="/news/send_the_letter",
        claims=3, value={"to": "ada@example.org"}, err="ConnectionRefusedError: no answer from the mail server",
    )  # fmt: skip
    client = RecordingClient(tasks=[failed])
    header, line, told = narrow(monkeypatch, client, "task", "list", "x", "--values")
    assert header.split() == ["ID", "VERSION", "STATE", "ERROR", "VALUE"]
    assert "ConnectionRefusedError:" in line
    assert "no room for ATTEMPT, CLAIMS, QUEUE: -o wide shows all columns" in told
    chosen = invoke(
        client, "task", "list", "x", "-o", "table", "--columns", "id,queue,err,version,claims"
    )
    assert chosen.out.split()[-1] == "3"


def test_narrow_table_keeps_queue_state_and_node_clock(monkeypatch):
    queues = RecordingClient(queues=[queue("/news/send_the_letter/done/gc=0", tasks=1_234)])
    line = narrow(monkeypatch, queues, "queues", "--all")[1]
    assert line.startswith("/news/send_the_letter/done/gc=0 ")
    assert line.endswith("open")
    node = Member(
        id="node-1", role="leader", peer="", http="127.0.0.1:7677", text="127.0.0.1:7979", applied=123_456,
        lag=0, last_contact_ms=13, version="0.1.0", clock="ok", clock_offset_ms=2, verified=123_400,
    )  # fmt: skip
    nodes = RecordingClient(cluster=cluster(members=[node]))
    assert narrow(monkeypatch, nodes, "cluster")[1].endswith("+2 ms  0.1.0")
