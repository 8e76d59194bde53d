"""Build and encode long replies in chunks, so that they do not block the event loop for other requests.

One iteration of the event loop handles a thousand rows, or a few hundred kilobytes. That takes a few milliseconds.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, TypeVar

from msgspec.structs import replace

from raftq.wire.documents import Reply
from raftq.wire.formats import encode
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.quotas.tenants import Reservation
from raftq_cluster.service.refusals import refusal_of

Row = TypeVar("Row")
Converted = TypeVar("Converted")

BATCH_ROWS: Final = 1_000
# Data up to this size is decoded on the event loop, because that takes a few milliseconds at most.
QUICK_BYTES: Final = 16 * 1024
CHUNK_BYTES: Final = 256 * 1024
# ``encoded`` estimates a reply's size from its first items, and reserves that much of the client's memory quota. One
# large first item can make the estimate a thousand times too high, so the estimate is capped at this size.
_MAX_ESTIMATE_BYTES: Final = Limits().max_listing_bytes


async def convert_rows(rows: Sequence[Row], convert: Callable[[Row], Converted]) -> list[Converted]:
    """Convert each row with ``convert``, and yield to the event loop between batches."""
    converted: list[Converted] = []
    for begin in range(0, len(rows), BATCH_ROWS):
        if len(rows) > BATCH_ROWS:
            # Yield to the event loop even before the first batch: querying so many rows has already blocked the loop.
            await asyncio.sleep(0)
        converted += map(convert, rows[begin : begin + BATCH_ROWS])
    return converted


async def compute(
    client: ServiceApi, size_bytes: int, function: Callable[[], Converted]
) -> Converted:
    """Call ``function``, which decodes ``size_bytes`` of a client's data, and return its result.

    If the data exceeds ``QUICK_BYTES``, the function runs in a thread, so it must have no side effects.

    Raises:
        Refusal: ``too_busy`` if ``size_bytes`` exceeds ``CHUNK_BYTES`` and the client has used up its quota for unread
            responses; see :func:`holding`.
    """
    if size_bytes <= QUICK_BYTES:
        return function()
    with holding(client, size_bytes):
        return await client.quotas.thread_scheduler.run(client.tenant, function)


@contextmanager
def holding(client: ServiceApi, size_bytes: int) -> Iterator[None]:
    """Charge ``size_bytes`` to the client's quota for unread responses until the context exits.

    Sizes up to ``CHUNK_BYTES`` are not charged.

    Raises:
        Refusal: ``too_busy``: the client has used its quota of ``max_sending_bytes``.
    """
    quota = client.quotas.unread
    unread = Reservation(quota, client.tenant)
    if size_bytes > CHUNK_BYTES:
        if not quota.has_capacity(client.tenant):
            raise refusal_of(quota.refusal(client.tenant))
        unread.set(size_bytes)
    try:
        yield
    finally:
        unread.release()


async def encoded(reply: Reply, unread: Reservation) -> list[bytes]:
    """Encode a reply as a list of chunks, usually just one.

    ``unread`` is this reply's reservation in the quota for responses that the client has not read yet. Pass an empty
    reservation. On return, it holds the reply's size.

    Raises:
        Refusal: ``too_busy``: the reply's estimated size exceeds the client's quota of ``max_sending_bytes``.
    """
    name = _long_list_field(reply)
    if not name:
        chunks = [encode(reply)]
        unread.grow(len(chunks[0]))
        return chunks
    item_count = len(getattr(reply, name))
    chunks = []
    size = 0
    for chunk, encoded_count in _encode_chunks(reply, name):
        if chunks:
            await asyncio.sleep(0)
        size += len(chunk)
        # Extrapolate the reply's total size, and reserve that much of the quota now. If each chunk were reserved
        # separately, many long replies could use up the quota together, and none of them could finish.
        expected = max(size, min(size * item_count // encoded_count, _MAX_ESTIMATE_BYTES))
        if expected > unread.amount:
            unread.grow(expected - unread.amount)
        chunks.append(chunk)
    unread.set(size)
    return chunks


def drain_chunks(chunks: list[bytes], unread: Reservation) -> Iterator[bytes]:
    """Yield the chunks in order, and let the memory of each be freed.

    Each chunk is removed from the list. Its size is subtracted from the memory reservation, ``unread``.
    """
    chunks.reverse()
    while chunks:
        chunk = chunks.pop()
        unread.set(unread.amount - len(chunk))
        yield chunk


def _long_list_field(reply: Reply) -> str:
    """Return the name of the reply's first field that is a list of two or more items; "" if there is none.

    The caller encodes that list in chunks. That is worthwhile even for two items, because each item can be large.
    """
    for name in reply.__struct_fields__:
        value = getattr(reply, name)
        if isinstance(value, list) and len(value) > 1:
            return name
    return ""


def _encode_chunks(reply: Reply, name: str) -> Iterator[tuple[bytes, int]]:
    """Yield each encoded chunk with the number of list items encoded so far."""
    items = getattr(reply, name)
    opening, closing = _around_items(reply, name)
    fragments = [opening + encode(items[0])]
    size = len(fragments[0])
    for number, item in enumerate(items[1:], 1):
        if size > CHUNK_BYTES or not number % BATCH_ROWS:
            yield b"".join(fragments), number
            fragments = []
            size = 0
        text = encode(item)
        fragments.append(b"," + text)
        size += len(text)
    yield b"".join([*fragments, closing]), len(items)


def _around_items(reply: Reply, name: str) -> tuple[bytes, bytes]:
    """Return the JSON text of a reply before and after the items of its list field ``name``."""
    key = encode(name)
    without_items = encode(replace(reply, **{name: []}))
    before, _, after = without_items.partition(key + b":[]")
    return before + key + b":[", b"]" + after
