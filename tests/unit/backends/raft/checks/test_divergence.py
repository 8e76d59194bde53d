"""Deciding which node has diverged, and the report for the operator."""

import pytest

from raftq_cluster.backends.raft.checks.divergence import (
    AGREES,
    DIVERGED,
    UNDECIDED,
    Divergence,
    check_divergence,
    divergence_message,
    divergence_report,
)

THREE = ("n1", "n2", "n3")


@pytest.mark.parametrize(
    ("said", "leader", "is_final", "verdict"),
    [
        ({"n1": 1, "n2": 1}, "n2", False, (AGREES, True)),
        ({"n1": 1, "n2": 2, "n3": 2}, "n1", False, (DIVERGED, True)),  # it may be the leader
        ({"n1": 1, "n2": 2}, "n2", False, (UNDECIDED, False)),  # n3 may still be heard
        ({"n1": 1, "n2": 2}, "n2", True, (DIVERGED, False)),
        ({"n1": 1, "n2": 2}, "n1", True, (AGREES, False)),
        ({"n1": 1, "n2": 2}, "", True, (UNDECIDED, False)),
        ({"n1": 1, "n2": 2}, "n3", True, (UNDECIDED, False)),  # the leader has not said
        ({"n1": 1, "n2": 2, "n3": 3}, "n3", False, (DIVERGED, False)),  # all have said
        ({"n1": 1, "n2": 2, "n3": 3}, "n1", False, (AGREES, False)),
    ],
)
def test_divergence_verdict_trusts_majority_else_leader_when_final(said, leader, is_final, verdict):
    assert check_divergence("n1", said, THREE, leader, is_final=is_final) == verdict


def test_divergence_verdict_checks_learner_but_does_not_count_it():
    said = {"n4": 9, "n1": 1, "n2": 1}
    assert check_divergence("n4", said, THREE, "n1", is_final=False) == (DIVERGED, True)
    said = {"n1": 1, "n4": 9, "n5": 9, "n6": 9}
    assert check_divergence("n1", said, THREE, "n1", is_final=True) == (AGREES, False)


@pytest.mark.parametrize("voters", [(), ("n9",)])
def test_divergence_verdict_is_undecided_without_voters(voters):
    assert check_divergence("n1", {"n1": 1}, voters, "", is_final=True) == (UNDECIDED, False)


def test_divergence_verdict_does_not_treat_two_of_four_as_majority():
    said = {"n1": 1, "n2": 1, "n3": 2, "n4": 2}
    assert check_divergence("n3", said, ("n1", "n2", "n3", "n4"), "n1", is_final=False) == (
        DIVERGED,
        False,
    )


def test_divergence_report_names_all_nodes_and_remedy():
    difference = Divergence(
        "digest", 42, {"n1": "aa", "n2": "bb", "n4": "aa"}, THREE, "n1", is_by_majority=False
    )
    text = divergence_report("n2", "c1", difference)
    assert "node n2 of cluster c1" in text
    assert "entry    = 42" in text
    assert "n1  aa  voter\n" in text
    assert "n2  bb  voter   <- this node\n" in text
    assert "n3  did not respond" in text
    assert "n4  aa  learner" in text
    assert "No majority" in text
    assert "raftq cluster replace n2" in text
    assert "No majority" not in divergence_report(
        "n2", "c1", difference._replace(is_by_majority=True)
    )
    assert divergence_message("n2", difference, "/d/r").count("\n") == 0
    assert "/d/r" in divergence_message("n2", difference, "/d/r")
