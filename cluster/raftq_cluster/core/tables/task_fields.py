"""Task fields that are kept in objects which many tasks can share.

Most tasks in a backlog have no error and have never been claimed, so these fields are equal for many of them. Sharing
the objects saves a fifth of the memory (``scripts/bench``, core).
"""

from functools import lru_cache
from typing import Final

from raftq_cluster.core.compiler_hints import mypyc_attr
from raftq_cluster.core.field_types import OptionalTuple
from raftq_cluster.core.operations import BYTES, JSON
from raftq_cluster.core.outcomes import TaskRow

MAX_SHARED: Final = 4_096  # size of the cache of shared ``Traits`` objects


@mypyc_attr(acyclic=True)
class Traits:
    """Fields of :class:`TaskRow` that a claim does not change. Do not write to them: other tasks may share the object.

    Only ``after`` and ``optional`` change in place, and only in a task with links, which shares its traits with none.
    """

    __slots__ = ("after", "attempt", "err", "group", "kind", "optional", "origin", "priority")

    kind: int  # of the value: ``JSON`` or ``BYTES``
    attempt: int
    priority: int
    err: str
    origin: str  # the queue in which the task failed, if an error has moved it
    after: dict[str, None] | None  # ids of the tasks that it waits for, in their order
    group: str
    optional: OptionalTuple


@mypyc_attr(acyclic=True)
class Work:
    """Fields of :class:`TaskRow` that a claim changes. A ``modified`` of 0 stands for ``Task.created``."""

    __slots__ = ("claimant", "claims", "expired_leases", "modified")

    claimant: str
    claims: int
    expired_leases: int
    modified: int


def traits_of(row: TaskRow) -> Traits:
    """Return the traits of the task that a row describes."""
    if not (row.origin or row.after):
        return traits_with(row.kind, row.attempt, row.priority, row.group, row.err, row.optional)
    traits = _new_traits(row.kind, row.attempt, row.priority, row.group, row.err, row.optional)
    traits.origin = row.origin
    traits.after = dict.fromkeys(row.after.split()) if row.after else None
    return traits


def traits_with(
    kind: int, attempt: int, priority: int, group: str, err: str, optional: OptionalTuple
) -> Traits:
    """Return the traits, shared if possible, for a task without ``origin`` and ``after``."""
    if err or optional:
        return _new_traits(kind, attempt, priority, group, err, optional)
    if attempt or priority or group:
        return _shared_traits(kind, attempt, priority, group)
    return PLAIN[kind]


@lru_cache(maxsize=MAX_SHARED)
def _shared_traits(kind: int, attempt: int, priority: int, group: str) -> Traits:
    return _new_traits(kind, attempt, priority, group, "", ())


def _new_traits(
    kind: int, attempt: int, priority: int, group: str, err: str, optional: OptionalTuple
) -> Traits:
    traits = Traits()
    traits.kind = kind
    traits.attempt = attempt
    traits.priority = priority
    traits.group = group
    traits.err = err
    traits.optional = optional
    traits.origin = ""
    traits.after = None
    return traits


PLAIN: Final = {kind: _shared_traits(kind, 0, 0, "") for kind in (JSON, BYTES)}
"""The traits of most tasks, by the kind of their value."""


NO_WORK: Final = Work()
"""The ``Work`` that all unchanged tasks share. Do not write to it; give the task a new one, as ``State.lease`` does."""
NO_WORK.claimant = ""
NO_WORK.claims = NO_WORK.expired_leases = NO_WORK.modified = 0


def work_of(row: TaskRow) -> Work:
    """Return the ``Work`` of the task that a row describes."""
    if row.created == row.modified and not (row.claimant or row.claims or row.expired_leases):
        return NO_WORK
    work = Work()
    work.claimant = row.claimant
    work.claims = row.claims
    work.expired_leases = row.expired_leases
    work.modified = row.modified
    return work
