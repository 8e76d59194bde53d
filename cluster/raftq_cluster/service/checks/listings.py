"""Refuse listings that are too large."""

from collections.abc import Iterable

from raftq_cluster.core.field_types import content_bytes
from raftq_cluster.core.outcomes import DocRow, TaskRow
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.refusals import over_limit


def check_listing(rows: Iterable[TaskRow | DocRow], limits: Limits) -> int:
    """Refuse a listing that is too large. Return the size of its values in bytes.

    Raises:
        Refusal: ``too_large`` if that size exceeds ``limits.max_listing_bytes``. The error names that limit.
    """
    size_bytes = 0
    for row in rows:
        size_bytes += len(row.value)
        if isinstance(row, TaskRow) and row.optional:
            size_bytes += content_bytes(row.optional)
    if size_bytes > limits.max_listing_bytes:
        what = f"the listed values have {size_bytes} bytes; ask for fewer, or omit_values"
        raise over_limit("too_large", what, "max_listing_bytes", limits.max_listing_bytes)
    return size_bytes
