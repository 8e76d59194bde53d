"""``raftq cluster wait``: when it ends, and what it says is missing."""

import msgspec
import pytest
from tests.support.client.raftq_command import cluster, invoke
from tests.support.client.recording_client import RecordingClient

from raftq.errors import ConnectionLost, Overloaded


def in_turn(*members_applied):
    """Answer for a cluster of two, whose second node has come so far at each look; -1: it is lost."""
    answers = []
    for applied in members_applied:
        told = cluster()
        role = "lost" if applied < 0 else "follower"
        second = msgspec.structs.replace(told.members[0], id="n2", role=role, applied=applied)
        answers.append(msgspec.structs.replace(told, members=[*told.members, second]))
    left = iter(answers)
    return lambda: next(left)


@pytest.mark.slow
def test_cluster_wait_ends_when_all_nodes_caught_up():
    ran = invoke(RecordingClient(cluster=in_turn(-1, 70, 77)), "cluster", "wait")
    assert (ran.code, ran.err) == (0, "all nodes have caught up\n")


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        (in_turn(70), "n2 is 7 log entries behind"),
        (in_turn(-1), "n2 is lost"),
        (cluster(leader=""), "there is no leader"),
        (ConnectionLost("refused"), "refused"),
    ],
)
def test_cluster_wait_timeout_says_what_is_missing(answer, words):
    ran = invoke(RecordingClient(cluster=answer), "cluster", "wait", "--for", "0s")
    assert ran.code == 5
    assert words in ran.err


@pytest.mark.parametrize(
    ("nodes", "lost", "code"), [(3, 0, 0), (3, 1, 5), (5, 1, 0), (5, 2, 5), (2, 1, 0), (1, 0, 0)]
)
def test_cluster_wait_without_ends_when_others_form_majority(nodes, lost, code):
    told = cluster()
    member = told.members[0]
    others = [msgspec.structs.replace(member, id=f"n{number + 2}") for number in range(nodes - 1)]
    for other in others[:lost]:
        other.role = "lost"
    told.members = [member, *others]
    waiting = ("cluster", "wait", "--for", "0s", "--without")
    assert invoke(RecordingClient(cluster=told), *waiting, member.id).code == code
    assert invoke(RecordingClient(cluster=told), *waiting, "removed").code == 0
    assert invoke(RecordingClient(cluster=ConnectionLost("refused")), *waiting, member.id).code == 0


def test_cluster_wait_waits_for_recently_silent_node():
    told = cluster()
    told.members[0].last_contact_ms = 900
    ran = invoke(RecordingClient(cluster=told), "cluster", "wait", "--for", "0s")
    assert (ran.code, ran.err) == (5, "n1 has not been heard from yet\n")


def test_cluster_wait_without_ignores_lagging_learner():
    told = cluster()
    first = told.members[0]
    told.members += [
        msgspec.structs.replace(first, id="n2", role="follower"),
        msgspec.structs.replace(first, id="n3", role="follower"),
        msgspec.structs.replace(first, id="n4", role="learner", applied=1),
    ]
    ran = invoke(RecordingClient(cluster=told), "cluster", "wait", "--for", "0s", "--without", "n1")
    assert (ran.code, ran.err) == (0, "the other nodes can continue without n1\n")


def test_cluster_wait_without_treats_erroring_node_as_running():
    client = RecordingClient(cluster=Overloaded("too many connections"))
    ran = invoke(client, "cluster", "wait", "--for", "0s", "--without", "n1")
    assert (ran.code, ran.err) == (5, "too many connections\n")
