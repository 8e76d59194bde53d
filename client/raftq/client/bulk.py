"""Split new tasks or docs into request-sized batches."""

import json
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, TypeVar

from msgspec import Raw

T = TypeVar("T")

# The most items in one batch. Such a batch costs a node about a millisecond and one fsync.
MAX_BATCH_ITEMS: Final = 500
# The most bytes of values in one batch; well under what a node accepts in one request.
MAX_BATCH_BYTES: Final = 1 << 20


def batches(
    items: Iterable[T], value_of: Callable[[T], object], extra_bytes: int = 0
) -> Iterator[list[T]]:
    """Yield the items in lists, one for each request. An item above ``MAX_BATCH_BYTES`` gets a list of its own.

    ``value_of`` must return bytes, JSON text, or a value that ``json.dumps`` accepts.
    ``extra_bytes`` is added for each item.
    """
    batch: list[T] = []
    size_bytes = 0
    for item in items:
        value_bytes = _size_bytes(value_of(item)) + extra_bytes
        if batch and (len(batch) == MAX_BATCH_ITEMS or size_bytes + value_bytes > MAX_BATCH_BYTES):
            yield batch
            batch, size_bytes = [], 0
        batch.append(item)
        size_bytes += value_bytes
    if batch:
        yield batch


def _size_bytes(value: Any) -> int:
    return len(value) if isinstance(value, bytes | Raw) else len(json.dumps(value))
