"""The result of comparing the members' states, for ``raftq cluster verify``."""

from typing import Final, NamedTuple

# The values of ``MemberDigest.state``.
SAME: Final = "same"
# The member's digest differs from the majority's digest, or from the leader's digest if there is no majority.
DIFFERENT: Final = "different"
PENDING: Final = "pending"  # the member is still computing its digest
SILENT: Final = "silent"  # the member is unreachable
DAMAGED: Final = "damaged"  # the member has no digest, because one of its values is damaged
NONE: Final = "none"  # the member has no digest for this entry and will not compute one


class MemberDigest(NamedTuple):
    """One member's digest of its whole state: 32 hexadecimal digits, "" while there is none."""

    id: str
    state: str  # SAME, DIFFERENT, PENDING, SILENT, DAMAGED or NONE
    digest: str


class Verification(NamedTuple):
    """Digests of all members' states as of one log entry."""

    entry: int
    members: tuple[MemberDigest, ...]
