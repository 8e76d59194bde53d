"""Admit the operation of a team as a node does: check its permissions, and give it its quotas.

This happens when a step runs, and not when it is drawn. So whatever the shrinker makes of an operation is authorized
again, with the same grants, and a shrunk episode shows only what that team could really send.
"""

from typing import Any, Final, cast

from raftq_cluster.auth.tokens import Cap
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Refused
from raftq_cluster.service.access.permissions import Caller, authorize
from raftq_cluster.service.quotas.storage import StorageQuotas

# A team has one permission mask for each of these functions. It covers the function's queues and namespaces.
FUNCTIONS: Final = ("/a/f", "/a/g", "/b/f")
# A team's token name is this prefix followed by its masks, so that a checker can read the permissions from the name.
_TEAM: Final = "team "
# The backend is None, because ``StorageQuotas`` does not query it with so few caps.
_QUOTAS: Final = StorageQuotas(cast("Any", None), 0)
_QUOTAS.enable({prefix: Cap(max_stored_bytes=2**20) for prefix in "ab"})


def admitted(masks: tuple[int, ...], operation: Any) -> Any:
    """Return an operation as it enters the log, or a ``Tick`` if it is refused."""
    name = _TEAM + " ".join(map(str, masks))
    grants = [(f"{function}*", mask) for function, mask in zip(FUNCTIONS, masks, strict=True)]
    # The checker needs the token name, which ``authorize`` does not add to every operation.
    if hasattr(operation, "header"):
        operation = op.with_header(operation, token=name)
    authorized = authorize(Caller(name, grants, name), operation)
    return op.Tick() if isinstance(authorized, Refused) else _QUOTAS.with_ceilings(authorized)


def masks_of(token: str) -> dict[str, int]:
    """Return the permissions of a team's token by function; nothing for another token."""
    if not token.startswith(_TEAM):
        return {}
    return dict(zip(FUNCTIONS, map(int, token.removeprefix(_TEAM).split()), strict=True))
