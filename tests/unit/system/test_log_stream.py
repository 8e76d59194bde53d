"""A reader of the log that reads no more holds up nobody."""

import io
import json
import logging
import os

import pytest

from raftq.system import log_stream
from raftq_cluster.observability import logs


class Reader:
    """Reads a node's log through a pipe, when it is told to."""

    def __init__(self):
        self._end, write_end = os.pipe()
        os.set_blocking(self._end, False)
        self.stream = os.fdopen(write_end, "w")

    def read(self):
        data = b""
        try:
            while piece := os.read(self._end, 1 << 20):
                data += piece
        except BlockingIOError:
            return data.decode().splitlines()

    def close(self):
        os.close(self._end)
        self.stream.close()


@pytest.fixture
def reader(monkeypatch):
    monkeypatch.setattr(log_stream, "SLOW_MS", 0)
    root = logging.getLogger()
    before = root.handlers[:], root.level, logging.raiseExceptions
    reader = Reader()
    logs.configure("info", "json", reader.stream)
    yield reader
    root.handlers[:], logging.raiseExceptions = before[0], before[2]
    root.setLevel(before[1])
    reader.close()


def events(lines):
    return [json.loads(line)["event"] for line in lines]


@pytest.mark.slow
def test_non_blocking_drops_and_counts_unread_lines(reader):
    log = logging.getLogger("node")
    for number in range(2_000):
        log.info("line %d %s", number, "." * 100)
    first = events(reader.read())
    assert 100 < len(first) < 2_000
    log.info("read again")
    missing = f"{2_000 - len(first)} lines of this log are missing: its reader was too slow"
    assert events(reader.read()) == [missing, "read again"]


def test_non_blocking_keeps_lines_intact_after_partial_long_line(reader):
    log = logging.getLogger("node")
    log.info("x" * 1_000_000)
    assert len(reader.read()) == 1
    log.info("read again")
    assert events(line for line in reader.read() if line)[-1] == "read again"


def test_non_blocking_tolerates_closed_reader(reader):
    os.close(reader._end)
    logging.getLogger("node").info("for nobody")
    reader._end = os.open(os.devnull, os.O_RDONLY)


def test_non_blocking_returns_in_memory_stream_unchanged():
    out = io.StringIO()
    assert log_stream.non_blocking(out) is out


def test_non_blocking_does_not_block_after_warning_fills_pipe(reader):
    os.set_blocking(reader.stream.fileno(), False)  # so that a write raises where it would block
    logging.getLogger("node").info("x" * 1_000_000)
    os.read(reader._end, log_stream.CHUNK_BYTES)
    (stream,) = [
        handler.stream
        for handler in logging.getLogger().handlers
        if isinstance(getattr(handler, "stream", None), log_stream.LogStream)
    ]
    stream.write("y" * log_stream.CHUNK_BYTES)
    assert "lines of this log are missing" in reader.read()[-1]
