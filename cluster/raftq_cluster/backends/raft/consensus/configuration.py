"""The rules for changing the members of a running cluster. Pure: no I/O and no clock.

A member list in the log has a row for each member and for each banned node. ``Configuration`` separates the two kinds;
``apply_change`` and ``check_change`` take the whole list.

Two consecutive member lists differ in one member only. So any majority of the old list and any majority of the new
list have a node in common. Call ``check_change`` immediately before you append a new list.

Source: Raft thesis 4.1 to 4.2, with its correction of 2015 (raft-dev, "bug in single-server membership changes").
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple, Self, TypeAlias

from raftq_cluster.backends.raft.log_entries import BANNED, MAX_MEMBERS, Member, Members

# The most voters in a cluster. Seven survive three failures; more would only make every commit slower.
MAX_VOTERS: Final = 7


class ChangeRefused(NamedTuple):
    """Why a membership change is not allowed. ``code`` is one of ``raftq.wire.codes``.

    If ``code`` is ``unavailable``, the change can always be retried. With any other code, it can be retried only if
    ``is_retryable`` is set.
    """

    code: str
    detail: str
    is_retryable: bool = False


class Add(NamedTuple):
    """Add a member as a learner. With ``member.is_joining`` the leader makes it a voter once it has caught up."""

    member: Member


class Promote(NamedTuple):
    """Make a learner a voter."""

    id: str


class Remove(NamedTuple):
    """Remove a member."""

    id: str


class Ban(NamedTuple):
    """Remove a node if it is a member, and refuse any node with this name until an ``Unban`` lifts the ban."""

    id: str


class Unban(NamedTuple):
    """Let nodes of this name join again."""

    id: str


class UpdateAddress(NamedTuple):
    """Correct a member's address and the id of its data directory, as the member itself reports them."""

    id: str
    peer: str
    data_dir_id: str


Change: TypeAlias = Add | Promote | Remove | Ban | Unban | UpdateAddress


class ClusterView(NamedTuple):
    """What the leader knows about the cluster when it decides on a change."""

    me: str
    is_leader: bool  # this node is the leader and has committed an entry of its term
    is_config_committed: bool  # the current member list is committed
    live: frozenset[str]  # peers that have replied within an election timeout
    caught_up: frozenset[
        str
    ]  # peers whose match index has reached a commit index of the last second


def find(members: Iterable[Member], node_id: str) -> Member | None:
    """Return the member with this id, or None. A banned node is not a member."""
    return next(
        (member for member in members if member.id == node_id and not member.is_banned), None
    )


def voters(members: Iterable[Member]) -> frozenset[str]:
    """Return the ids of the voting members."""
    return frozenset(member.id for member in members if member.voter)


def can_add_voter(members: Iterable[Member]) -> bool:
    """Return whether the cluster is below the voter limit."""
    return len(voters(members)) < MAX_VOTERS


def majority_of(count: int) -> int:
    """Return the size of the smallest majority of ``count`` voters."""
    return count // 2 + 1


def apply_change(current: Members, change: Change) -> Members | ChangeRefused:
    """Return the member list after a change, sorted by id, or a refusal.

    If the change has no effect, the returned list equals ``current``.
    """
    return _CHANGES[type(change)](current, change)


def _add(current: Members, change: Add) -> Members | ChangeRefused:
    learner = change.member._replace(voter=False)
    if _banned_row(learner.id) in current:
        return ChangeRefused("change_refused", f"node {learner.id} is banned from this cluster")
    existing = find(current, learner.id)
    if existing is not None and existing.data_dir_id != learner.data_dir_id:
        return ChangeRefused(
            "change_refused",
            f"node {learner.id} is a member with another data directory: remove it first,"
            " or choose another node id",
        )
    if existing is not None:
        return current
    other = next(
        (member for member in current if member.peer and member.peer == learner.peer), None
    )
    if other is not None:
        detail = f"{learner.peer} is the address of node {other.id}: remove that one first"
        return ChangeRefused("change_refused", detail)
    return _sorted((*current, learner))


def _promote(current: Members, change: Promote) -> Members | ChangeRefused:
    existing = find(current, change.id)
    if existing is None:
        return _not_found(change.id)
    return _replace_member(current, existing._replace(voter=True, is_joining=False))


def _remove(current: Members, change: Remove) -> Members | ChangeRefused:
    if find(current, change.id) is None:
        return _not_found(change.id)
    return tuple(member for member in current if member.id != change.id)


def _ban(current: Members, change: Ban) -> Members | ChangeRefused:
    others = (member for member in current if member.id != change.id)
    return _sorted((*others, _banned_row(change.id)))


def _unban(current: Members, change: Unban) -> Members | ChangeRefused:
    return tuple(member for member in current if member != _banned_row(change.id))


def _banned_row(node_id: str) -> Member:
    return Member(node_id, "", voter=False, data_dir_id=BANNED)


def _update_address(current: Members, change: UpdateAddress) -> Members | ChangeRefused:
    existing = find(current, change.id)
    if existing is None:
        return _not_found(change.id)
    if existing.data_dir_id and existing.data_dir_id != change.data_dir_id:
        detail = f"the member named {change.id} has another data directory"
        return ChangeRefused("change_refused", detail)
    return _replace_member(
        current, existing._replace(peer=change.peer, data_dir_id=change.data_dir_id)
    )


_CHANGES: Final[dict[type, Callable[..., Members | ChangeRefused]]] = {
    Add: _add,
    Promote: _promote,
    Remove: _remove,
    Ban: _ban,
    Unban: _unban,
    UpdateAddress: _update_address,
}


def check_change(current: Members, proposed: Members, view: ClusterView) -> ChangeRefused | None:
    """Return why the member list cannot change from ``current`` to ``proposed`` now; None if it can.

    The two lists must differ.
    """
    for rule in _RULES:
        refusal = rule(current, proposed, view)
        if refusal is not None:
            return refusal
    return None


def _check_leader_is_ready(
    _current: Members, _proposed: Members, view: ClusterView
) -> ChangeRefused | None:
    if not view.is_leader:
        return ChangeRefused("unavailable", "this node is not the leader")
    if not view.is_config_committed:
        return ChangeRefused("unavailable", "the previous membership change is still in progress")
    return None


def _check_single_change(
    current: Members, proposed: Members, _view: ClusterView
) -> ChangeRefused | None:
    before = {member.id: member for member in current}
    after = {member.id: member for member in proposed}
    different = [node_id for node_id in before | after if before.get(node_id) != after.get(node_id)]
    has_duplicate_ids = len(after) != len(proposed)
    if has_duplicate_ids or len(different) != 1:
        return ChangeRefused("change_refused", "members change one at a time")
    return None


def _check_size_limits(
    _current: Members, proposed: Members, _view: ClusterView
) -> ChangeRefused | None:
    if len(proposed) > MAX_MEMBERS:
        return ChangeRefused(
            "change_refused", f"a cluster has at most {MAX_MEMBERS} members, banned nodes included"
        )
    if len(voters(proposed)) > MAX_VOTERS:
        return ChangeRefused("change_refused", f"a cluster has at most {MAX_VOTERS} voters")
    return None


def _check_leader_stays(
    _current: Members, proposed: Members, view: ClusterView
) -> ChangeRefused | None:
    if view.me not in voters(proposed):
        return ChangeRefused(
            "change_refused", "the leader must stay a voter: transfer leadership first"
        )
    return None


def _check_live_majority(
    _current: Members, proposed: Members, view: ClusterView
) -> ChangeRefused | None:
    new_voters = voters(proposed)
    live = new_voters & (view.live | {view.me})
    needed = majority_of(len(new_voters))
    if len(live) >= needed:
        return None
    return ChangeRefused(
        "change_refused",
        f"after this change only {len(live)} of the {len(new_voters)} voters would be reachable,"
        f" but {needed} are needed: first bring back or remove an unreachable voter",
        is_retryable=True,
    )


def check_removal(current: Members, node_id: str, view: ClusterView) -> ChangeRefused | None:
    """Refuse to remove a running voter while another voter is lost.

    The lost voter learns of new members only from those that it knows, so it may need this one when it returns.
    """
    lost = voters(current) - view.live - {view.me}
    if not lost or node_id not in voters(current) - lost:
        return None
    return ChangeRefused(
        "change_refused",
        f"node {node_id} is running, but {min(lost)} is lost and would miss its removal:"
        f" first start {min(lost)} again, or remove it",
        is_retryable=True,
    )


def _check_removed_voter(
    current: Members, proposed: Members, view: ClusterView
) -> ChangeRefused | None:
    # A banned node keeps its row, and so is exempt. Locking out a stolen node cannot wait.
    removed = voters(current) - {member.id for member in proposed}
    return check_removal(current, min(removed), view) if removed else None


def _check_new_voters_caught_up(
    current: Members, proposed: Members, view: ClusterView
) -> ChangeRefused | None:
    for node_id in sorted(voters(proposed) - voters(current)):
        if node_id not in view.caught_up:
            detail = f"node {node_id} has not caught up with the log yet"
            return ChangeRefused("unavailable", detail)
    return None


_RULES: Final = (
    _check_leader_is_ready,
    _check_single_change,
    _check_size_limits,
    _check_leader_stays,
    _check_live_majority,
    _check_removed_voter,
    _check_new_voters_caught_up,
)


class Configuration(NamedTuple):
    """A member list and the index of its log entry. Banned nodes are kept separately, in ``banned``."""

    members: Members
    log_index: int
    banned: Members = ()

    @classmethod
    def of(cls, listed: Members, log_index: int) -> Self:
        """Split a list as stored in the log into members and banned nodes."""
        banned = tuple(member for member in listed if member.is_banned)
        return cls(tuple(member for member in listed if not member.is_banned), log_index, banned)

    @property
    def listed(self) -> Members:
        """The members and the banned nodes in one list, as stored in the log."""
        return _sorted((*self.members, *self.banned))


NO_CONFIGURATION: Final = Configuration((), 0)


def _not_found(node_id: str) -> ChangeRefused:
    return ChangeRefused("member_not_found", f"node {node_id} is not a member of this cluster")


def _replace_member(current: Members, changed: Member) -> Members:
    return tuple(changed if member.id == changed.id else member for member in current)


def _sorted(members: Iterable[Member]) -> Members:
    return tuple(sorted(members, key=lambda member: member.id))


def initial_members(rows: Sequence[tuple[str, str, str]]) -> Members:
    """Return the member list of a new cluster from ``(id, peer, data_dir_id)`` rows: all voters, sorted by id."""
    return _sorted(
        Member(node_id, peer, voter=True, data_dir_id=data_dir_id)
        for node_id, peer, data_dir_id in rows
    )
