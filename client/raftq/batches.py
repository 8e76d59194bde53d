"""Split a stream of new tasks or docs into batches that are small enough for one request."""

import json
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, TypeVar

T = TypeVar("T")

# The most items in one batch. Such a batch costs a node about a millisecond and one fsync.
BATCH_ITEMS_MAX: Final = 500
# The most bytes of values in one batch; well under the 4 MiB that a node accepts in one request.
BATCH_BYTES_MAX: Final = 1 << 20


def batches(items: Iterable[T], value_of: Callable[[T], object]) -> Iterator[list[T]]:
    """Yield the items in lists, one for each request. An item above ``BATCH_BYTES_MAX`` gets a list of its own.

    ``value_of`` must return bytes, or a value that ``json.dumps`` accepts.
    """
    batch: list[T] = []
    size_bytes = 0
    for item in items:
        value_bytes = _size_bytes(value_of(item))
        if batch and (len(batch) == BATCH_ITEMS_MAX or size_bytes + value_bytes > BATCH_BYTES_MAX):
            yield batch
            batch, size_bytes = [], 0
        batch.append(item)
        size_bytes += value_bytes
    if batch:
        yield batch


def _size_bytes(value: Any) -> int:
    return len(value) if isinstance(value, bytes) else len(json.dumps(value))
