"""Define on which shards each kind of request (verb) runs, and how the shards' replies are merged. No I/O.

Every ``AsyncVerb`` has a routing rule, ``LOCAL`` or a ``Forward``, which ``shards/verb_router.py`` applies. Each merge
function is beside its verb, and copies any field that it does not merge from the first reply. Each queue is in
exactly one shard, so most lists only need to be concatenated, sorted and cut, as in ``joined``.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import chain
from operator import attrgetter
from typing import Any, Final, TypeAlias

from msgspec.structs import replace

Merge: TypeAlias = Callable[[Any, Sequence[Any]], Any]
"""Takes the request and the replies of several shards, and returns one reply."""


class Local:
    """The routing rule for a request that runs on the node that received it.

    Such a request either concerns that node's own shard, or is made of other requests that are routed separately.
    """


LOCAL: Final = Local()


@dataclass(frozen=True, kw_only=True, slots=True)
class Forward:
    """The routing rule for a request that is forwarded to the shards that can have its data.

    ``by_queue`` and ``by_id`` are names of request fields. If the request sets such a field, its value selects one
    shard. Otherwise the request goes to the shards that its fields ``exact`` and ``prefix`` select, or to all shards.
    """

    local_with: tuple[str, ...] = ()
    """Names of request fields. A request that sets any of them runs on the receiving node, and is not forwarded."""
    by_queue: str = ""
    """The field of the request that names a queue or a namespace."""
    by_path: str = ""
    """The field of the request that holds a path (an app or a function), as an alternative to a queue."""
    with_queue: str = ""
    """The field of the request that names a second queue, which must be in the same shard."""
    by_id: str = ""
    """The field of the request that names a task."""
    merge: Merge | None = None
    """The function that merges the shards' replies. None if the verb concerns one item, so only one shard replies."""
    lists_data: bool = False
    """Whether the verb lists stored data. Such a list can miss queues that move between shards while it is read."""
    reads_history: bool = False
    """Whether the verb reads the job history.

    When a queue moves to another shard, its existing history stays in the old shard. So a request for the history of a
    moved queue goes to all shards.
    """
    may_be_partial: bool = False
    """Whether the reply may omit unreachable shards.

    This is off for most verbs, because a program would mistake a partial result for a complete one.
    """
    writes: bool = False
    """Whether the verb changes data.

    If such a request gets a retryable error from one shard, other shards may already have applied it. So the client is
    told that the outcome is unknown.
    """
    follows_log: bool = False
    """Whether the request has a cursor in one shard's log. If so, only the first matching shard is asked."""


def cut(replies: Sequence[Any], field: str, items: list[Any], limit: int | None) -> Any:
    """Return the first reply with up to ``limit`` items. There are ``more`` if any shard or this merge has cut."""
    merged = replace(replies[0], **{field: items[:limit]})
    if limit is not None and (len(items) > limit or any(reply.more for reply in replies)):
        merged.more = True
    return merged


def joined(field: str, sort_key: Callable[[Any], Any]) -> Merge:
    """Return a merge function that concatenates, sorts and cuts one list of the replies."""

    def merge(request: Any, replies: Sequence[Any]) -> Any:
        items = sorted(chain(*[getattr(reply, field) for reply in replies]), key=sort_key)
        return cut(replies, field, items, getattr(request, "limit", None))

    return merge


by_name: Final = attrgetter("name")


def in_order_of(ids: Sequence[str], lists: Iterable[Iterable[Any]]) -> list[Any]:
    """Concatenate lists of tasks. If ``ids`` is not empty, sort the tasks in the order of ``ids``."""
    if not ids:
        return list(chain(*lists))
    positions = {id_: position for position, id_ in enumerate(ids)}
    return sorted(chain(*lists), key=lambda task: positions[task.id])
