"""Shrink a node's bounded caches, so that they are full when the soak test begins to look for leaks.

At their usual sizes, they would take hours or days to fill, and look like a leak. A cache that ignores its bound still
does.
"""

import sys
from functools import cache, lru_cache
from typing import Any, Final

import raftq_cluster.node
from raftq_cluster.service import workers
from raftq_cluster.service.events import window
from raftq_cluster.service.quotas import tenants

CACHED_CALLS: Final = 128  # of each function


def shrink_caches() -> None:
    """Lower the bounds, which have no settings. Call this before the node starts."""
    window.WINDOW_BYTES = 1 << 20  # type: ignore[misc]
    tenants.MAX_READ_JOURNAL_BYTES = 128 << 10  # type: ignore[misc]
    workers.MAX_ENDED = 10  # type: ignore[misc]
    for name, module in list(sys.modules.items()):
        if name.startswith(raftq_cluster.__name__):
            for attribute, value in list(vars(module).items()):
                if _is_large_cache(value):
                    setattr(module, attribute, _with_small_cache(value))


def _is_large_cache(value: Any) -> bool:
    return hasattr(value, "cache_info") and (value.cache_info().maxsize or 0) > CACHED_CALLS


@cache  # so that the modules which import a function still share its cache
def _with_small_cache(function: Any) -> Any:
    return lru_cache(CACHED_CALLS, function.cache_parameters()["typed"])(function.__wrapped__)
