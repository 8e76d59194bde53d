"""The list of all formats of log entries and snapshots.

A ``FORMAT`` entry in the log sets the format of all entries after it, and of the snapshots taken there. The number also
says which rules the state machine follows (``core.rules``). So a new format can have the same bytes as the one before.
Raising ``NEWEST`` adds such a format. Edit this module only if the encoding changes.

A new version of raftq must read and write all earlier formats, because it writes the cluster's current one until an
operator upgrades it. A number is never reused.

Operations are packed before they are assigned to an entry. So a new format must also read operations that the previous
one has packed.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from raftq_cluster.codec.entries import PackedEntry, encode_entry, split_entry
from raftq_cluster.codec.snapshots import (
    decode_chunk,
    decode_local_chunk,
    encode_chunk,
    encode_local_chunk,
)
from raftq_cluster.core.rules import FIRST, NEWEST
from raftq_cluster.core.snapshots.snapshot import Record


class Format(NamedTuple):
    """The functions that write and read one format."""

    encode_entry: Callable[[int, int, Sequence[bytes]], bytes]  # now_ms, seed, segments
    split_entry: Callable[[bytes], PackedEntry]
    encode_chunk: Callable[[Sequence[Record]], bytes]
    decode_chunk: Callable[[bytes], list[Record]]
    # The same for snapshots that may have references to values on a node's disk or in PostgreSQL.
    encode_local_chunk: Callable[[Sequence[Record]], bytes]
    decode_local_chunk: Callable[[bytes], list[Record]]


Formats = Mapping[int, Format]
"""The formats that a node reads and writes, by number. The numbers start at ``FIRST`` and have no gaps."""

FORMATS: Final[Formats] = dict.fromkeys(
    range(FIRST, NEWEST + 1),
    Format(
        encode_entry,
        split_entry,
        encode_chunk,
        decode_chunk,
        encode_local_chunk,
        decode_local_chunk,
    ),
)
