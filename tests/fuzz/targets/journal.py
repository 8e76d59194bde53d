"""Fuzz the recovery of the write-ahead log. It must return a state that was once written, or refuse the files.

The first byte chooses the mode: a real log with corruption, or arbitrary records with valid checksums.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from raftq_cluster.backends.raft.storage.errors import CorruptError, UnsupportedFormatError
from raftq_cluster.backends.raft.storage.records import (
    ENTRY,
    MARK,
    SEGMENT_HEADER_BYTES,
    Position,
    SegmentHeader,
    marks_after,
    pack_header,
    pack_record,
    segment_seed,
)
from tests.fuzz.source import Source, corrupt
from tests.support.virtual.disk import VirtualDisk
from tests.support.virtual.wal_node import DIRECTORY, SEGMENT_BYTES, WalNode

IDENTITY: Final = b"c1/n1"
MAX_STEPS: Final = 24
SIZES: Final = (0, 1, 7, 400, 480, 512, 1_100, 3_900, 5_000)
NUMBERS: Final = (0, 1, 2, 3, 5, 44, 2**31, 2**63 - 1, 2**63, 2**64 - 1)
REFUSED: Final = (CorruptError, UnsupportedFormatError)


class History:
    """A write-ahead log, and a model of every state that it has been in."""

    def __init__(self) -> None:
        self.node = WalNode()
        self.states: list[dict[int, tuple[int, bytes]]] = [{}]
        self.bases = [0]  # for each state, the index before its first entry
        self.dropped = 0  # entries up to this index may have been compacted
        self.synced: dict[Position, int] = {}  # where a sync ended -> the state that it covers

    def play(self, source: Source) -> None:
        """Run the log operations that ``source`` chooses, and then sync."""
        steps = (self._append, self._append, self._append, self._sync, self._sync, self._truncate,
                 self._drop, self._mark, self._reset)  # fmt: skip
        for _ in range(source.below(MAX_STEPS)):
            source.pick(steps)(source)
        self._sync(source)

    def _note(self, state: dict[int, tuple[int, bytes]], base: int) -> None:
        self.states.append(state)
        self.bases.append(base)

    def _append(self, source: Source) -> None:
        wal = self.node.wal
        term = max(wal.memory.last_term, 1) + source.below(2)
        index = wal.memory.last_index + 1
        data = (b"%d.%d." % (index, len(self.states))).ljust(source.pick(SIZES), b"x")
        wal.append(term, data)
        self._note(self.states[-1] | {index: (term, data)}, self.bases[-1])

    def _truncate(self, source: Source) -> None:
        wal = self.node.wal
        index = wal.memory.first_index + source.below(len(wal.memory) + 1)
        wal.truncate_from(index)
        kept = {at: entry for at, entry in self.states[-1].items() if at < index}
        self._note(kept, self.bases[-1])

    def _reset(self, source: Source) -> None:
        wal = self.node.wal
        index = wal.memory.last_index + 1 + source.below(5)
        wal.reset_to(index, wal.memory.last_term + 1)
        self._note({}, index)

    def _sync(self, source: Source) -> None:
        del source
        covered = len(self.states) - 1
        self.node.sync()
        self.synced[self.node.wal._writer.synced] = covered

    def _mark(self, source: Source) -> None:
        del source
        self.node.wal.mark()

    def _drop(self, source: Source) -> None:
        wal = self.node.wal
        index = wal.memory.first_index + source.below(len(wal.memory) + 1)
        if index <= wal.durable_index:
            wal.compact_before(index)
            self.dropped = max(self.dropped, index - 1)
        if (job := wal.collect()) is not None:
            job()

    def covered_by(self, disk: VirtualDisk) -> int:
        """Return the number of the newest state that an intact MARK record on ``disk`` proves to be durable."""
        covered = [0]
        for path in disk.paths():
            data = disk.content(path)
            seed = segment_seed(IDENTITY, int(path.stem))
            ends = (Position(mark.index, mark.term) for mark in marks_after(data, 0, seed))
            covered.extend(self.synced.get(end, 0) for end in ends)
        return max(covered)


def fuzz(data: bytes) -> None:
    """Write a log, corrupt its files, and check the recovery."""
    source = Source(data)
    if source.below(4) == 3:
        _crafted(source)
        return
    history = History()
    history.play(source)
    disk = history.node.disk
    disk.kill()
    written = {path: disk.content(path) for path in disk.paths()}
    for _ in range(source.below(3)):
        path = source.pick(disk.paths())
        if source.below(16) == 15:
            disk.remove(path)
        else:
            disk.replace(path, corrupt(source, disk.content(path)))
        if not disk.paths():
            return
    covered = history.covered_by(disk)
    before = {path: disk.content(path) for path in disk.paths()}
    try:
        history.node.open()
    except REFUSED:
        assert {path: disk.content(path) for path in disk.paths()} == before, (
            "a failed recovery changed the files"
        )
        assert before != written, "an intact file was refused"
        return
    _check(history, covered)


def _check(history: History, covered: int) -> None:
    wal = history.node.wal
    first, last = wal.memory.first_index, wal.memory.last_index
    held = dict(zip(range(first, last + 1), wal.memory.entries(first, last + 1), strict=True))
    for number in range(covered, len(history.states)):
        state = history.states[number]
        base = history.bases[number]
        ends_there = last == max(state, default=base)
        if ends_there and all(state.get(index) == entry for index, entry in held.items()):
            missing = [index for index in state if index < first and index > history.dropped]
            if not missing:
                return
    raise AssertionError(f"entries {first} to {last} match no state from {covered} on: {held}")


def _crafted(source: Source) -> None:
    disk = VirtualDisk()
    disk.make_directory(DIRECTORY)
    for number in range(1, 2 + source.below(3)):
        disk.replace(DIRECTORY / f"{number:016d}.log", _segment(source, number))
    try:
        node = WalNode(disk)
    except REFUSED:
        return
    wal = node.wal
    if wal.memory.last_index < 2**64 - 1:
        wal.append(max(wal.memory.last_term, 1), b"one more")
        node.sync()
        with suppress(*REFUSED):  # a crafted log may also be refused at the second start
            node.restart()


def _segment(source: Source, number: int) -> bytes:
    seed = segment_seed(IDENTITY, number)
    fields = [source.pick(NUMBERS) for _ in range(3)] if source.below(3) else [0, 0, 0]
    if number > 1 and source.below(2):
        fields[2] = SEGMENT_HEADER_BYTES
    data = pack_header(SegmentHeader(number, *fields), seed)
    for index in range(1, 1 + source.below(6)):
        kind = source.pick((ENTRY, ENTRY, MARK, 3, 4, 0, 9, 255))
        is_next = source.below(3)
        body = source.pick((bytes(8), b"\1" + bytes(7))) if source.below(2) else source.blob(20)
        place = seed ^ len(data)
        fields = [index, 1] if is_next else [source.pick(NUMBERS), source.pick(NUMBERS)]
        data += pack_record(kind, fields[0], fields[1], body, place) + body
    return data.ljust(SEGMENT_BYTES, b"\0")


def seeds() -> Iterator[bytes]:
    """Yield logs of one and of several segments, each kind of corruption, and crafted records."""
    appends = bytes((0, 0, 3))
    yield (
        bytes((0, 9)) + appends * 3 + bytes((3, 5, 0, 3)) + bytes((1, 0)) + bytes((1, 0, 60, 0, 3))
    )
    for choice in range(6):
        damage = bytes((1, 0, 0, 0, 0, 120, choice, 3, 1, 2, 3))
        yield (
            bytes((0, 12)) + bytes((0, 0, 7)) * 2 + bytes((3,)) + appends * 3 + bytes((4,)) + damage
        )
    yield (
        bytes((0, 20)) + bytes((0, 1, 8, 3, 7)) * 4 + bytes((6, 0, 2, 5, 0, 1, 3, 8, 1)) + bytes(3)
    )
    yield bytes((3, 0, 0, 4, 0, 1, 0, 0, 0, 1, 1, 1, 2, 1, 0, 0))
    yield bytes((3, 1, 1, 2, 2, 1, 5, 2, 1, 1, 0))
