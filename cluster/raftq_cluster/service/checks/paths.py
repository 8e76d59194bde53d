"""Determine which queues the field ``path`` of a request selects. Does no I/O.

A path selects the queue with that name and all queues below it, by whole segments: ``/shop`` selects ``/shop/mail``,
but not ``/shopping``. ``/shop/`` and ``/shop/*`` are the same path. A request acts on the queues that its token
permits.

The meaning of a path does not depend on which queues exist, so it is the same for each page, retry and shard. A missing
first slash is never added: ``shop`` and ``/shop`` are different queues, and a deletion in one must never reach the
other.
"""

from collections.abc import Iterable

from msgspec import UnsetType

from raftq.wire.jobs import path_name
from raftq_cluster.core.permissions import Grants, narrower
from raftq_cluster.service.refusals import Refusal


def name_of(path: str | UnsetType) -> str:
    """Convert a path to a queue name, by removing a trailing "/" or "/*". Return "" for the root.

    Raises ``Refusal`` if the path ends in a partial segment, such as ``/sh*``.
    """
    if (name := path_name(path or "")).endswith("*"):
        detail = "a path selects whole segments, so * can only follow its last slash, as in /shop/*"
        raise Refusal("invalid", detail, field="path")
    return name


def patterns_of(path: str | UnsetType) -> list[str]:
    """Return the patterns that match the queues at and below a path, such as ``["/shop", "/shop/*"]``.

    Return [] if no path is given. Raises the same errors as :func:`name_of`.
    """
    name = name_of(path)
    return [pattern for pattern in (name, f"{name}/*") if pattern] if path else []


def permitted(patterns: Iterable[str], grants: Grants, permission: int) -> list[str]:
    """Narrow patterns to the queues on which the grants give a permission. The result is sorted."""
    granted = [pattern for pattern, bits in grants if bits & permission]
    return sorted({narrower(pattern, other) for pattern in patterns for other in granted} - {""})
