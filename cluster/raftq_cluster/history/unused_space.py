"""Overwrite the unused space in the pages of an SQLite file with zeros.

``PRAGMA secure_delete`` overwrites a row where it is deleted. But when SQLite rebalances a B-tree, it leaves copies of
the moved rows between a page's cell pointers and its cells, and these outlive the deletion. Its only remedy is
a full vacuum, which needs twice the file's size in free space and blocks all writes until it ends.

This module changes only bytes that SQLite never reads, so a crash or a concurrent reader is harmless. Source:
https://www.sqlite.org/fileformat2.html, "B-tree Pages" and "Pointer Map or Ptrmap Pages".
"""

import os
import sqlite3
from struct import Struct
from typing import Final

from raftq_cluster import platforms

PAGE_BYTES: Final = 4_096
_MAPPED_PAGES: Final = PAGE_BYTES // 5  # that follow each pointer map page
_B_TREE_ENTRIES: Final = frozenset({1, 5})  # in a pointer map: a root page, and any other
_HEADER_BYTES: Final = {2: 12, 5: 12, 10: 8, 13: 8}  # by the kind of a B-tree page
_PAGE_HEADER: Final = Struct(">BxxHH")  # kind, number of cells, offset of the first cell
_LAYOUT: Final = "SELECT * FROM pragma_page_size, pragma_auto_vacuum"
_INCREMENTAL: Final = 2  # only a file with auto-vacuum has pointer maps


def clear_batch(connection: sqlite3.Connection, descriptor: int, number: int) -> bool:
    """Clear the pages of one pointer map, about 3 MB, and return whether there are more. Blocks.

    ``connection`` must be the only one of this process that writes. ``descriptor`` is the open database file, and
    ``number`` counts from 0.

    Raises:
        sqlite3.Error: another connection keeps pages in the write-ahead log, or the file has another layout.
        OSError: the file cannot be read or written.
    """
    if connection.execute(_LAYOUT).fetchone() != (PAGE_BYTES, _INCREMENTAL):
        raise sqlite3.NotSupportedError("raftq has not created this file")
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    with connection:
        connection.execute("BEGIN IMMEDIATE")
        # With the write lock and an empty log, the file has the newest pages, and no process can change it.
        _, _, path = connection.execute("PRAGMA database_list").fetchone()
        if os.stat(f"{path}-wal").st_size:  # noqa: PTH116 - SQLite returns a string
            raise sqlite3.OperationalError("another process is using the file")
        has_more = _clear_pages(descriptor, (1 + number * (1 + _MAPPED_PAGES)) * PAGE_BYTES)
    connection.execute("PRAGMA shrink_memory")  # it would write its cached pages back
    if not has_more:
        platforms.sync(descriptor)
    return has_more


def _clear_pages(descriptor: int, map_offset: int) -> bool:
    data = os.pread(descriptor, (1 + _MAPPED_PAGES) * PAGE_BYTES, map_offset)
    starts = range(PAGE_BYTES, len(data), PAGE_BYTES)
    for entry, start in zip(data[:PAGE_BYTES:5], starts, strict=False):
        kind, cells, content = _PAGE_HEADER.unpack_from(data, start)
        if entry in _B_TREE_ENTRIES and kind in _HEADER_BYTES and content <= PAGE_BYTES:
            unused = start + _HEADER_BYTES[kind] + 2 * cells
            zeros = bytes(max(0, start + content - unused))
            if not data.startswith(zeros, unused):
                os.pwrite(descriptor, zeros, map_offset + unused)
    return len(starts) == _MAPPED_PAGES
