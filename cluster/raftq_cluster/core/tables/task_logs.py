"""The logs that a task owns: its journal, its inbox and its stream.

The logs count toward the task's size, and are moved and deleted with the task.

A log has the records with the positions ``start <= position < end``. Records are added at the end and trimmed at the
start, so a position is never used twice. ``core.log_records`` has their format.

A typical record is too small to be worth moving to disk alone. So new records collect in the log's *tail*. When the
tail reaches ``SEAL_BYTES``, or the task ends, the tail becomes an immutable *chunk*, which the backend may move to
disk.

All nodes have the same chunks, but each node decides which of them are on disk. So the state machine never reads a
chunk, and cannot split one. A chunk is freed only when all of its records have been trimmed.

Only the functions in ``transitions/owned_logs`` may change these objects, because those functions also update the byte
counts and copy the old logs for any snapshot in progress.
"""

from bisect import bisect_right
from operator import attrgetter
from typing import Final, NamedTuple

from raftq_cluster.core import log_records
from raftq_cluster.core.log_records import INBOX, JOURNAL, STREAM
from raftq_cluster.core.outcomes import ChunkRow, LogPage
from raftq_cluster.core.stored_value import Value

SEAL_BYTES: Final = 4_096
MAX_STATUS_BYTES: Final = 32 * 1024
# An ended task with an output stream is kept at least this long, so that readers can finish reading.
STREAM_KEEP_MS: Final = 300_000

_NAME_BYTES: Final = 60  # the memory of a string without its characters
# A chunk's id ends with the chunk's position in the log. An id whose position has more digits than this is invalid.
_MAX_DIGITS: Final = 20
_by_start: Final = attrgetter("start")


class Chunk:
    """Consecutive records of a log, from the position ``start`` up to the next chunk or the tail."""

    __slots__ = ("log", "start", "task_id", "value")

    def __init__(self, task_id: str, log: str, start: int, value: Value) -> None:
        self.task_id = task_id
        self.log = log
        self.start = start
        self.value = value

    @property
    def id(self) -> str:
        """The name by which value files and other nodes know the chunk."""
        return chunk_id(self.task_id, self.log, self.start)


def chunk_id(task_id: str, log: str, start: int) -> str:
    """Return the id of a chunk. It cannot collide with a task id, because task ids contain no spaces."""
    return f"{task_id} {log} {start}"


def task_id_of(id_: str) -> str:
    """Return the task id within ``id_``, which is either a task's id or the id of one of its log chunks."""
    return id_.partition(" ")[0]


def describe_value(id_: str) -> str:
    """Describe the value with this task id or chunk id for an error message, as in "the journal of task t1"."""
    task_id, _, place = id_.partition(" ")
    return f"the {place.partition(' ')[0] or 'value'} of task {task_id}"


def names_bytes(names: tuple[str, ...] | None) -> int:
    """Return how many bytes a workflow's signal filter (``only_signals``) adds to the size of its logs."""
    return sum([_NAME_BYTES + len(name) for name in names or ()])


class SavedLog(NamedTuple):
    """A copy of a log, for a snapshot. ``chunks`` has ``(position of the first record, data)`` for each chunk."""

    name: str
    start: int
    chunks: list[tuple[int, Value]]
    tail_start: int
    tail: bytes
    end: int


class Log:
    """One log of a task, with the records at the positions from ``start`` up to ``end``.

    Older records are in immutable ``chunks``, and the records from ``tail_start`` on are in ``tail``. After a trim, the
    first chunk may still contain records before ``start``.
    """

    __slots__ = ("chunks", "end", "name", "start", "tail", "tail_start")

    def __init__(self, name: str) -> None:
        self.name = name
        self.start = self.tail_start = self.end = 0
        self.chunks: list[Chunk] = []
        self.tail = b""

    def index_of(self, position: int) -> int:
        """Return the index of the chunk that contains ``position``, or ``len(chunks)`` if it is beyond all chunks.

        ``position`` must be at least ``start``.
        """
        if position >= self.tail_start:
            return len(self.chunks)
        return bisect_right(self.chunks, position, key=_by_start) - 1

    def bytes_before(self, position: int) -> int:
        """Return how many bytes a trim to ``position`` would free. The position can be any number."""
        position = min(max(position, self.start), self.end)
        in_chunks = sum([len(chunk.value) for chunk in self.chunks[: self.index_of(position)]])
        return (
            in_chunks
            + len(self.tail)
            - len(log_records.skip(self.tail, position - self.tail_start))
        )

    def chunk_at(self, start: str) -> Chunk | None:
        """Return the chunk that begins at position ``start``, or None. ``start`` is unchecked text from a chunk id."""
        if start.isdecimal() and len(start) <= _MAX_DIGITS:
            index = bisect_right(self.chunks, int(start), key=_by_start) - 1
            if index >= 0 and self.chunks[index].start == int(start):
                return self.chunks[index]
        return None

    def saved(self) -> SavedLog:
        chunks = [(chunk.start, chunk.value) for chunk in self.chunks]
        return SavedLog(self.name, self.start, chunks, self.tail_start, self.tail, self.end)


_NO_STREAM: Final = Log(STREAM)


class SavedLogs(NamedTuple):
    """A copy of ``TaskLogs``."""

    id: str
    status: bytes
    cancel_end: int
    journal: SavedLog
    inbox: SavedLog
    stream: SavedLog
    attempt_start: int
    only_signals: tuple[str, ...] | None


class TaskLogs:
    """The logs and the status of the task ``id``."""

    __slots__ = (
        "attempt_start", "cancel_end", "epoch", "id", "inbox", "journal", "only_signals", "size_bytes", "status",
        "stored_bytes", "stream", "stream_bytes",
    )  # fmt: skip

    def __init__(self, id_: str, epoch: int) -> None:
        self.id = id_
        # Used for copy on write. Before these logs change, each running snapshot with a higher epoch gets a copy of
        # them. See the module ``copy_on_write``.
        self.epoch = epoch
        self.journal, self.inbox = Log(JOURNAL), Log(INBOX)
        # Most workflows emit no output, so all start with one shared empty stream. The method ``open_log`` gives a
        # workflow its own stream.
        self.stream = _NO_STREAM
        # The stream position at which the current attempt's output begins, plus the records that children have added
        # since then. The offsets of emits count from here.
        self.attempt_start = 0
        self.stream_bytes = 0
        # The task's status as JSON, set by the worker that holds the task; b"" if there is none.
        self.status = b""
        # The inbox position just after the latest cancellation message; 0 if there has been none.
        self.cancel_end = 0
        # Which signal names the workflow accepts, as set by its last journal append. None accepts all.
        self.only_signals: tuple[str, ...] | None = None
        # ``size_bytes`` is the total size of the logs, the status and ``only_signals``. ``stored_bytes`` is how much of
        # that is on disk. Both are kept up to date, so that moving a task need not add up its chunks.
        self.size_bytes = self.stored_bytes = 0

    def log(self, name: str) -> Log:
        """Return the log ``JOURNAL``, ``INBOX`` or ``STREAM``, for reading or trimming."""
        if name == STREAM:
            return self.stream
        return self.journal if name == JOURNAL else self.inbox

    def open_log(self, name: str) -> Log:
        """Return a log to which records can be added."""
        if name == STREAM and self.stream is _NO_STREAM:
            self.stream = Log(STREAM)
        return self.log(name)

    def chunks(self) -> list[Chunk]:
        """Return the chunks of all logs."""
        return self.journal.chunks + self.inbox.chunks + self.stream.chunks

    def has_unread_cancel(self) -> bool:
        """Return whether the inbox has a cancellation that the worker has not yet read and trimmed."""
        return self.cancel_end > self.inbox.start

    def page(self, log: Log, position: int | None, max_bytes: int) -> LogPage:
        """Return the records of a log from ``position`` on. Chunks on disk are returned as references, and not read."""
        first = log.end if position is None else min(max(position, log.start), log.end)
        rows: list[ChunkRow] = []
        for index in range(log.index_of(first), len(log.chunks) + bool(log.tail)):
            is_tail = index == len(log.chunks)
            start = log.tail_start if is_tail else log.chunks[index].start
            value = log.tail if is_tail else log.chunks[index].value
            max_bytes -= len(value)
            if first == log.end or (rows and max_bytes < 0):
                break
            rows.append(ChunkRow(chunk_id(self.id, log.name, start), start, value))
        return LogPage(log.start, log.end, first, tuple(rows))

    def add(self, log: Log, data: bytes, count: int) -> None:
        """Add ``count`` encoded records to the tail."""
        log.tail += data
        log.end += count
        self.size_bytes += len(data)
        self.stream_bytes += len(data) if log is self.stream else 0

    def seal(self, log: Log) -> Chunk:
        """Turn a log's newest records (its ``tail``, which must not be empty) into an immutable chunk."""
        chunk = Chunk(self.id, log.name, log.tail_start, log.tail)
        log.chunks.append(chunk)
        log.tail = b""
        log.tail_start = log.end
        return chunk

    def add_chunk(self, log: Log, start: int, end: int, value: Value) -> Chunk:
        """Append a chunk that was read from a snapshot. The log's ``tail`` must be empty."""
        chunk = Chunk(self.id, log.name, start, value)
        log.chunks.append(chunk)
        log.tail_start = log.end = end
        self.size_bytes += len(value)
        self.stream_bytes += len(value) if log is self.stream else 0
        self.stored_bytes += 0 if isinstance(value, bytes) else len(value)
        return chunk

    def start_of_newest(self, min_bytes: int) -> int:
        """Return the position at which to trim the stream, so that at least its newest ``min_bytes`` remain.

        The position is a chunk boundary. If the stream is shorter than ``min_bytes``, return the start of the stream.
        """
        size_bytes = self.stream_bytes
        for chunk in self.stream.chunks:
            size_bytes -= len(chunk.value)
            if size_bytes < min_bytes:
                return chunk.start
        return self.stream.tail_start

    def trim(self, log: Log, position: int) -> None:
        """Drop the records before ``position``, which must be from ``log.start`` to ``log.end``."""
        freed_bytes = log.bytes_before(position)
        self.size_bytes -= freed_bytes
        self.stream_bytes -= freed_bytes if log is self.stream else 0
        count = log.index_of(position)
        for chunk in log.chunks[:count]:
            self.stored_bytes -= 0 if isinstance(chunk.value, bytes) else len(chunk.value)
        del log.chunks[:count]
        if position > log.tail_start:
            log.tail = log_records.skip(log.tail, position - log.tail_start)
            log.tail_start = position
        log.start = position

    def set_status(self, status: bytes) -> None:
        self.size_bytes += len(status) - len(self.status)
        self.status = status

    def set_only_signals(self, names: tuple[str, ...] | None) -> None:
        self.size_bytes += names_bytes(names) - names_bytes(self.only_signals)
        self.only_signals = names

    def saved(self) -> SavedLogs:
        """Return a copy, for a snapshot."""
        journal, inbox, stream = self.journal.saved(), self.inbox.saved(), self.stream.saved()
        return SavedLogs(
            self.id,
            self.status,
            self.cancel_end,
            journal,
            inbox,
            stream,
            self.attempt_start,
            self.only_signals,
        )


NO_LOGS: Final = TaskLogs("", 0)
"""Stands for the logs of a task that has none. Do not write to it."""
