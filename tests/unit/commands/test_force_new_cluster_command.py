"""``raftqd force-new-cluster``: its output, and when it refuses."""

import socket

import pytest
from click.testing import CliRunner

from free_ports import free_address
from raftq_cluster.backends.raft.log_entries import Member, encode_members
from raftq_cluster.backends.raft.storage.data_dir import DataDir, NodeIdentity
from raftq_cluster.backends.raft.storage.files import DiskFiles
from raftq_cluster.process.cli import raftqd


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda *arguments: CliRunner().invoke(
        raftqd, ("force-new-cluster", "new", "--data-dir", "old", *arguments)
    )


def make_old_directory(tmp_path, *addresses, first_index=0):
    """Make the directory of the last of these members, as it is before its first start."""
    ids = [f"n{number + 1}" for number in range(len(addresses))]
    members = [Member(*row, voter=True) for row in zip(ids, addresses, strict=True)]
    data_dir = DataDir.open(DiskFiles(), tmp_path / "old")
    data_dir.save_identity(
        NodeIdentity(
            cluster_id="lost",
            node_id=ids[-1],
            data_dir_id="0" * 16,
            first_members=encode_members(members),
            first_index=first_index,
        )
    )
    data_dir.close()


def test_force_new_cluster_warns_names_lost_nodes_and_next_step(run, tmp_path):
    lost = free_address()
    make_old_directory(tmp_path, lost, free_address())
    result = run("--yes")
    assert result.exit_code == 0
    assert f"addresses of the other members: n1 ({lost})." in result.stdout
    assert "Tasks that this node had not received yet are lost." in result.stdout
    assert "raftqd --data-dir new" in result.stdout
    assert (tmp_path / "new" / "node.toml").exists()


def test_force_new_cluster_refuses_while_other_member_listens(run, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as alive:
        address = f"127.0.0.1:{alive.getsockname()[1]}"
        make_old_directory(tmp_path, address, free_address())
        result = run("--yes")
    assert result.exit_code == 1
    assert f"n1 is not lost: something listens at {address}" in result.stderr
    assert not (tmp_path / "new").exists()


def test_force_new_cluster_requires_confirmation(run, tmp_path):
    make_old_directory(tmp_path, free_address(), free_address())
    result = run()
    assert result.exit_code == 2
    assert "stdin is not a terminal; pass --yes" in result.stderr
    assert not (tmp_path / "new").exists()


def test_force_new_cluster_refuses_single_member_cluster(run, tmp_path):
    make_old_directory(tmp_path, free_address())
    assert "n1 is the only member of its cluster already: start it" in run("--yes").stderr


def test_force_new_cluster_refuses_node_that_has_never_caught_up(run, tmp_path):
    make_old_directory(tmp_path, free_address(), free_address(), first_index=7)
    assert "n2 has never caught up with its cluster" in run("--yes").stderr


def test_force_new_cluster_refuses_while_node_runs(run, tmp_path):
    make_old_directory(tmp_path, free_address(), free_address())
    running = DataDir.open(DiskFiles(), tmp_path / "old")
    result = run("--yes")
    running.close()
    assert result.exit_code == 1
    assert "another" in result.stderr
