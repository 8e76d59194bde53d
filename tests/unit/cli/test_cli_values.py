"""The commands validate the values that they take, and change no digit of those that they take or print."""

import json

import pytest
from msgspec import Raw
from tests.support.client.raftq_command import Opened, invoke

import raftq
from raftq.testing import InMemoryApp, MemoryQueue

NUMBER = "1.234567890123456789"
OBJECT = f'{{"n": {NUMBER}}}'


@pytest.fixture
def queue():
    return MemoryQueue()


def run(queue, *words, stdin=""):
    return invoke(Opened(queue), *words, stdin=stdin)


def stored(queue):
    return [bytes(it.value_json).decode() for it in queue.client().tasks("q")]


@pytest.mark.parametrize("value", [NUMBER, "1.10", "1e5", "-0", "9" * 5_000, '{"a":1e999,"a":2}'])
def test_put_and_get_keep_the_text_of_numbers(queue, value):
    run(queue, "task", "put", "q", "--id", "t", "--", value)
    run(queue, "task", "put", "q", "--lines", stdin=value)
    assert stored(queue) == [value, value]
    assert run(queue, "get", "t", "--value").out.replace(" ", "") == f"{value}\n"


def test_put_and_get_change_only_the_layout(queue):
    run(queue, "task", "put", "q", "--id", "t", stdin='{\r\n "a b": ["\\u00e9\\\\u0041", 1.0]\r\n}')
    assert stored(queue) == ['{"a b":["\\u00e9\\\\u0041",1.0]}']
    assert run(queue, "get", "t", "--value").out == '{"a b": ["é\\\\u0041", 1.0]}\n'


@pytest.fixture
def shop():
    """Has a number with too many digits for a float in each place that holds a user's value."""
    app = raftq.App("/shop")

    @app.job
    def pay(n: float) -> None: ...

    @app.workflow
    def order(flow, n: float) -> None:
        flow.receive("never")

    with InMemoryApp(app) as jobs:
        for line in (
            ("task", "put", "/shop/pay", OBJECT, "--id", "waiting", "--delay", "1h"),
            ("doc", "put", "docs", "k", OBJECT),
            ("schedules", "add", "/shop/pay", "1h", OBJECT, "--task-key", "k"),
            ("perfectqueue", "submit", "submitted", "/pq/pay", OBJECT),
            ("send", "/shop/order", "s", "1", "--task-key", "started", "--start", OBJECT),
            ("send", "/shop/order", "s", NUMBER, "--task-key", "sent", "--start", '{"n": 1}'),
            ("queues", "set", "/q", "--history", "1d"),
            ("task", "put", "/q", OBJECT, "--id", "ended"),
            ("rm", "ended"),
        ):
            assert run(jobs.queue, *line).code == 0
        client = jobs.queue.client()
        client.modify(
            inserts=[
                raftq.Insert("/r", 1, id="result", kind="job"),
                raftq.Insert("/p", 1, id="progress", job_header={"progress": Raw(NUMBER)}),
                raftq.Insert("/m", 1, id="meta", job_header={"meta": Raw(OBJECT)}),
            ]
        )
        client.configure("/r", history="1d")
        (task,) = client.claim("/r")
        result = {"value": Raw(NUMBER)}
        client.modify(
            changes=[task.change(queue="/r/done/gc=0", delay="1h", result=result)],
            emits=[raftq.Emit(task.id, task.claims, 0, [Raw(NUMBER)])],
        )
        yield jobs.queue


@pytest.mark.parametrize("output", ["wide", "json", "jsonl", "csv"])
@pytest.mark.parametrize(
    "line",
    [
        "get waiting",
        "task list /shop/pay --values",
        "task claim /pq/pay",
        "doc list docs",
        "jobs /shop/pay --state scheduled",
        "jobs /p --state waiting",
        "schedules",
        "schedules get /shop/pay k",
        "workflows --key-prefix started",
        "history --id ended",
        "history --id result",
    ],
)
def test_rows_keep_the_text_of_numbers(shop, line, output):
    assert NUMBER in run(shop, *line.split(), "-o", output).out


@pytest.mark.parametrize(
    "line",
    [
        "get waiting -o table",
        "get progress -o table",
        "get meta -o table",
        "get result -o table",
        "get result -o json",
        "get result --follow -o table",
        "get result --follow",
        "get sent -o table",
        "history --id ended -o table",
        "history --id result -o table",
        "perfectqueue list",
    ],
)
def test_details_keep_the_text_of_numbers(shop, line):
    assert NUMBER in run(shop, *line.split()).out


def test_send_and_get_keep_the_text_of_replies_and_steps():
    app = raftq.App("/shop")

    @app.workflow
    def quote(flow) -> None:
        flow.step(float, 1e-7)
        flow.receive(raftq.Signal("price", int, reply=float)).reply(1e-7)

    with InMemoryApp(app) as jobs:
        handle = quote.enqueue()
        words = ("send", handle.id, "price", "1", "--id", "a", "--wait", "1ms")
        run(jobs.queue, *words)
        jobs.advance()
        assert run(jobs.queue, *words).out == "1e-7\n"  # Python writes 1e-07
        for output in ("table", "json"):
            assert "1e-7" in run(jobs.queue, "get", handle.id, "--step", "1", "-o", output).out


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_put_lines_accepts_each_line_ending_and_skips_blank_lines(queue, end):
    text = end.join(["\ufeff", "a\x85b", " ", "\t", "", "c"])
    assert run(queue, "task", "put", "q", "--lines", stdin=text).code == 0
    assert [json.loads(it) for it in stored(queue)] == ["a\x85b", "c"]


@pytest.mark.parametrize("command", ["task put q --file -", "doc put docs k --file -"])
@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "is empty"),
        ("\ufeff \n", "is empty"),
        ('# orders\n{"id": 1}\n', "line 2"),
        ('```json\n[\n  {"id": 1}\n]\n```\n', "line 2"),
        ("ids:\r\r[1, 2]", "line 3"),
        ('\n\n{"id": 1}\n# end', "line 4"),
        ('{"id": 1}\n{"id": 2}\n', "line 2"),
        ("1234e567", "too large"),
        ("a\0b\0", "UTF-8"),
    ],
)
def test_put_refuses_doubtful_input_unless_it_is_declared_as_text(queue, command, text, said):
    ran = run(queue, *command.split(), stdin=text)
    assert (ran.code, said in ran.err, "--as text" in ran.err) == (2, True, True)
    assert run(queue, *command.split(), "--as", "text", stdin=text).code == 0


def test_put_takes_prose_with_brackets_as_text(queue):
    text = "Dear {name},\n[1] is late.\n{{ signature }}\n[image]"
    run(queue, "task", "put", "q", stdin=text)
    assert stored(queue) == [json.dumps(text)]


@pytest.mark.parametrize(
    ("text", "line"), [("1.10\n1e5\n007\n", 3), ('# orders\n\n{"id": 1}\n', 3), ("a\nnull\n", 2)]
)
def test_put_lines_refuses_a_mix_of_json_and_text(queue, text, line):
    ran = run(queue, "task", "put", "q", "--lines", stdin=text)
    assert (ran.code, stored(queue)) == (2, [])
    assert all(it in ran.err for it in (f"line {line} ", "line 1 ", "--as text"))


def test_put_as_text_stores_what_was_typed(queue):
    lines = ["1.10", "1e5", "007", "1234e567", '"a', "null"]
    run(queue, "task", "put", "q", "--lines", "--as", "text", stdin="\n".join(lines))
    assert stored(queue) == list(map(json.dumps, lines))


def test_put_as_json_refuses_text_and_takes_any_number(queue):
    assert run(queue, "task", "put", "q", "007", "--as", "json").code == 2
    assert run(queue, "task", "put", "q", "1", "--as", "json", "--bytes").code == 2
    run(queue, "task", "put", "q", "1234e567", "--as", "json")
    assert stored(queue) == ["1234e567"]


@pytest.mark.parametrize(
    ("value", "cell"),
    [
        ('"=1+2*3"', "'=1+2*3"),
        ('"+49 30"', "'+49 30"),
        ('"-5"', "'-5"),
        ('" @SUM(A1)"', "' @SUM(A1)"),
        ('"\'tis"', "''tis"),
        ('"a\\r=1"', '"a\r=1"'),
        ("-5.10", "-5.10"),
        ("null", ""),
    ],
)
def test_csv_keeps_text_as_text_and_numbers_as_numbers(queue, value, cell):
    run(queue, "task", "put", "q", "--group", "@a", "--priority", "-1", "--", value)
    words = ("task", "list", "q", "--values", "-o", "csv", "--columns", "group,priority,value")
    assert run(queue, *words).out == f"group,priority,value\n'@a,-1,{cell}\n"


@pytest.mark.parametrize(
    ("command", "text", "said"),
    [
        ("task modify -", '{\n"inserts": [],\n}', "line 3"),
        ("task modify -", "# plan\n{}", "line 1"),
        ("rm -", "a\n# to delete\n", "Line 2"),
        ("rm -", 'a\n[{"id": "b"}]\n', "Line 2"),
    ],
)
def test_malformed_input_is_refused_with_its_line(queue, command, text, said):
    ran = run(queue, *command.split(), stdin=text)
    assert (ran.code, said in ran.err) == (2, True)


def test_perfectqueue_refuses_a_setting_without_a_value(queue, tmp_path):
    (path := tmp_path / "pq.yml").write_text("development:\n  table:\n", "utf-8")
    ran = run(queue, "perfectqueue", "submit", "k", "mail", "{}", "-c", str(path))
    assert (ran.code, "table has no value" in ran.err) == (2, True)


def test_failures_why_keeps_the_text_of_numbers(queue):
    client = queue.client()
    for _ in range(5):
        client.dead_letter(client.put("q", Raw(OBJECT)), "boom")
    assert f"n = {NUMBER}" in run(queue, "failures", "q", "--why", "-o", "table").out
