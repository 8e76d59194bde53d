"""The name and the permissions of a token, and the text form of permissions."""

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from raftq.wire.tokens import parse_permissions
from raftq_cluster.core.permissions import NAMES, Grant, Grants

_BY_NAME: Final = {name: permission for permission, name in NAMES.items()}  # one bit each


class Principal(NamedTuple):
    """A token's name and permissions. ``claims`` holds the JWT claims of a token from an identity provider."""

    name: str
    grants: Grants
    claims: Mapping[str, Any] = MappingProxyType({})


class Cap(NamedTuple):
    """The most that one prefix may store; None means no limit of its own."""

    max_tasks: int | None = None
    max_stored_bytes: int | None = None


def parse_grants(texts: Iterable[str]) -> tuple[Grant, ...]:
    """Parse strings of the form ``PERMISSION[,PERMISSION...]:PATTERN``. Permissions for the same pattern are combined.

    Raises:
        ValueError: a string is not valid.
    """
    return tuple(
        sorted(
            (pattern, sum(_BY_NAME[permission] for permission in permissions))
            for pattern, permissions in parse_permissions(texts).items()
        )
    )


def grant_texts(grants: Grants) -> list[str]:
    """Format grants as the strings that :func:`parse_grants` accepts."""
    return [
        f"{','.join(name for permission, name in NAMES.items() if permission & permissions)}:{pattern}"
        for pattern, permissions in grants
    ]
