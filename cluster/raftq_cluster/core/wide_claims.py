"""Limits for claims on many queues.

A worker names all its functions in each claim, and so do the other workers of its pool. So whatever depends only on
those names is cached for a *wide* claim (``scripts/bench functions``). Narrow claims bypass these caches, because they
are cheap, and thousands of different ones would displace the others.
"""

from typing import Final

MAX_NARROW_QUEUES: Final = 16
CACHED_CLAIMS: Final = 64  # the number of distinct queue lists that each cache holds
