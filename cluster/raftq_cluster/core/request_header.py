"""The header of a client's operation: who sends it, and under which conditions it is applied."""

from collections.abc import Sequence
from typing import Final, NamedTuple, TypeAlias

from raftq_cluster.core.field_types import Number

UNLIMITED: Final = "*"


class Header(NamedTuple):
    """The context of a request.

    Attributes:
        key: the caller's idempotency key, or "". Each token has its own keys.
        fingerprint: a hash of the request. A key that is reused with another fingerprint is refused.
        token: the name of the caller's access token, or "". If the token has all permissions, the name is prefixed with
            ``UNLIMITED``, which exempts it from quotas.
        grants: the token's permissions, as pairs of a pattern and a bit mask (``permissions``), which the state machine
            checks against the queues of existing tasks. None if the token may do this in every queue.
        by: in a modification, the client that acts on behalf of the claimant, for example to cancel the claimant's
            task. Events show this name, and the task does not count as done by its holder.
        ceilings: the storage limits that have been reached, as names and values. If there is one, a modification is
            applied only if the stored data does not grow.
    """

    key: str = ""
    fingerprint: bytes = b""
    token: str = ""
    grants: Sequence[tuple[str, Number]] | None = None
    by: str = ""
    ceilings: Sequence[tuple[str, Number]] = ()

    @property
    def is_operator(self) -> bool:
        """Whether the token has all permissions."""
        return self.token.startswith(UNLIMITED)


HeaderTuple: TypeAlias = Header | tuple[()]
