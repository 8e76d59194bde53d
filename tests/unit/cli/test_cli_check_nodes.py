"""``raftq check`` asks every node that its URL names."""

from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.client.raftq_command import NOW_MS, Opened, Ran, cluster, invoke
from tests.support.client.recording_client import RecordingClient

from raftq.cli.subcommands import check as check_verb
from raftq.errors import ConnectionLost, UntrustedCertificate
from raftq.testing import ManualClock, MemoryQueue
from raftq.wire.diagnosis import Problem


class Nodes(RecordingClient):
    """The first node answers all calls. Each address has its own answer to the question for the cluster."""

    def __init__(self, **answers: Any) -> None:
        super().__init__(queues=[], cluster=answers["n1"])
        self.nodes = answers

    def connect(self, url: str, **options: Any) -> RecordingClient:
        if "," in url:
            return super().connect(url, **options)
        return RecordingClient(cluster=self.nodes[url[8:10]])


def check(**answers: Any) -> Ran:
    return invoke(Nodes(**answers), "check", "--url", "raftq://n1:71,n2:72")


@pytest.fixture(autouse=True)
def right_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(check_verb, "wall_clock_ms", lambda: NOW_MS)


def test_check_is_critical_for_nodes_of_different_clusters() -> None:
    ran = check(n1=cluster(cluster_id="a"), n2=cluster(cluster_id="b"))
    told = "raftq://n1:71 (a), raftq://n2:72 (b)"
    assert (ran.code, ran.out) == (
        2,
        f"CRITICAL: the URL names nodes of different clusters: {told}\n",
    )


def test_check_warns_about_untrusted_node() -> None:
    ran = check(n1=cluster(), n2=UntrustedCertificate("n2: certificate has expired"))
    assert (ran.code, ran.out) == (1, "WARNING: n2: certificate has expired\n")


def test_check_deduplicates_warnings_of_all_nodes() -> None:
    ran = check(n1=cluster(warnings=["a"]), n2=cluster(warnings=["a", "n2.pem ends in 5 days"]))
    assert (ran.code, ran.out.split("\n\n")[1:]) == (
        1,
        ["WARNING: a", "WARNING: n2.pem ends in 5 days\n"],
    )


def test_check_leaves_unreachable_node_for_peers_to_report() -> None:
    assert check(n1=cluster(), n2=ConnectionLost("refused")).code == 0


@pytest.mark.parametrize("option", [("--queue", "emails"), ("--max-ready", "0")])
def test_check_against_rejects_queue_options(option: tuple[str, str]) -> None:
    ran = invoke(RecordingClient(), "check", "--against", "shop", *option)
    assert ran.code == 3
    assert "leave out --queue" in ran.out


def test_check_asks_a_node_with_a_leader_if_the_first_is_isolated() -> None:
    ran = check(n1=cluster(leader=""), n2=cluster(leader="n2"))
    assert ran.code == 1
    assert "n1 is running at raftq://n1:71, but has no leader and serves no client" in ran.out
    assert "check the network between n1 and the other nodes, before you restart" in ran.out
    assert check(n1=cluster(leader="n2"), n2=cluster(leader="")).code == 1
    assert check(n1=cluster(leader=""), n2=cluster(leader="")).code == 2


def test_check_advises_no_recovery_while_a_majority_responds() -> None:
    def view(node: str) -> Any:
        (me,) = cluster().members
        members = [
            replace(me, id=it, role="follower" if it == node else "lost")
            for it in ("n1", "n2", "n3")
        ]
        return cluster(node=node, leader="", members=members)

    problem = Problem(
        kind="no_leader", severity="critical", what="", why="", do="force-new-cluster"
    )
    for n2, is_lost in ((view("n2"), False), (ConnectionLost("refused"), True)):
        nodes = Nodes(n1=view("n1"), n2=n2)
        nodes.answers["problems"] = [problem]
        ran = invoke(nodes, "check", "--url", "raftq://n1:71,n2:72")
        assert (ran.code, "force-new-cluster" in ran.out) == (2, is_lost)
        assert ("n2 is running" in ran.out, "--join" in ran.out) == (not is_lost, not is_lost)


def test_check_says_that_a_cut_off_node_cannot_check_the_limits() -> None:
    cut_off = Problem(kind="node_lost", what="n3 is cut off from the leader n1", why="", do="")
    client = RecordingClient(cluster=cluster(leader=""), problems=[cut_off])
    assert invoke(client, "check")[:2] == (1, f"WARNING: {cut_off.what}\n")
    ran = invoke(client, "check", "--max-ready", "5")
    assert (ran.code, "the limits were not checked" in ran.out) == (3, True)


def test_check_does_not_repeat_a_warning_that_the_cluster_reports() -> None:
    expires = Problem(kind="node_warning", what="The CA expires", why="On n2.", do="")
    nodes = Nodes(n1=cluster(), n2=cluster(warnings=["the CA expires"]))
    nodes.answers["problems"] = [expires]
    ran = invoke(nodes, "check", "--url", "raftq://n1:71,n2:72")
    assert ran.out == "WARNING: The CA expires\n  On n2.\n"


def test_check_with_queue_ignores_the_problems_of_other_queues() -> None:
    clock = ManualClock()
    memory = MemoryQueue(clock=clock)
    opened = Opened(memory)
    with memory.client() as client:
        for name in ("mails", "reports"):
            client.put(name, 1)
    clock.jump(3_600_000)
    assert "The latency of reports is high" in invoke(opened, "check").out
    told = invoke(opened, "check", "--queue", "mails").out
    assert "The latency of mails is high" in told
    assert "reports" not in told


def test_check_counts_problems_that_differ_only_in_their_cause() -> None:
    problems = [Problem(kind="tasks_failed", what="Tasks failed", why=why, do="") for why in "ab"]
    ran = invoke(RecordingClient(cluster=cluster(leader=""), problems=problems), "check")
    assert ran.out.startswith("WARNING: 2 problems.")
