"""The rules for membership changes."""

from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq_cluster.backends.raft.consensus import configuration
from raftq_cluster.backends.raft.consensus.configuration import (
    MAX_VOTERS,
    NO_CONFIGURATION,
    Add,
    Ban,
    Change,
    ChangeRefused,
    ClusterView,
    Configuration,
    Members,
    Promote,
    Remove,
    Unban,
    UpdateAddress,
)
from raftq_cluster.backends.raft.log_entries import BANNED, MAX_MEMBERS, Member
from raftq_cluster.backends.raft.membership.peer_check import (
    check_peer,
    known_peers,
    replaced_data_message,
)
from raftq_cluster.backends.raft.transport.api import PeerIdentity


def voter(node_id: str) -> Member:
    return Member(node_id, f"{node_id}:1", voter=True, data_dir_id=f"data_dir_id of {node_id}")


def learner(node_id: str, *, is_joining: bool = True) -> Member:
    return voter(node_id)._replace(voter=False, is_joining=is_joining)


ONE = (voter("n1"),)
THREE = (voter("n1"), voter("n2"), voter("n3"))
WITH_LEARNER = (*THREE, learner("n4"))


def view(*live: str, caught_up: tuple[str, ...] | None = None) -> ClusterView:
    others = frozenset(live)
    up = others if caught_up is None else frozenset(caught_up)
    return ClusterView(me="n1", is_leader=True, is_config_committed=True, live=others, caught_up=up)


def changed(current: Members, change: Change) -> Members:
    found = configuration.apply_change(current, change)
    assert not isinstance(found, ChangeRefused)
    return found


def refusal(current: Members, change: Change) -> str:
    found = configuration.apply_change(current, change)
    assert isinstance(found, ChangeRefused)
    return found.detail


def guard(current: Members, change: Change, seen: ClusterView) -> str:
    refused = configuration.check_change(current, changed(current, change), seen)
    return "" if refused is None else refused.detail


# --- what a change makes of a list ----------------------------------------------------------------


def test_initial_members_are_sorted_voters() -> None:
    rows = [(member.id, member.peer, member.data_dir_id) for member in reversed(THREE)]
    assert configuration.initial_members(rows) == THREE


def test_add_inserts_learner_in_sorted_position() -> None:
    assert changed((voter("a"), voter("c")), Add(voter("b"))) == (
        voter("a"),
        learner("b", is_joining=False),
        voter("c"),
    )


def test_add_is_idempotent() -> None:
    assert changed(WITH_LEARNER, Add(learner("n4"))) == WITH_LEARNER
    assert changed(THREE, Add(learner("n3"))) == THREE


def test_add_rejects_known_name_with_other_data_dir() -> None:
    wiped = learner("n3")._replace(data_dir_id="another")
    assert "remove it first, or choose another node id" in refusal(THREE, Add(wiped))


def test_add_rejects_address_of_other_member() -> None:
    assert refusal(THREE, Add(learner("n4")._replace(peer="n2:1"))) == (
        "n2:1 is the address of node n2: remove that one first"
    )


def test_promote_makes_learner_a_voter() -> None:
    assert changed(WITH_LEARNER, Promote("n4")) == (*THREE, voter("n4"))
    assert changed(THREE, Promote("n2")) == THREE


def test_remove_drops_member() -> None:
    assert changed(THREE, Remove("n2")) == (voter("n1"), voter("n3"))


@pytest.mark.parametrize("change", [Promote("n9"), Remove("n9"), UpdateAddress("n9", "h:1", "")])
def test_apply_change_rejects_non_member(change: Change) -> None:
    found = configuration.apply_change(THREE, change)
    assert found == ChangeRefused("member_not_found", "node n9 is not a member of this cluster")


def test_update_address_changes_peer_address() -> None:
    moved = voter("n2")._replace(peer="elsewhere:1")
    assert changed(THREE, UpdateAddress("n2", "elsewhere:1", moved.data_dir_id)) == (
        voter("n1"),
        moved,
        voter("n3"),
    )


def test_update_address_sets_missing_data_dir_id_only_once() -> None:
    old = (Member("n1", "", voter=True),)
    born = changed(old, UpdateAddress("n1", "n1:1", "b"))
    assert born == (Member("n1", "n1:1", voter=True, data_dir_id="b"),)
    assert "another data directory" in refusal(born, UpdateAddress("n1", "n1:1", "c"))


# --- the guard --------------------------------------------------------------------------------------


def test_check_change_lets_leader_remove_add_and_promote() -> None:
    all_live = view("n2", "n3", "n4")
    assert guard(THREE, Remove("n3"), all_live) == ""
    assert guard(THREE, Add(learner("n4")), view("n2", "n3")) == ""
    assert guard(WITH_LEARNER, Promote("n4"), all_live) == ""
    assert guard(THREE, UpdateAddress("n2", "h:1", "data_dir_id of n2"), all_live) == ""


def test_check_change_requires_leader() -> None:
    follower = view("n2", "n3")._replace(is_leader=False)
    assert guard(THREE, Remove("n3"), follower) == "this node is not the leader"


def test_check_change_rejects_while_previous_change_is_pending() -> None:
    unsettled = view("n2", "n3")._replace(is_config_committed=False)
    refused = configuration.check_change(THREE, THREE[:2], unsettled)
    assert refused == ChangeRefused(
        "unavailable", "the previous membership change is still in progress"
    )


@pytest.mark.parametrize(
    "proposed",
    [
        THREE,
        (voter("n1"),),
        (*THREE, learner("n4"), learner("n5")),
        (*THREE, voter("n3")),
        (*THREE, voter("n3"), learner("n4")),  # n3 would count twice
    ],
)
def test_check_change_requires_exactly_one_differing_member(proposed: Members) -> None:
    refused = configuration.check_change(THREE, proposed, view("n2", "n3", "n4", "n5"))
    assert refused == ChangeRefused("change_refused", "members change one at a time")


def test_check_change_rejects_removing_leader_or_last_voter() -> None:
    assert "the leader must stay a voter" in guard(THREE, Remove("n1"), view("n2", "n3"))
    assert "the leader must stay a voter" in guard(ONE, Remove("n1"), view())


def test_check_change_allows_removing_dead_but_not_needed_voter() -> None:
    n3_is_dead = view("n2")
    assert guard(THREE, Remove("n3"), n3_is_dead) == ""
    assert guard(THREE, Remove("n2"), n3_is_dead) == (
        "after this change only 1 of the 2 voters would be reachable, but 2 are needed:"
        " first bring back or remove an unreachable voter"
    )


def test_check_change_rejects_removing_running_voter_while_another_is_lost() -> None:
    four, n3_is_lost = (*THREE, voter("n4")), view("n2", "n4")
    assert guard(four, Remove("n2"), n3_is_lost) == (
        "node n2 is running, but n3 is lost and would miss its removal: first start n3 again, or remove it"
    )
    assert guard(four, Remove("n3"), n3_is_lost) == ""
    assert guard(four, Ban("n2"), n3_is_lost) == ""
    assert guard(WITH_LEARNER, Remove("n4"), n3_is_lost) == ""
    assert guard(WITH_LEARNER, Remove("n3"), view("n2", "n3")) == ""
    assert guard((*four, voter("n5")), Remove("n5"), n3_is_lost) == ""


def test_check_change_rejects_promoting_unreachable_learner_into_quorum() -> None:
    two = (voter("n1"), learner("n2"))
    assert "only 1 of the 2 voters" in guard(two, Promote("n2"), view())


def test_check_change_rejects_promoting_lagging_learner() -> None:
    behind = view("n2", "n3", "n4", caught_up=("n2", "n3"))
    assert guard(WITH_LEARNER, Promote("n4"), behind) == (
        "node n4 has not caught up with the log yet"
    )


def test_check_change_limits_voters_and_members() -> None:
    names = [f"n{number}" for number in range(1, MAX_MEMBERS + 1)]
    seen = view(*names)
    seven = tuple(voter(name) for name in names[:MAX_VOTERS])
    assert "at most 7 voters" in guard((*seven, learner("n8")), Promote("n8"), seen)
    full = (voter("n1"), *(learner(name) for name in names[1:]))
    assert "at most 64 members" in guard(full, Add(learner("x")), seen)
    assert guard((*seven[:-1], learner("n8")), Promote("n8"), seen) == ""
    assert guard(full[:-1], Add(learner("x")), seen) == ""


_NAMES = [f"n{number}" for number in range(1, 8)]
_CHANGES = st.one_of(
    st.builds(Add, st.sampled_from(_NAMES).map(learner)),
    st.builds(Promote, st.sampled_from(_NAMES)),
    st.builds(Remove, st.sampled_from(_NAMES)),
    st.sampled_from(_NAMES).map(
        lambda name: UpdateAddress(name, f"{name}:2", f"data_dir_id of {name}")
    ),
)


def _majorities(members: Members) -> list[frozenset[str]]:
    names = configuration.voters(members)
    needed = configuration.majority_of(len(names))
    return [frozenset(some) for some in combinations(sorted(names), needed)]


@given(st.lists(_CHANGES, max_size=12), st.sets(st.sampled_from(_NAMES)))
def test_consecutive_configurations_have_overlapping_majorities(
    changes: list[Change], live: set[str]
) -> None:
    current: Members = ONE
    for change in changes:
        proposed = configuration.apply_change(current, change)
        if isinstance(proposed, ChangeRefused) or configuration.check_change(
            current, proposed, view(*live)
        ):
            continue
        for before in _majorities(current):
            assert all(before & after for after in _majorities(proposed))
        living = configuration.voters(proposed) & (live | {"n1"})
        assert len(living) >= configuration.majority_of(len(configuration.voters(proposed)))
        assert "n1" in configuration.voters(proposed)
        assert [member.id for member in proposed] == sorted({member.id for member in proposed})
        current = proposed


# --- who may be a peer ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("peer", "why"),
    [
        (("c", "n2", "data_dir_id of n2"), ""),
        (("d", "n2", "data_dir_id of n2"), "node n2 belongs to cluster d, this is cluster c"),
        (("", "n2", "data_dir_id of n2"), "node n2 belongs to no cluster yet, this is cluster c"),
        (("c", "n9", "data_dir_id of n9"), "node n9 is not a member of cluster c"),
        (
            ("c", "n2", "another"),
            replaced_data_message("n2", "c"),
        ),
    ],
)
def test_check_peer_requires_matching_cluster_and_data_dir(
    peer: tuple[str, str, str], why: str
) -> None:
    assert check_peer("c", THREE, PeerIdentity(*peer)) == why


def test_known_peers_keeps_leader_while_replaying_old_lists() -> None:
    first = Configuration((voter("n1"), voter("n3"), learner("n4")), 9)
    on_its_way = known_peers(
        [Configuration((voter("n1"), voter("n2")), 5)], first, NO_CONFIGURATION
    )
    assert [member.id for member in on_its_way] == ["n1", "n2", "n3", "n4"]
    assert known_peers([Configuration(THREE, 9)], first, NO_CONFIGURATION) == THREE


def test_known_peers_only_adds_members_from_uncommitted_list() -> None:
    other = Member("n1", "elsewhere:1", voter=True, data_dir_id="another")
    uncommitted = Configuration((other, voter("n4")), 12)
    known = known_peers([Configuration(THREE, 9)], NO_CONFIGURATION, uncommitted)
    assert known == (*THREE, voter("n4"))
    assert known_peers([Configuration(THREE, 12)], NO_CONFIGURATION, uncommitted) == THREE


def test_known_peers_keeps_removed_member_until_committed() -> None:
    moved = THREE[1]._replace(peer="elsewhere:2")
    lists = [Configuration(THREE, 9), Configuration((moved, THREE[2]), 12)]
    assert known_peers(lists, NO_CONFIGURATION, NO_CONFIGURATION) == (THREE[0], moved, THREE[2])
    assert known_peers(lists[1:], NO_CONFIGURATION, NO_CONFIGURATION) == (moved, THREE[2])


def test_ban_removes_member_and_blocks_join() -> None:
    listed = changed(THREE, Ban("n3"))
    members, _, banned = Configuration.of(listed, 9)
    assert members == THREE[:2]
    assert Configuration.of(listed, 9).listed == listed
    assert [item.id for item in banned] == ["n3"]
    for data_dir_id in ("data_dir_id of n3", "f" * 16, BANNED):
        back = voter("n3")._replace(data_dir_id=data_dir_id)
        assert refusal(listed, Add(back)) == "node n3 is banned from this cluster"
        assert (
            known_peers([Configuration.of(listed, 9)], NO_CONFIGURATION, NO_CONFIGURATION)
            == members
        )
    for change in (Promote("n3"), Remove("n3"), UpdateAddress("n3", "n3:2", BANNED)):
        assert refusal(listed, change) == "node n3 is not a member of this cluster"


def test_ban_applies_to_removed_node_and_unban_reverts_it() -> None:
    listed = changed(changed(THREE, Remove("n3")), Ban("n3"))
    assert changed(listed, Ban("n3")) == listed
    allowed = changed(listed, Unban("n3"))
    assert allowed == changed(allowed, Unban("n3")) == THREE[:2]
    assert len(changed(allowed, Add(voter("n3")))) == 3


def test_check_change_treats_ban_like_removal() -> None:
    assert guard(THREE, Ban("n3"), view("n2")) == ""
    assert "the leader must stay a voter" in guard(THREE, Ban("n1"), view("n2", "n3"))
    assert "only 1 of the 2 voters" in guard(THREE, Ban("n3"), view("n3"))
