"""Log lines: one record, one line, in the shape that its reader wants."""

import io
import json
import logging

import pytest

from raftq_cluster.node import NodeInfo
from raftq_cluster.observability import logs

_log = logging.getLogger(__name__)


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture(autouse=True)
def _logging_as_before():
    root = logging.getLogger()
    before = (root.handlers[:], root.level, logging.raiseExceptions)
    # The worker of an earlier test may have installed a factory that adds fields. A node's process runs no worker.
    factory = logging.getLogRecordFactory()
    logging.setLogRecordFactory(logging.LogRecord)
    yield
    logging.setLogRecordFactory(factory)
    root.handlers[:], logging.raiseExceptions = before[0], before[2]
    root.setLevel(before[1])
    logging.getLogger("raftq_cluster").setLevel(logging.NOTSET)


def test_logs_are_json_lines_on_pipe():
    out = io.StringIO()
    logs.configure("info", stream=out)
    _log.info("node ready", extra={"http": "127.0.0.1:1", "tasks": 3})
    record = json.loads(out.getvalue())
    assert record.pop("ts").endswith("Z")
    assert record == {
        "event": "node ready", "level": "info", "http": "127.0.0.1:1", "tasks": 3,
    }  # fmt: skip


def test_logs_are_key_value_with_time_first_on_terminal():
    out = Terminal()
    logs.configure("info", stream=out)
    _log.info("node ready", extra={"tasks": 3})
    assert out.getvalue().startswith("ts=")
    assert out.getvalue().endswith(' level=info event="node ready" tasks=3\n')


def test_debug_level_leaves_out_debug_lines_of_libraries():
    out = io.StringIO()
    logs.configure("debug", stream=out)
    logging.getLogger("hpack.hpack").debug("authorization: Bearer rq_marker")
    logging.getLogger("raftq_cluster.node").debug("own")
    assert [json.loads(line)["event"] for line in out.getvalue().splitlines()] == ["own"]


def test_logs_prefer_explicit_format_to_terminal_detection():
    out = Terminal()
    logs.configure("info", "json", out)
    _log.info("x")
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
    _log.info("refused", extra={"claimant": "a\n\x1b[2J\x9b\u202e"})
    assert "claimant" in out.getvalue()
    assert out.getvalue().removesuffix("\n").isprintable()


def test_logs_accept_every_field_of_node_info():
    """``logging`` raises ``KeyError`` for a key such as ``name``. No other check sees these computed keys."""
    out = io.StringIO()
    logs.configure("info", stream=out)
    fields = dict.fromkeys(NodeInfo._fields, "x")
    _log.info("node ready", extra=fields)
    assert fields.items() <= json.loads(out.getvalue()).items()


def test_logs_drop_records_below_level():
    out = io.StringIO()
    logs.configure("warning", stream=out)
    _log.info("x")
    assert out.getvalue() == ""


def test_logs_keep_exception_on_one_line():
    out = io.StringIO()
    logs.configure("info", "text", out)
    try:
        int("bad")
    except ValueError:
        _log.exception("failed")
    assert out.getvalue().count("\n") == 1
    assert "ValueError: invalid literal" in out.getvalue()


def test_logs_tolerate_closed_stream():
    out = io.StringIO()
    logs.configure("info", stream=out)
    out.close()
    _log.info("x")
