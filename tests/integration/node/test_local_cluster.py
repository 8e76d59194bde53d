"""``LocalCluster`` and ``raftqd dev --faults`` on real nodes, with the examples of the manual."""

import asyncio
import os
import re
import select
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from http.client import HTTPConnection
from pathlib import Path
from unittest.mock import Mock, patch

import psutil
import pytest
from tests.support.processes.node import ANY_PORTS, REPOSITORY, child_environment

import raftq
from raftq.testing import LocalCluster

MANUAL = (REPOSITORY / "docs/chaos.md").read_text("utf-8")
EXAMPLES = dict(re.findall(r"^```(\w+)\n(.*?)^```", MANUAL, re.MULTILINE | re.DOTALL))

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """One cluster for all tests. At its end, it must leave no process and no file behind."""
    folder = tmp_path_factory.mktemp("local-cluster")
    env = child_environment({"TMPDIR": str(folder), "XDG_CONFIG_HOME": os.devnull})
    cluster = LocalCluster()
    with patch.dict(os.environ, env):
        cluster.__enter__()
    try:
        yield cluster
        children = psutil.Process().children(recursive=True)
        nodes = [child for child in children if is_node_in(folder, child)]
    finally:
        cluster.__exit__()
    assert len(nodes) == 3
    assert not any(node.is_running() for node in nodes)
    assert list(folder.iterdir()) == []


def is_node_in(folder: Path, process: psutil.Process) -> bool:
    try:
        words = process.cmdline()
    except psutil.Error:
        return False
    return words[:1] == [sys.executable] and str(folder) in " ".join(words)


def addresses(cluster: LocalCluster) -> dict[str, str]:
    listed = cluster.url.removeprefix("http://").split(",")
    return dict(zip(("n1", "n2", "n3"), listed, strict=True))


def test_local_cluster_runs_example_of_manual(cluster, monkeypatch):
    monkeypatch.setattr("raftq.testing.LocalCluster", lambda nodes: nullcontext(cluster))
    names = {}
    exec(EXAMPLES["python"], names)
    names["test_order_survives_a_partition"]()


def test_local_cluster_lists_proxies_as_addresses_of_members(cluster):
    with raftq.Client(f"http://{addresses(cluster)['n1']}") as client:
        (member,) = [member for member in client.cluster.status().members if member.id == "n1"]
    assert member.http == addresses(cluster)["n1"]
    host, port = member.text.split(":")
    with cluster.cut("clients", "n1"), socket.create_connection((host, int(port)), 0.2) as text:
        text.sendall(b"nonsense\r\n")
        with pytest.raises(TimeoutError):
            text.recv(1)


def test_cut_holds_reply_back_until_heal(cluster):
    partition = cluster.cut("leader", "clients")  # in effect without a with statement
    connection = HTTPConnection(addresses(cluster)[partition.node], timeout=30)
    connection.request("GET", "/livez")
    assert select.select([connection.sock], [], [], 0.2)[0] == []
    cluster.heal()
    assert connection.getresponse().status == 200
    connection.close()


@pytest.mark.asyncio
async def test_start_brings_killed_leader_back_in_async_test(cluster):
    async with raftq.AsyncClient(cluster.url) as client:
        await client.put("kept", 1)
    name = await asyncio.to_thread(cluster.kill, "leader")
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection(*addresses(cluster)[name].split(":"))
    await asyncio.to_thread(cluster.start, name)
    async with raftq.AsyncClient(f"http://{addresses(cluster)[name]}") as client:
        assert [task.value for task in await client.claim("kept")] == [1]


@pytest.mark.parametrize("name", ["n4", "", "n1 clients", "n1\nkill n2", 1])
def test_isolate_refuses_wrong_name(cluster, name):
    with pytest.raises(RuntimeError, match="no node is named"):
        cluster.isolate(name)


def test_local_cluster_skips_reply_to_interrupted_call(cluster):
    interrupted = Mock(readline=Mock(side_effect=TimeoutError))
    with patch.object(cluster._dev._process, "stdout", interrupted), pytest.raises(TimeoutError):
        cluster.cut("n1", "n2")
    with cluster.cut("n3", "n1") as name:
        assert name == "n3"


def test_local_cluster_says_why_it_did_not_start():
    with socket.create_server(("127.0.0.1", 0)) as other:
        cluster = LocalCluster(port=other.getsockname()[1])
        with pytest.raises(RuntimeError, match=r"exit code 1\n.* is taken by another"), cluster:
            pass
    with pytest.raises(RuntimeError, match="use it in a with statement"):
        cluster.heal()


def test_dev_faults_runs_shell_example_of_manual(tmp_path):
    """The example ends only if the end of the input stops ``raftqd dev``."""
    script = EXAMPLES["sh"].replace("--faults", " ".join(("--faults", *ANY_PORTS)))
    path = os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"]))
    env = child_environment({"PATH": path, "TMPDIR": str(tmp_path), "XDG_CONFIG_HOME": os.devnull})
    shell = subprocess.run(
        ["/bin/sh", "-ec", script],
        cwd=tmp_path,
        env=env,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert shell.returncode == 0, shell.stderr
    assert re.match(r"killed n[123]\n", shell.stdout)
    assert list(tmp_path.iterdir()) == []
