"""A task's text can neither control the terminal nor forge a line, and programs get it unchanged."""

import csv
import io
import json
import re
from pathlib import Path

import pytest
from click import testing
from tests.support.client.raftq_command import Opened, invoke

import raftq
from raftq import cli
from raftq.testing import InMemoryApp

TEXT = "mark \u202e\x1b]x\x07\x9b\r  next: forged\n  next: forged"


@pytest.fixture
def terminal(monkeypatch):
    monkeypatch.setattr(testing._NamedTextIOWrapper, "isatty", lambda _: True)
    monkeypatch.setenv("TERM", "dumb")  # so that the command itself sends no escape sequences
    monkeypatch.setenv("COLUMNS", "500")


@pytest.fixture
def run():
    """Return a function that runs a command line against tasks that have the text wherever they can."""
    app = raftq.App("/shop")

    def refuse(code: str) -> None:
        raftq.current_job().emit(code.partition("\n")[0])
        raise ValueError(code)

    redeem = app.job(refuse, attempts=1)

    @app.workflow
    def order(flow, code: str) -> None:
        flow.step(str, code)
        flow.receive("approved")

    with InMemoryApp(app) as jobs:
        client = app.client
        client.configure("*", history="1h")
        ids = {"job": redeem.enqueue(TEXT).id, "flow": order.enqueue(TEXT).id}
        jobs.advance()
        client.put("/raw/bytes", TEXT.encode(), id="bytes")
        client.put("/raw/text", TEXT, id="text")

        def run(line: str):
            words = [
                word.format(text=TEXT, json=json.dumps({"code": TEXT}), **ids)
                for word in line.split()
            ]
            return invoke(Opened(jobs.queue), *words)

        yield run


@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize(
    "lines",
    [
        "check",
        "failures",
        "failures --why",
        "get {job}",
        "get {job} --history",
        "get {job} --value",
        "get {flow}",
        "get {flow} --step 1",
        "get {job} --follow",
        "get text",
        "get bytes",
        "get bytes --value",
        "get /shop/refuse --task-key {text}",
        "history",
        "history --id {job}",
        "jobs /shop --state failed",
        "workflows -o wide",
        "tail --since 0 --kind failed --count 1",
        "send {flow} other {json}; get {flow}",
        "perfectqueue list",
        "schedules add /shop/refuse 1h {json} --task-key a; schedules -o wide",
        "doc put notes a {json}; doc list notes",
        "task claim /raw/text",
        "task claim /shop/refuse/err; task renew {job}; task release {job}",
        "task claim /raw/text; task fail text --err {text} --retry-in 1m; failures /raw; check",
        *(
            f"task list /shop/refuse/err --values -o {it}"
            for it in ("wide", "json", "jsonl", "csv")
        ),
    ],
)
def test_command_escapes_text_of_tasks(run, lines):
    text = "".join(ran.out + ran.err for ran in map(run, lines.split(";")))
    assert "--help" not in text
    assert "mark" in text
    assert text.replace("\n", "").isprintable()
    assert not re.search(r"^ {0,9}next: forged", text, re.MULTILINE)


def test_check_quotes_error_that_looks_like_its_advice(queue):
    with queue.client() as client:
        client.put("mail", 1)
        client.dead_letter(*client.claim("mail"), "next: forged")
    assert "\n  'next: forged'\n" in invoke(Opened(queue), "check").out


def test_pipe_gets_exact_values(run):
    assert run("get bytes --value").out == TEXT
    assert json.loads(run("get text --value").out) == TEXT
    assert json.loads(run("get text -o json").out)[0]["value"] == TEXT
    (row,) = csv.DictReader(io.StringIO(run("get text -o csv").out))
    assert row["value"] == TEXT


def test_cli_prints_only_through_the_terminal_module():
    writes = re.compile(r"click\.s?echo\(|(?<![.\w])print\(|std(out|err)\.(buffer\.)?write")
    files = {it.stem for it in Path(cli.__path__[0]).rglob("*.py") if writes.search(it.read_text())}
    # The others write exact values to a pipe, an export file, and the output of a worker's handler.
    assert files == {"terminal", "output", "get", "backup", "exec_handler", "sample_mail_handler"}


@pytest.mark.usefixtures("terminal")
def test_export_refuses_to_write_to_a_terminal(run):
    assert "redirect" in run("export -").err


@pytest.mark.parametrize("line", ["task", "doc", "completion", "work broken"])
def test_cli_keeps_line_breaks_of_its_own_messages(run, line, tmp_path, monkeypatch):
    (tmp_path / "broken.py").write_text("1 / 0")
    monkeypatch.syspath_prepend(tmp_path)
    ran = run(line)
    assert (ran.out + ran.err).count("\n") > 2
    assert "\\" not in ran.out + ran.err
