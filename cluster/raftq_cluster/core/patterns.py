"""Patterns, as settings and permissions use them: a queue's name, or a prefix followed by ``*``."""

from collections.abc import Iterable
from typing import Final

# Each doc in this namespace tells all nodes to delete some records from the job history. Clients cannot access the
# namespace, because its name contains a space.
#
# An import keeps the job history, so it must keep these docs too. A node that is down may still have to carry out the
# deletions.
DELETIONS_NAMESPACE: Final = "history deletions"


def matches(pattern: str, name: str) -> bool:
    """Return whether a pattern matches a name."""
    return pattern == name or (pattern.endswith("*") and name.startswith(pattern[:-1]))


def expanded(pattern: str, names: Iterable[str]) -> list[str]:
    """Return the sorted names that match a pattern ending in ``*``. For any other pattern, return ``[pattern]``."""
    if not pattern.endswith("*"):
        return [pattern]
    prefix = pattern[:-1]
    return sorted([name for name in names if name.startswith(prefix)])
