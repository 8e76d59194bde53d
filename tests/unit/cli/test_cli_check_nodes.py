"""``raftq check`` asks every node that its URL names."""

from typing import Any

import pytest
from tests.support.client.raftq_command import NOW_MS, Ran, cluster, invoke
from tests.support.client.recording_client import RecordingClient

from raftq.cli.verbs import check as check_verb
from raftq.errors import ConnectionLost, UntrustedCertificate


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


def test_addresses_of_different_clusters_are_critical() -> None:
    ran = check(n1=cluster(cluster_id="a"), n2=cluster(cluster_id="b"))
    told = "raftq://n1:71 (a), raftq://n2:72 (b)"
    assert (ran.code, ran.out) == (
        2,
        f"CRITICAL: the URL names nodes of different clusters: {told}\n",
    )


def test_a_node_that_clients_do_not_trust_is_a_warning() -> None:
    ran = check(n1=cluster(), n2=UntrustedCertificate("n2: certificate has expired"))
    assert (ran.code, ran.out) == (1, "WARNING: n2: certificate has expired\n")


def test_an_upgrade_that_waits_for_its_operator_is_named_and_is_no_problem() -> None:
    ran = check(n1=cluster(notes=["off until …"]), n2=cluster())
    assert ran.code == 0
    assert ran.out.endswith("; off until …\n")


def test_the_warnings_of_all_nodes_are_told_once() -> None:
    ran = check(n1=cluster(warnings=["a"]), n2=cluster(warnings=["a", "n2.pem ends in 5 days"]))
    assert (ran.code, ran.out) == (1, "WARNING: a; n2.pem ends in 5 days\n")


def test_a_node_that_does_not_answer_is_left_to_the_others_to_report() -> None:
    assert check(n1=cluster(), n2=ConnectionLost("refused")).code == 0


@pytest.mark.parametrize("option", [("--queue", "emails"), ("--max-ready", "0")])
def test_a_check_of_code_refuses_the_options_for_queues(option: tuple[str, str]) -> None:
    ran = invoke(RecordingClient(), "check", "--against", "shop", *option)
    assert ran.code == 3
    assert "leave out --queue" in ran.out
