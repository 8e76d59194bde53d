"""Buffer the chunks from ``flow.emit`` until they are stored in the workflow's stream. Pure.

Chunks are stored together with the next journal entry. A replay of the workflow emits the same chunks again, and these
duplicates are normally dropped. But in three cases, a replay can emit chunks that the stream lacks:

- After a requeue or a fork, the workflow may take a different path through its code.
- The journal may have been copied to a task whose stream is empty.
- Some chunks may not have fit into the last journal entry, and the worker crashed before it stored them.

To tell such chunks from duplicates, each journal entry lists the digests of the chunks that were stored with it. In
these three cases, the replay keeps each chunk whose digest is not listed.
"""

from collections import Counter
from hashlib import blake2b
from itertools import count
from typing import Final, NamedTuple

from msgspec import Raw, json

from raftq.wire.journal.entries import JournalEntry
from raftq.worker.streams import MAX_BATCH_BYTES, MAX_BATCH_CHUNKS

_DIGEST_BYTES: Final = 6


class Chunk(NamedTuple):
    """An emitted value, as JSON."""

    text: Raw  # what the stream gets
    comparable: Raw  # the same with sorted sets, because their order differs between processes


def _digest_of(chunk: Chunk) -> str:
    return blake2b(chunk.comparable, digest_size=_DIGEST_BYTES).hexdigest()


class BodyOutput:
    """The chunks that a workflow's body has emitted, but that are not yet stored in its stream. Oldest first."""

    def __init__(self) -> None:
        self._new: dict[int, Chunk] = {}  # the chunks emitted since the last journal entry
        self._earlier: dict[int, Chunk] = {}
        self._keys = count()
        # The digests of chunks that the journal lists as stored, but that the replayed body has not emitted again yet.
        self._unmatched = Counter[str]()

    def __len__(self) -> int:
        return len(self._new) + len(self._earlier)

    def add(self, chunk: Chunk, replaces: int | None = None) -> int:
        """Buffer a chunk, and return its key. Drop the chunk with the key ``replaces``, if that is still buffered."""
        if replaces is not None:
            self._new.pop(replaces, None)
            self._earlier.pop(replaces, None)
        key = next(self._keys)
        self._new[key] = chunk
        return key

    def for_entry(self) -> list[Raw]:
        """Return the oldest buffered chunks, as many as can be stored along with one journal entry."""
        chunks = list[Raw]()
        size_bytes = 0
        for chunk in (*self._earlier.values(), *self._new.values()):
            if len(chunks) == MAX_BATCH_CHUNKS or size_bytes >= MAX_BATCH_BYTES:
                break
            chunks.append(chunk.text)
            size_bytes += len(chunk.text)
        return chunks

    def describe_in(self, entry: JournalEntry) -> None:
        """Set ``entry.emitted`` to the digests of the chunks that fit into the entry, and note if any are left over."""
        chunks = [*self._earlier.values(), *self._new.values()][: len(self.for_entry())]
        entry.emitted = [*map(_digest_of, chunks)]
        entry.has_more_output = len(entry.emitted) < len(self)

    def note_stored(self, entry: JournalEntry) -> None:
        """Forget the chunks of an entry that this worker has just stored."""
        if self:
            rest = [*self._earlier.items(), *self._new.items()][len(entry.emitted) :]
            self._earlier = dict(rest)
            self._new = {}

    def note_replayed(self, entry: JournalEntry, *, is_superseded: bool) -> None:
        """Drop the buffered chunks that the stream already has. Call this after replaying a journal entry.

        A replay runs the workflow's code again, so it emits chunks that an earlier run has stored.
        """
        new, self._new = self._new, {}
        if is_superseded or entry.has_more_output:
            self._earlier |= new
            self._unmatched.update(entry.emitted)
            for key, chunk in list(self._earlier.items()) if self._unmatched else ():
                if self._unmatched[digest := _digest_of(chunk)] > 0:
                    self._unmatched[digest] -= 1
                    del self._earlier[key]
            self._unmatched = +self._unmatched
        elif entry.emitted:
            self._earlier.clear()
            self._unmatched.clear()


class MapProgress:
    """Reports the progress of a ``flow.map`` in the workflow's output stream. Does nothing if ``output`` is None.

    If the previous report is still buffered, the new report replaces it.
    """

    def __init__(self, output: BodyOutput | None, name: str, total: int) -> None:
        self._output = output
        self._name = name
        self._total = total
        self._done = self._failed = 0
        self._key: int | None = None

    def add(self, *, done: int = 0, failed: int = 0) -> None:
        """Count children that have ended, and emit the counts."""
        if self._output is not None:
            self._done = self._done + done
            self._failed = self._failed + failed
            counts = {"done": self._done, "failed": self._failed, "total": self._total}
            text = Raw(json.encode({"map": self._name, **counts}))
            self._key = self._output.add(Chunk(text, text), replaces=self._key)
