"""The commands of ``raftqd dev --faults``, on nodes and proxies that only record what happens to them."""

from collections.abc import AsyncIterator, Callable
from unittest.mock import create_autospec

import pytest
import pytest_asyncio

from raftq_cluster.commands.dev import faults as faults_module
from raftq_cluster.commands.dev.fault_commands import execute
from raftq_cluster.commands.dev.faults import FaultError, Faults
from raftq_cluster.commands.dev.proxies import Proxies, Route
from raftq_cluster.config import StartError
from raftq_cluster.config.settings import Address

pytestmark = pytest.mark.asyncio
NAMES = ("n1", "n2", "n3")


class Node:
    """A ``Child`` without a process. If it has a ``last_log_line``, it fails to start."""

    def __init__(self, name: str) -> None:
        self.name, self.is_alive, self.last_log_line = name, False, ""

    async def start(self, on_exit: Callable[["Node", int], None]) -> None:
        self.is_alive, self._on_exit = True, on_exit

    async def wait_until_ready(self) -> None:
        if self.last_log_line:
            raise StartError(f"{self.name} did not start")

    async def kill_and_wait(self) -> None:
        if self.is_alive:
            self.is_alive = False
            self._on_exit(self, -9)


class Cluster:
    """Three nodes. ``views`` has the leaders that each node names, one after another; the last one stays."""

    def __init__(self) -> None:
        self.nodes = {name: Node(name) for name in NAMES}
        self.views = {name: ["n1"] for name in NAMES}
        self.proxies = create_autospec(Proxies, instance=True)
        self.proxies.routes = {
            name: {"http": Route(Address("proxy", 1), Address(name, 1))} for name in NAMES
        }
        self.faults = Faults(list(self.nodes.values()), self.proxies)

    def leader_known_at(self, node: Address) -> str:
        view = self.views[node.host]
        return view.pop(0) if len(view) > 1 else view[0]

    async def run(self, *lines: str) -> list[str]:
        return [await execute(self.faults, line) for line in lines]

    @property
    def cuts(self) -> set[str]:
        return {">".join(link) for link in self.proxies.set_cuts.call_args.args[0]}


@pytest_asyncio.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    cluster = Cluster()
    monkeypatch.setattr(faults_module, "_leader_known_at", cluster.leader_known_at)
    monkeypatch.setattr(faults_module, "connections_that_fit", int)
    async with cluster.faults.running():
        yield cluster
    assert not any(node.is_alive for node in cluster.nodes.values())


@pytest.mark.parametrize(
    ("lines", "reply", "cuts"),
    [
        (["isolate n2"], "isolated n2", "n2>n1 n1>n2 n2>n3 n3>n2"),
        (
            ["isolate leader clients"],
            "isolated n1",
            "n1>n2 n2>n1 n1>n3 n3>n1 n1>clients clients>n1",
        ),
        (["cut leader clients"], "cut n1 clients", "n1>clients"),
        (["cut clients n3", " cut  n2 n3\r\n"], "cut n2 n3", "clients>n3 n2>n3"),
        (["isolate n1", "cut n2 n3", "heal"], "healed", ""),
    ],
)
async def test_execute_cuts_links(cluster, lines, reply, cuts):
    assert (await cluster.run(*lines))[-1] == reply
    assert cluster.cuts == set(cuts.split())


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("\n", "expected isolate NODE, "),
        ("isolate n1 n2", "expected isolate NODE, "),
        ("heal n1", "expected isolate NODE, "),
        ("isolate clients", "no node is named 'clients': use n1, n2, n3 or leader"),
        ("cut n1 n4", "no node is named 'n4'"),
        ("cut leader n1", "both ends of the cut are n1"),
        ("start n1", "n1 is already running"),
    ],
)
async def test_execute_refuses_wrong_command(cluster, line, reason):
    with pytest.raises(FaultError, match=reason):
        await cluster.run(line)
    cluster.proxies.set_cuts.assert_not_called()


async def test_isolate_leader_waits_for_successor_of_isolated_leader(cluster):
    await cluster.run("isolate leader")
    cluster.views |= {"n2": ["n1", "", "n3"], "n3": ["n1", "", "n3"]}
    assert await cluster.run("isolate leader") == ["isolated n3"]


async def test_kill_leader_ignores_deposed_leader(cluster):
    cluster.views |= {"n2": ["n2"], "n3": ["n2"]}
    assert await cluster.run("kill leader") == ["killed n2"]


@pytest.mark.parametrize(
    "lines", [("isolate n1", "kill n2"), ("kill n2", "kill n3"), ("kill n1", "cut n2 n3")]
)
async def test_isolate_leader_fails_without_majority(cluster, lines):
    with pytest.raises(FaultError, match="no running node reaches a majority"):
        await cluster.run(*lines, "isolate leader")


async def test_isolate_leader_times_out(cluster, monkeypatch):
    monkeypatch.setattr(faults_module, "ELECTION_TIMEOUT_S", 1)
    cluster.views = {name: [""] for name in NAMES}
    with pytest.raises(FaultError, match="no leader was elected within 1 s"):
        await cluster.run("isolate leader")


async def test_kill_refuses_dead_node(cluster):
    with pytest.raises(FaultError, match="n2 is not running"):
        await cluster.run("kill n2", "kill n2")


async def test_start_says_why_it_failed_and_can_be_repeated(cluster):
    await cluster.run("kill n2")
    cluster.nodes["n2"].last_log_line = "the disk is full"
    with pytest.raises(FaultError, match="n2 did not start: the disk is full"):
        await cluster.run("start n2")
    cluster.nodes["n2"].last_log_line = ""
    assert await cluster.run("start n2") == ["started n2"]


async def test_faults_reports_only_unexpected_exits_and_on_stderr(cluster, capsys):
    await cluster.run("kill n1")
    await cluster.nodes["n2"].kill_and_wait()
    assert capsys.readouterr() == ("", "raftqd: n2 was killed by SIGKILL\n")
