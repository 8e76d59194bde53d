"""Drive a ``Store`` as a Raft node would, and check what is on disk after a crash.

Every change is recorded under its write number. After a crash the store must equal its state after some write that is
no older than the last synced one: no durable write is missing, none is invented, and none is reordered.
"""

import random
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from raftq_cluster.backends.raft.storage.store import Store
from tests.support.virtual.disk import Loss, PowerCut, VirtualDisk

State = TypeVar("State")

DIRECTORY = Path("/data")
IDENTITY = b"c1/n1"
SEGMENT_BYTES = 4096


def open_store(disk: VirtualDisk, segment_bytes: int = SEGMENT_BYTES) -> Store:
    disk.make_directory(DIRECTORY)
    return Store.open(disk, DIRECTORY, IDENTITY, segment_bytes=segment_bytes)


def sync(store: Store) -> None:
    plan = store.begin_sync()
    plan.run()
    store.end_sync(plan)


@dataclass(frozen=True)
class LogState:
    """The log after some write: its entries since the last reset."""

    base: tuple[int, int] = (0, 0)
    entries: tuple[tuple[int, bytes], ...] = ()

    @property
    def last_index(self) -> int:
        return self.base[0] + len(self.entries)

    def term_at(self, index: int) -> int:
        if index == self.base[0]:
            return self.base[1]
        return self.entries[index - self.base[0] - 1][0]

    def holds(self, index: int, term: int) -> bool:
        return self.base[0] <= index <= self.last_index and self.term_at(index) == term

    def continuing(self, snapshot: tuple[int, int] | None) -> "LogState":
        """The log that a restart recovers, given the newest snapshot."""
        if snapshot is None or self.holds(*snapshot):
            return self
        return LogState(snapshot)


class StoreChecker:
    """Changes a store, and records its history until the next crash."""

    def __init__(self, store: Store) -> None:
        self.store = store
        wal = store.wal
        entries = wal.memory.entries(wal.memory.first_index, wal.memory.last_index + 1)
        past = LogState((wal.memory.base_index, wal.memory.base_term), tuple(entries))
        self.states = [(0, past)]
        self.votes = [(0, (store.hard_state.term, store.hard_state.voted_for))]
        self.durable = 0
        self.dropped_to = wal.memory.base_index
        self.snapshots = [_snapshot(store)]
        self.begun: tuple[int, int, tuple[bytes, ...]] | None = None

    @property
    def past(self) -> LogState:
        return self.states[-1][1]

    def append(self, term: int, data: bytes) -> None:
        index = self.store.wal.append(term, data)
        past = self.past
        assert index == past.last_index + 1
        self._note(LogState(past.base, (*past.entries, (term, data))))

    def truncate_from(self, index: int) -> None:
        self.store.wal.truncate_from(index)
        past = self.past
        self._note(LogState(past.base, past.entries[: index - past.base[0] - 1]))

    def vote(self, term: int, voted_for: str | None) -> None:
        number = self.store.hard_state.set(term, voted_for)
        self.votes.append((number, (term, voted_for)))

    def sync(self) -> None:
        plan = self.store.begin_sync()
        plan.run()
        self.store.end_sync(plan)
        self.durable = plan.number
        assert self.store.wal.durable_index == self.past.last_index

    def snapshot(self, index: int, term: int, chunks: tuple[bytes, ...]) -> None:
        self.begun = (index, term, chunks)
        writer = self.store.snapshots.begin(index, term, b"members")
        for chunk in chunks:
            writer.write(chunk)
        writer.finish()
        self.snapshots.append(self.begun)
        self.store.snapshots.prune()

    def compact_before(self, index: int) -> None:
        self.dropped_to = max(self.dropped_to, index - 1)
        self.store.wal.compact_before(index)

    def install(self, index: int, term: int, chunks: tuple[bytes, ...]) -> None:
        self.snapshot(index, term, chunks)
        self.store.wal.reset_to(index, term)
        self._note(LogState((index, term)))

    def _note(self, past: LogState) -> None:
        self.states.append((self.store.last_number, past))

    def check(self, store: Store) -> None:
        """Assert that a store that was reopened after a crash has every durable write."""
        snapshot = _snapshot(store)
        allowed = [self.snapshots[-1], *([self.begun] if self.begun else [])]
        assert snapshot in allowed
        vote = (store.hard_state.term, store.hard_state.voted_for)
        assert vote in list(_since(self.votes, self.durable))
        place = snapshot[:2] if snapshot else None
        states = [past.continuing(place) for past in _since(self.states, self.durable)]
        assert any(self._is(store, past) for past in states)
        assert store.wal.durable_index == store.wal.memory.last_index

    def _is(self, store: Store, past: LogState) -> bool:
        wal = store.wal
        base, last = wal.memory.base_index, wal.memory.last_index
        if last != past.last_index or not past.base[0] <= base <= max(
            self.dropped_to, past.base[0]
        ):
            return False
        entries = tuple(wal.memory.entries(base + 1, last + 1))
        return (
            wal.memory.base_term == past.term_at(base)
            and entries == past.entries[base - past.base[0] :]
        )


def _snapshot(store: Store) -> tuple[int, int, tuple[bytes, ...]] | None:
    reader = store.snapshots.latest()
    if reader is None:
        return None
    content = (reader.info.index, reader.info.term, tuple(reader.chunks()))
    reader.close()
    return content


def _since(changes: list[tuple[int, State]], durable: int) -> Iterator[State]:
    """The last state that is durable, and all later ones."""
    newest = max(number for number, _ in changes if number <= durable)
    for number, state in changes:
        if number >= newest:
            yield state


STEPS = {
    "append": 12,
    "sync": 6,
    "flush": 2,
    "truncate": 2,
    "vote": 2,
    "compact": 2,
    "install": 1,
    "collect": 2,
    "mark": 1,
}
"""The steps of a workload, by weight."""


class Workload:
    """A random valid workload, deterministic for a given seed."""

    def __init__(self, checker: StoreChecker, seed: int) -> None:
        self.checker = checker
        self.rng = random.Random(seed)
        self.term = max(
            checker.store.hard_state.term, checker.past.term_at(checker.past.last_index)
        )
        # Entries up to this index are committed, and must not be truncated.
        self.settled = checker.store.wal.memory.base_index
        if checker.snapshots[-1]:
            self.settled = max(self.settled, checker.snapshots[-1][0])
        self.serial = 0

    def run(self, steps: int) -> None:
        names = list(STEPS)
        weights = list(STEPS.values())
        for _ in range(steps):
            getattr(self, self.rng.choices(names, weights)[0])()

    def data(self) -> bytes:
        self.serial += 1
        size = self.rng.choice((0, 1, 40, 300, 700, 1500, 5000))
        return (b"%d." % self.rng.getrandbits(64) * (size // 3 + 1))[:size]

    def append(self) -> None:
        for _ in range(self.rng.randint(1, 4)):
            self.checker.append(self.term, self.data())

    def sync(self) -> None:
        self.checker.sync()

    def flush(self) -> None:
        self.checker.store.wal.flush()

    def truncate(self) -> None:
        last = self.checker.past.last_index
        if last > self.settled:
            self.checker.truncate_from(self.rng.randint(self.settled + 1, last))
            self.term += 1

    def vote(self) -> None:
        self.term += self.rng.randint(0, 1)
        term = max(self.term, self.checker.store.hard_state.term)
        self.checker.vote(term, self.rng.choice((None, "n1", "n2", "")))

    def compact(self) -> None:
        last = self.checker.past.last_index
        # A snapshot may cover unsynced entries, because other nodes may have committed them.
        if last > self.settled:
            index = self.rng.randint(self.settled + 1, last)
            term = self.checker.past.term_at(index)
            self.checker.snapshot(index, term, (self.data() or b"-", b"end"))
            self.settled = index
            self.checker.compact_before(index + self.rng.randint(0, 1))

    def install(self) -> None:
        self.term += 1
        index = self.checker.past.last_index + self.rng.randint(1, 5)
        self.checker.install(index, self.term, (self.data() or b"-",))
        self.settled = index

    def collect(self) -> None:
        job = self.checker.store.wal.collect()
        if job:
            job()

    def mark(self) -> None:
        self.checker.store.wal.mark()


def live(disk: VirtualDisk, seed: int, steps: int) -> StoreChecker | None:
    """Run a workload until it ends or the power fails. Return its checker, or None if the store was not open yet."""
    try:
        checker = StoreChecker(open_store(disk))
    except PowerCut:
        return None
    with suppress(PowerCut):
        Workload(checker, seed).run(steps)
    return checker


def crash_and_check(disk: VirtualDisk, checker: StoreChecker | None, loss: Loss) -> Store:
    """Cut the power, open again, and run the checker."""
    disk.cut_power(loss)
    store = open_store(disk)
    if checker is not None:
        checker.check(store)
    return store
