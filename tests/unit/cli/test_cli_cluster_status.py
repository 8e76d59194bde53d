"""``raftq cluster``: whose view it shows, and how."""

import json
from threading import Event
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.client.raftq_command import Ran, cluster, invoke
from tests.support.client.recording_client import RecordingClient

from raftq.errors import ConnectionLost, UntrustedCertificate
from raftq.wire.membership import ClusterReply, Member

URL = "raftq://n1:71,n2:72,n3:73"


class Nodes:
    """Each address has its own answer. A client with several addresses gets that of the first."""

    def __init__(self, **answers: Any) -> None:
        self._answers = answers
        self.timeouts: list[float] = []

    def connect(self, url: str, **options: Any) -> RecordingClient:
        self.timeouts.append(options["timeout"])
        return RecordingClient(cluster=self._answers[url[8:10]])


def member(id_: str, role: str, **fields: Any) -> Member:
    return replace(cluster().members[0], id=id_, role=role, **fields)


def view(node: str, leader: str) -> ClusterReply:
    members = [member(id_, "leader" if id_ == leader else "follower") for id_ in ("n1", "n2", "n3")]
    return cluster(node=node, leader=leader, members=members)


def show(**answers: Any) -> Ran:
    return invoke(Nodes(**answers), "cluster", "--url", URL, "-o", "table")


def test_cluster_shows_the_view_of_the_leader_if_the_first_node_is_isolated() -> None:
    ran = show(n1=view("n1", ""), n2=view("n2", "n3"), n3=view("n3", "n3"))
    assert ran.code == 0
    assert "as seen by n3: cluster c1, leader n3, term 3" in ran.err


def test_cluster_shows_the_view_of_a_follower_if_the_leader_does_not_respond() -> None:
    ran = show(n1=view("n1", ""), n2=view("n2", "n3"), n3=ConnectionLost("refused"))
    assert ran.code == 0
    assert "as seen by n2: cluster c1, leader n3" in ran.err


def test_cluster_names_a_node_that_is_heard_but_hears_nothing() -> None:
    members = [
        member("n1", "follower", unreachable=["n2", "n3", "n4"]),
        member("n2", "follower", unreachable=["n4"]),
        member("n3", "leader", unreachable=["n4"]),
        member("n4", "lost", unreachable=["n1"]),
    ]
    ran = show(
        n1=view("n1", ""), n2=view("n2", "n3"), n3=replace(view("n3", "n3"), members=members)
    )
    warnings = [line for line in ran.err.splitlines() if "cannot reach" in line]
    assert warnings == ["warning: n1 is running, but cannot reach n2, n3"]


def test_cluster_does_not_wait_for_a_silent_node_once_the_leader_has_responded() -> None:
    has_ended = Event()
    try:
        ran = show(n1=has_ended.wait, n2=view("n2", "n2"), n3=view("n3", "n2"))
    finally:
        has_ended.set()
    assert "as seen by n2" in ran.err


@pytest.mark.parametrize(("leader", "code"), [("n3", 0), ("", 5)])
def test_cluster_shows_the_shard_of_the_first_node(leader: str, code: int) -> None:
    def in_shard(shard: str, reply: ClusterReply) -> ClusterReply:
        return replace(reply, shard=shard, shards={"main": "*", "mail": "mail"})

    n1, n3 = in_shard("main", view("n1", leader)), in_shard("main", view("n3", leader))
    ran = show(n1=n1, n2=in_shard("mail", view("n2", "n2")), n3=n3)
    assert ran.code == code
    assert "shard main of" in ran.err
    assert f"as seen by {leader or 'n1'}" in ran.err


def test_cluster_without_leader_names_the_nodes_that_may_have_one() -> None:
    nodes = Nodes(n1=ConnectionLost("timed out"), n2=view("n2", ""), n3=view("n3", ""))
    ran = invoke(nodes, "cluster", "--url", URL, "-o", "table")
    assert ran.code == 5
    assert "as seen by n2: cluster c1, leader none known" in ran.err
    assert "no view from n1, which may know a leader" in ran.err
    assert nodes.timeouts == [2, 2, 2]


def test_cluster_reports_every_address_and_that_a_new_cluster_may_be_forming() -> None:
    ran = show(**{id_: ConnectionLost(f"{id_} refused") for id_ in ("n1", "n2", "n3")})
    assert ran.code == 5
    assert "n1 refused; n2 refused; n3 refused" in ran.err
    assert "only when all its nodes are up" in ran.err


def test_cluster_prefers_the_error_of_a_node_that_it_has_reached() -> None:
    refused = ConnectionLost("refused")
    assert show(n1=refused, n2=UntrustedCertificate("expired"), n3=refused).code == 6


def test_cluster_prints_a_row_for_each_node_except_as_json() -> None:
    client = RecordingClient(cluster=view("n1", "n1"))
    lines = invoke(client, "cluster", "-o", "jsonl").out.splitlines()
    assert [json.loads(line)["id"] for line in lines] == ["n1", "n2", "n3"]
    assert invoke(client, "cluster", "-o", "id").out == "n1\nn2\nn3\n"
    assert json.loads(invoke(client, "cluster", "-o", "json").out)["leader"] == "n1"


def test_cluster_shows_the_verified_index_only_in_the_wide_table() -> None:
    client = RecordingClient(cluster=cluster(members=[member("n1", "leader", verified=70)]))
    assert "VERIFIED" not in invoke(client, "cluster", "-o", "table").out
    assert "VERIFIED" in invoke(client, "cluster", "-o", "wide").out


@pytest.mark.parametrize(
    ("leader", "code", "roles"),
    [
        ("n1", 0, [["n1", "running"], ["n2", "lost"], ["n3", "running"]]),
        ("", 5, [["n1", "unavailable"], ["n2", "unknown"], ["n3", "unknown"]]),
    ],
)
def test_cluster_on_postgres_shows_no_leader_and_no_term(
    leader: str, code: int, roles: list[list[str]]
) -> None:
    members = [
        member("n1", "leader"),
        member("n2", "leader", last_contact_ms=9_000),
        member("n3", "leader", last_contact_ms=9_000),  # its process before a restart
        member("n3", "leader", last_contact_ms=500),
    ]
    client = RecordingClient(cluster=cluster(backend="postgres", leader=leader, members=members))
    ran = invoke(client, "cluster", "-o", "table")
    assert (ran.code, [line.split()[:2] for line in ran.out.splitlines()[1:]]) == (code, roles)
    assert not any(word in ran.out + ran.err for word in ("leader", "term", "BEHIND"))


def test_check_on_postgres_names_no_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq.cli.subcommands.check.wall_clock_ms", lambda: 1_000_000)
    ran = invoke(RecordingClient(cluster=cluster(backend="postgres")), "check")
    assert ran.out.startswith("OK: n1 reaches PostgreSQL;")
