"""Log lines: one record, one line, in the shape that its reader wants."""

import io
import json
import logging

import pytest
import structlog

from raftq_cluster.observability import logs


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture(autouse=True)
def _logging_as_before():
    root = logging.getLogger()
    before = (root.handlers[:], root.level, logging.raiseExceptions)
    yield
    root.handlers[:], logging.raiseExceptions = before[0], before[2]
    root.setLevel(before[1])
    structlog.reset_defaults()


def test_logs_are_json_lines_on_pipe():
    out = io.StringIO()
    logs.configure("info", stream=out)
    structlog.get_logger().info("node ready", http="127.0.0.1:1", tasks=3)
    record = json.loads(out.getvalue())
    assert record.pop("ts").endswith("Z")
    assert record == {
        "event": "node ready", "level": "info", "http": "127.0.0.1:1", "tasks": 3,
    }  # fmt: skip


def test_logs_are_key_value_with_time_first_on_terminal():
    out = Terminal()
    logs.configure("info", stream=out)
    structlog.get_logger().info("node ready", tasks=3)
    assert out.getvalue().startswith("ts=")
    assert out.getvalue().endswith(' level=info event="node ready" tasks=3\n')


def test_logs_prefer_explicit_format_to_terminal_detection():
    out = Terminal()
    logs.configure("info", "json", out)
    structlog.get_logger().info("x")
    assert json.loads(out.getvalue())["event"] == "x"


def test_logs_format_library_records_alike():
    out = io.StringIO()
    logs.configure("info", stream=out)
    logging.getLogger("some.library").warning("lost %d", 3)
    record = json.loads(out.getvalue())
    assert (record["event"], record["level"]) == ("lost 3", "warning")


@pytest.mark.parametrize("fmt", ["text", "json"])
def test_logs_escape_untrusted_text(fmt):
    out = io.StringIO()
    logs.configure("info", fmt, out)
    structlog.get_logger().info("refused", claimant="a\n\x1b[2J\x9b\u202e")
    assert out.getvalue().removesuffix("\n").isprintable()


def test_logs_drop_records_below_level():
    out = io.StringIO()
    logs.configure("warning", stream=out)
    structlog.get_logger().info("x")
    logging.getLogger("some.library").info("x")
    assert out.getvalue() == ""


def test_logs_keep_exception_on_one_line():
    out = io.StringIO()
    logs.configure("info", "text", out)
    try:
        int("bad")
    except ValueError:
        structlog.get_logger().exception("failed")
    assert out.getvalue().count("\n") == 1
    assert "ValueError: invalid literal" in out.getvalue()


def test_logs_tolerate_closed_stream():
    out = io.StringIO()
    logs.configure("info", stream=out)
    out.close()
    structlog.get_logger().info("x")
