"""The changes of a cluster that an operator can request: of its members, its leader or its log format."""

from typing import NamedTuple, TypeAlias


class AddMember(NamedTuple):
    """Add the node that is waiting to join at the address ``peer`` (``HOST:PORT``).

    If ``voter`` is True, the node becomes a voter once it has caught up. Otherwise it stays a learner.
    """

    peer: str
    voter: bool


class RemoveMember(NamedTuple):
    """Remove a member."""

    id: str


class BanMember(NamedTuple):
    """Remove a node and forbid its name from joining again. ``undo`` lifts the ban."""

    id: str
    undo: bool


class PromoteMember(NamedTuple):
    """Make a learner a voter."""

    id: str


class ReplaceMember(NamedTuple):
    """Replace a member by ``by``: the id of another member, or the address of a node that waits to join."""

    id: str
    by: str


class TransferLeadership(NamedTuple):
    """Transfer the leadership to a voter; "" chooses the best one."""

    to: str


class RaiseFormat(NamedTuple):
    """Switch the log to the newest format, which enables the newest rules. Does nothing if it has that format.

    Refused if a node cannot read that format, or does not respond.
    """


MemberChange: TypeAlias = (
    AddMember
    | RemoveMember
    | BanMember
    | PromoteMember
    | ReplaceMember
    | TransferLeadership
    | RaiseFormat
)
