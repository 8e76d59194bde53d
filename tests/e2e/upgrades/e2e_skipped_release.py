"""This checkout, the latest release and the release before it, as real nodes and clients."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import raftq
from free_ports import free_ports
from raftq_cluster.core.rules import NEWEST
from tests.e2e.upgrades.every_call import use_all
from tests.e2e.upgrades.rounds import finalize
from tests.e2e.upgrades.versions import (
    RELEASE_BEFORE_LATEST,
    Version,
    environment_of,
    latest_release,
    version_in,
)
from tests.support.in_process.shard_pair import SECRET
from tests.support.postgres.server import shared_server
from tests.support.processes.cluster import ClusterProcess, until
from tests.support.processes.node import (
    COMMAND_S,
    REPOSITORY,
    NodeFailedError,
    NodeProcess,
    child_environment,
    run_module,
    run_raftq,
    run_raftqd,
)
from tests.support.stored_data.contents import read_contents

REFUSAL = "runs a version of raftq that is more than one release older"
FILL = """
import os, sys, raftq
from tests.support.stored_data import fill, shop

shop.OUTAGE.set()
shop.app.client = client = raftq.Client(sys.argv[1], timeout=60)
fill.run_application()
for store in (fill.leave_waiting, fill.store_tasks, fill.store_limits, fill.store_docs):
    store(client)
fill.store_sqs_queues(sys.argv[1])
os._exit(0)  # as a crashed worker does
"""


def _unpacked(commit: str, folder: Path) -> Version:
    environment_of(commit, folder / "sources")
    return version_in(folder / "sources", "release", folder)


@pytest.fixture(scope="module")
def oldest(tmp_path_factory: pytest.TempPathFactory) -> Version:
    return _unpacked(RELEASE_BEFORE_LATEST, tmp_path_factory.mktemp("oldest"))


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Version:
    return _unpacked(latest_release(), tmp_path_factory.mktemp("previous"))


def _client(node: NodeProcess) -> raftq.Client:
    return raftq.Client(node.text_url, timeout=COMMAND_S)


def _restart(node: NodeProcess, version: Version | None) -> None:
    """Restart a node with a release, or with this checkout."""
    assert node.stop() == 0
    node.run_with(version.env if version else None)
    node.start()


def _use_client_of(version: Version, node: NodeProcess, name: str) -> None:
    program, folder = "tests.e2e.upgrades.every_call", node.data_dir.parent
    ran = run_module(program, node.text_url, name, cwd=folder, env=version.env)
    assert ran.returncode == 0, ran.stderr


def _command(node: NodeProcess, *words: str) -> None:
    ran = run_raftq(*words, "--url", node.http_url, cwd=node.data_dir.parent)
    assert ran.returncode == 0, ran.stdout + ran.stderr


def _check_worker_is_listed(at: NodeProcess, elsewhere: NodeProcess, name: str) -> None:
    """Check that one node lists a worker that waits at another."""
    with _client(at) as worker, _client(elsewhere) as operator, ThreadPoolExecutor(1) as pool:
        claim = pool.submit(worker.claim, f"/{name}", wait=60)

        def is_listed() -> bool:
            rows = operator.diagnostics.workers()
            return any(f"/{name}" in row.queues for row in rows)

        until(is_listed, "the worker is listed")
        operator.put(f"/{name}", 1)
        assert claim.result()


def test_stopped_cluster_keeps_everything(tmp_path: Path, oldest: Version) -> None:
    with ClusterProcess(tmp_path, 3, env=oldest.env) as cluster:
        command = [sys.executable, "-c", FILL, cluster["n1"].http_url]
        env = child_environment(oldest.env)
        env["PYTHONPATH"] += os.pathsep + str(REPOSITORY / "scripts/lib")
        subprocess.run(command, cwd=tmp_path, env=env, timeout=COMMAND_S, check=True)
        before = read_contents(cluster["n1"].http_url)
        kinds = {name.split()[0] for name in before}
        assert kinds >= {"task", "group", "doc", "setting", "history", "logs", "schedule"}
        for node in cluster.nodes.values():
            assert node.stop() == 0
            node.run_with(None)
        cluster.start()
        for node in cluster.nodes.values():
            assert read_contents(node.http_url) == before
        _command(cluster["n1"], "cluster", "verify")


def test_stopped_cluster_opens_and_works_in_its_old_format(
    tmp_path: Path, oldest: Version, previous: Version
) -> None:
    with ClusterProcess(tmp_path, 3, env=oldest.env) as cluster:
        _use_client_of(oldest, cluster["n1"], "before")
        for node in cluster.nodes.values():
            assert node.stop() == 0
            node.run_with(None)
        cluster.start()
        for id_, node in cluster.nodes.items():
            _use_client_of(oldest, node, f"all-new-{id_}")

        _restart(cluster["n1"], previous)
        for leader in ("n1", "n2"):
            _command(cluster["n3"], "cluster", "transfer", leader)
            for id_, node in cluster.nodes.items():
                use_all(node.text_url, f"led-by-{leader}-{id_}")
        _check_worker_is_listed(cluster["n1"], cluster["n2"], "at-previous")
        _check_worker_is_listed(cluster["n2"], cluster["n1"], "at-new")
        _command(cluster["n2"], "cluster", "verify")

        _restart(cluster["n1"], None)
        with _client(cluster["n1"]) as client:
            assert client.cluster.status().log_format == oldest.log_format
            until(lambda: not finalize(client), "the upgrade is finalized")
            assert client.cluster.status().log_format == NEWEST
            assert [task.value for task in client.tasks("/before/kept")] == [1]
        _check_worker_is_listed(cluster["n1"], cluster["n2"], "finalized")
        _use_client_of(oldest, cluster["n3"], "after")
        _command(cluster["n2"], "cluster", "verify")


def test_member_that_skips_a_release_is_cut_off_and_can_roll_back(
    tmp_path: Path, oldest: Version
) -> None:
    with ClusterProcess(tmp_path, 3, env=oldest.env) as cluster:
        new, old = cluster["n1"], cluster["n2"]
        _restart(new, None)
        until(lambda: REFUSAL in new.logs() and REFUSAL in old.logs(), "both nodes log the reason")
        _use_client_of(oldest, old, "majority")
        checked = run_raftq("check", "--url", new.http_url, cwd=tmp_path)
        assert REFUSAL in " ".join(checked.stdout.split())
        _restart(new, oldest)
        _use_client_of(oldest, new, "rolled-back")


def test_shard_that_skips_a_release_is_refused(
    tmp_path: Path, oldest: Version, previous: Version
) -> None:
    ports = free_ports(2)
    peers = {"main": f"127.0.0.1:{ports[0]}", "other": f"127.0.0.1:{ports[1]}"}
    file = tmp_path / "shards.toml"
    file.touch(0o600)
    sections = "".join(f'[{name}]\nnodes = ["{peer}"]\n' for name, peer in peers.items())
    file.write_text(f'secret = "{SECRET}"\n{sections}prefixes = ["far"]\n')
    main, other = (
        NodeProcess(
            tmp_path / name, "--shards", str(file), "--shard", name, "--peer", peer, env=oldest.env
        )
        for name, peer in peers.items()
    )
    with main, other:
        _restart(main, None)
        until(lambda: REFUSAL in main.logs() and REFUSAL in other.logs(), "both log the reason")
        _restart(other, previous)
        with _client(main) as client:
            client.put_many(raftq.Insert(f"/far/{number}", number) for number in range(3))
            assert len(client.jobs.list("/far").tasks) == 3
        _command(main, "top", "--count", "1")


def test_node_on_postgres_starts_only_after_the_old_ones_have_stopped(
    tmp_path: Path, oldest: Version, previous: Version
) -> None:
    schema = f"raftq_skipped_{os.getpid()}"
    database = ("--postgres-dsn", shared_server().dsn, "--postgres-schema", schema)
    assert run_raftqd("pg", "init", *database, cwd=tmp_path, env=oldest.env).returncode == 0
    flags = ("--backend", "postgres", *database)
    new = NodeProcess(tmp_path / "new", "--node-id", "new", *flags)
    with NodeProcess(tmp_path / "old", "--node-id", "old", *flags, env=oldest.env) as old:
        _use_client_of(oldest, old, "before")
        assert run_raftqd("pg", "upgrade", *database, cwd=tmp_path).returncode == 0
        with pytest.raises(NodeFailedError, match=f"node old {REFUSAL}"):
            new.start()
        assert old.stop() == 0
        with new, _client(new) as client:
            assert [task.value for task in client.tasks("/before/kept")] == [1]
            _use_client_of(oldest, new, "after")
            old.start()
            until(lambda: REFUSAL in " ".join(client.cluster.status().warnings), "the node warns")
            _restart(old, previous)
            _check_worker_is_listed(old, new, "at-previous")
            _check_worker_is_listed(new, old, "at-new")
