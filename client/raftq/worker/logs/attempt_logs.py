"""Capture the last log lines of each attempt of a job. They are sent to the job history with the attempt's outcome.

Each line goes to the :class:`AttemptLog` of the current ``contextvars`` context. An attempt closes its log when it
ends. Otherwise a background task that has inherited the context could later add lines about other jobs.

The log handler runs in the application's threads and in signal handlers. It takes no lock and raises no ``Exception``.
"""

import logging
import re
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from functools import lru_cache
from typing import Final

from raftq.safe_text.printable import shortened
from raftq.wire.history import MAX_LOG_BYTES
from raftq.worker.outcomes.error_text import headline

MAX_MESSAGE_CHARS: Final = 500
STDERR_HANDLER: Final = "raftq.stderr"  # the name of the handler of ``logging_to_stderr``
# The number of lines to buffer. More lines would exceed ``MAX_LOG_BYTES`` even if they were very short, because each
# line begins with a time and a level.
_MAX_LINES: Final = 128
_NOTE_BYTES: Final = 40  # the space for the note that says how many lines were dropped
_COLORS: Final = re.compile(r"\x1b\[[0-9;]*m")


class Lines:
    """A buffer of an attempt's latest log lines at ``level`` or above. ``count`` includes the dropped lines."""

    __slots__ = ("count", "last", "level", "pinned")

    def __init__(self, level: int) -> None:
        self.level = level
        self.last: deque[str] = deque(maxlen=_MAX_LINES)
        self.count = 0
        # Copies of ``last`` and ``count`` from the latest call of ``pin``, or None if it was never called.
        self.pinned: tuple[list[str], int] | None = None

    def pin(self) -> None:
        """Copy the buffered lines, which may explain a failure, to ``pinned``, where later lines cannot push them out.

        Half of ``MAX_LOG_BYTES`` is reserved for these lines. Each call replaces the lines that an earlier call has
        copied.
        """
        self.pinned = [*self.last], self.count

    def text(self) -> str:
        """Return the lines that fit into ``MAX_LOG_BYTES``."""
        if self.pinned is None or not (later := self.count - self.pinned[1]):
            return _tail([*self.last], self.count, MAX_LOG_BYTES).decode()
        reserved_bytes = len(_tail(*self.pinned, MAX_LOG_BYTES // 2)) + _NOTE_BYTES
        end = b"\n" + _tail([*self.last][-later:], later, MAX_LOG_BYTES - reserved_bytes)
        return (_tail(*self.pinned, MAX_LOG_BYTES - len(end)) + end).decode().lstrip()


def _tail(lines: list[str], count: int, max_bytes: int) -> bytes:
    """Return the last of ``lines`` that fit into ``max_bytes``.

    ``count`` is the number of lines ever logged. If some are left out, the result begins with a note that says how
    many.
    """
    data = "\n".join(lines).encode(errors="replace")
    if len(data) <= max_bytes and len(lines) < _MAX_LINES:
        return data
    start = 0
    dropped = count - len(lines)
    for line in lines:
        if len(data) - start <= max_bytes - _NOTE_BYTES:
            break
        start += len(line.encode(errors="replace")) + 1
        dropped += 1
    return b"(%d earlier line%s dropped)\n%s" % (dropped, b"s" * (dropped != 1), data[start:])


class AttemptLog:
    """The destination of a job attempt's log records: the id of the job, and a buffer for the lines.

    ``job_id`` is "" after :meth:`close`. If ``lines`` is None, the records are not stored.
    """

    __slots__ = ("job_id", "lines")

    def __init__(self, job_id: str, lines: Lines | None = None) -> None:
        self.job_id = job_id
        self.lines = lines

    def close(self) -> None:
        """Stop attributing log records to this attempt."""
        self.job_id = ""
        self.lines = None

    @contextmanager
    def redirected(self, lines: Lines | None) -> Iterator[None]:
        """Within the block, store log records in ``lines`` instead; None stores nothing."""
        previous, self.lines = self.lines, lines
        try:
            yield
        finally:
            self.lines = previous


_CLOSED: Final = AttemptLog("")
attempt_log: Final = ContextVar("raftq_attempt_log", default=_CLOSED)


class JobLogHandler(logging.Handler):
    """Adds each record to the log of the running attempt, if its app has ``logs=``. Other records are ignored.

    A worker adds a ``JobLogHandler`` to the root logger, unless the root logger already has one. To set a filter or a
    formatter, add your own instance to the root logger. A logger that does not propagate also needs its own instance.

    If a record reaches several instances, only the first handles it. Each line begins with its time and level.
    """

    def handle(self, record: logging.LogRecord) -> bool:
        """Store a record if the filters accept it. If a filter or formatter raises, store only the error's class."""
        lines = attempt_log.get().lines
        if lines is None or record.levelno < lines.level or not _is_for(self, record):
            return False
        try:
            if self.filters:
                accepted: object = self.filter(record)
                if not accepted:
                    return False
                record = accepted if isinstance(accepted, logging.LogRecord) else record
            message = self.formatter.format(record) if self.formatter else _message_of(record)
            line = _line_of(record, message)
        except Exception as error:  # noqa: BLE001 - a log line must not fail its job
            line = _line_of(record, f"{record.name}: (formatting raised {type(error).__name__})")
        lines.count += 1
        lines.last.append(line)
        return True


def _is_for(handler: JobLogHandler, record: logging.LogRecord) -> bool:
    """Return whether ``handler`` should store a record in the running attempt's log.

    If the record propagates to several instances of ``JobLogHandler``, only the first of them stores it.
    """
    name = record.name or ""
    # Skip the records of raftq and asyncio, which may concern other jobs. For example, asyncio logs an unretrieved
    # exception wherever the garbage collector happens to run.
    if name == "asyncio" or name.startswith("raftq."):
        return False
    # Look the logger up directly, because ``getLogger`` takes a lock, which is unsafe in a signal handler.
    logger = logging.root.manager.loggerDict.get(name, logging.root)
    while isinstance(logger, logging.Logger):
        for other in logger.handlers:
            if isinstance(other, JobLogHandler):
                return other is handler
        if not (logger.propagate and logger.parent):
            break
        logger = logger.parent
    return True


def _message_of(record: logging.LogRecord) -> str:
    """Return a record's message, with the headline of its exception.

    The traceback is omitted, because it would displace all other lines. Structured fields are omitted, because they may
    hold secrets that the application's formatter would redact.
    """
    fields = record.msg if isinstance(record.msg, dict) else {"event": record.getMessage()}
    message = f"{record.name}: {fields.get('event', fields.get('message', '(no event)'))}"
    # structlog puts the rendered traceback into the field "exception".
    if isinstance(traceback := fields.get("exception"), str):
        return "\n".join([message, *traceback.splitlines()[-1:]])
    info = fields.get("exc_info") or record.exc_info
    error = sys.exception() if info is True else info[1] if isinstance(info, tuple) else info
    return f"{message}\n{headline(error)}" if isinstance(error, BaseException) else message


def _line_of(record: logging.LogRecord, message: str) -> str:
    # Indent the continuation lines of a message, so that they cannot be mistaken for separate records.
    if not message.isprintable():
        message = "\n  ".join(_COLORS.sub("", message).splitlines())
    message = shortened(message, MAX_MESSAGE_CHARS)
    return f"{_time_text(int(record.created * 1_000))} {record.levelname} {message}"


@lru_cache(maxsize=1)
def _time_text(ms: int) -> str:
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(ms // 1_000))}.{ms % 1_000:03}Z"


class _RootCapture:
    """Sets up the root logger to capture job logs. The last worker of the process to stop undoes the setup."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._workers = 0
        self._is_configured = False  # whether the application had already configured logging
        self._undo = ExitStack()

    @contextmanager
    def __call__(self, level: int) -> Iterator[None]:
        with self._lock:
            self._workers += 1
            self._install(level)
        try:
            yield
        finally:
            with self._lock:
                self._workers -= 1
                if not self._workers:
                    self._undo.close()

    def _install(self, level: int) -> None:
        root = logging.root
        if self._workers == 1:
            has_handler = any(handler.name != STDERR_HANDLER for handler in root.handlers)
            self._is_configured = has_handler or root.level != logging.WARNING
        # If logging has no handlers, Python prints warnings to stderr through ``lastResort``. Adding ``JobLogHandler``
        # below would turn that fallback off, so add ``lastResort`` as a regular handler.
        if not root.handlers and logging.lastResort:
            self._add(logging.lastResort)
        if not any(isinstance(handler, JobLogHandler) for handler in root.handlers):
            self._add(JobLogHandler())
        # Lower the root logger's level so that the wanted records can be captured: a logger creates no records below
        # its level. Leave the level alone if the application has configured logging.
        if root.level > level and not self._is_configured:
            self._undo.callback(root.setLevel, root.level)
            root.setLevel(level)

    def _add(self, handler: logging.Handler) -> None:
        logging.root.addHandler(handler)
        self._undo.callback(logging.root.removeHandler, handler)


capturing_logs: Final = _RootCapture()


def level_of(logs: str | int | None) -> int | None:
    """Convert the option ``logs`` to a ``logging`` level. Raise ValueError if it is invalid."""
    level = logging.getLevelNamesMapping().get(logs.upper()) if isinstance(logs, str) else logs
    if logs is not None and (type(level) is not int or level <= 0):
        raise ValueError(f'logs= takes a level such as "INFO", or None, not {logs!r}')
    return level
