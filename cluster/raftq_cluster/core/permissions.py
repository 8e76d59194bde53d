"""Permissions on queues, as plain values that a log entry can contain.

A grant is ``(pattern, permissions)``: a pattern of queue names, and a bit mask of the permissions below.
``raftq_cluster.auth`` knows which token has which grants. ``docs/security.md`` specifies the permissions.
"""

from collections.abc import Sequence
from typing import Final, TypeAlias

from raftq_cluster.core.patterns import matches

READ: Final = 1
INSERT: Final = 2
CLAIM: Final = 4
CHANGE: Final = 8
DELETE: Final = 16
ADMIN: Final = 32
SIGNAL: Final = 64  # allows only sending signals; see ``allows_signal``
BACKUP: Final = 128  # allows only exports, and exists only on all queues

NAMES: Final[dict[int, str]] = {
    READ: "read",
    INSERT: "insert",
    CLAIM: "claim",
    CHANGE: "change",
    DELETE: "delete",
    ADMIN: "admin",
    SIGNAL: "signal",
    BACKUP: "backup",
}
ALL: Final = sum(NAMES) - BACKUP  # what ``all`` grants on a queue
EVERYWHERE: Final = "*"  # the pattern of all queues

Grant: TypeAlias = tuple[str, int]
Grants: TypeAlias = Sequence[Grant]


def allows(grants: Grants, permission: int, queue: str) -> bool:
    """Return whether any grant gives the permission on a queue."""
    # A plain loop is faster than ``any``, and this runs for every operation that has an access token. To measure it,
    # run scripts/bench.d/text_client.py with RAFTQ_TOKEN set.
    for pattern, permissions in grants:
        if permissions & permission and matches(pattern, queue):
            return True
    return False


def allows_signal(grants: Grants, queue: str, name: str) -> bool:
    """Return whether the grants allow a signal with this name to the workflows of a queue."""
    return allows(grants, SIGNAL | CHANGE, queue) or allows(grants, SIGNAL, f"{queue}:{name}")


def covers(grants: Grants, permission: int, pattern: str) -> bool:
    """Return whether a single grant gives the permission on every queue that a pattern matches."""
    return any(
        permissions & permission and includes(granted, pattern) for granted, permissions in grants
    )


def includes(outer: str, inner: str) -> bool:
    """Return whether the pattern ``outer`` matches all that the pattern ``inner`` matches."""
    # Every name that ``inner`` matches starts with ``inner`` without its "*", so it is enough to test that one string.
    if outer.endswith("*"):
        return inner.removesuffix("*").startswith(outer[:-1])
    return outer == inner


def narrower(first: str, second: str) -> str:
    """Return the intersection of two patterns, which is the narrower one; "" if they do not overlap."""
    if includes(first, second):
        return second
    return first if includes(second, first) else ""


def overlaps(grants: Grants, permission: int, pattern: str) -> bool:
    """Return whether any grant gives the permission on at least one queue that a pattern can match."""
    return any(
        permissions & permission and narrower(granted, pattern) for granted, permissions in grants
    )
