"""Limits for claims on many queues.

A claim is *wide* if it names more than ``MAX_NARROW_QUEUES`` queues. All workers of a pool send the same list of queues
in every claim. So for wide claims, results that depend only on that list are cached (``scripts/bench functions``).
Narrow claims bypass these caches, because they are cheap, and thousands of different ones would evict the wide claims.
"""

from typing import Final

MAX_NARROW_QUEUES: Final = 16
CACHED_CLAIMS: Final = 64  # the number of distinct queue lists that each cache holds
