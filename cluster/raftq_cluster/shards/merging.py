"""Merge the rows that several shards return for the same query, as the dialects ask them. Pure.

``apis/shard_rules.py`` merges the replies to verbs.
"""

from collections.abc import Iterable
from itertools import chain
from operator import attrgetter
from typing import Any

from raftq_cluster.apis.shard_rules import in_order_of
from raftq_cluster.core import queries


def merge_rows(query: Any, lists: Iterable[Iterable[Any]]) -> list[Any]:
    """Merge the rows of a query for ``Tasks``, ``Queues``, ``Namespaces`` or ``TopicNames``."""
    if isinstance(query, queries.Tasks):
        return in_order_of(query.ids, lists)
    if isinstance(query, queries.TopicNames):
        return list(chain(*lists))
    return sorted(chain(*lists), key=attrgetter("name"))
