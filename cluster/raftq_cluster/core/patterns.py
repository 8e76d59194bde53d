"""Patterns, as settings and permissions use them: a queue's name, or a prefix followed by ``*``."""

from collections.abc import Iterable
from typing import Final

# The namespace of the docs that tell all nodes to delete records from the job history. Clients cannot access it,
# because its name contains a space. An import never deletes these docs: the history survives the import, and a node
# that is down may not have applied the deletions yet.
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
