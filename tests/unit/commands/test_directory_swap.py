"""``raftqd force-new-cluster`` without NEW_DIR replaces the files in place, and survives any interruption."""

import errno
import os
import shutil
from functools import partial
from itertools import count
from pathlib import Path

import pytest
from click.testing import CliRunner
from tests.support.virtual.raft_operations import put
from tests.unit.commands.poison_log import write_log

from raftq_cluster.backends.raft.health.leftovers import Leftovers
from raftq_cluster.backends.raft.membership.forced_recovery import read_survivor
from raftq_cluster.backends.raft.storage.data_dir import DataDir
from raftq_cluster.backends.raft.storage.errors import LockedError
from raftq_cluster.backends.raft.storage.files import DiskFiles
from raftq_cluster.backends.raft.storage.store import Store
from raftq_cluster.commands import force_new_cluster
from raftq_cluster.config import StartError
from raftq_cluster.history.sqlite import FILE_NAME
from raftq_cluster.process.cli import raftqd

DIRECTORY = Path("old")


class Killed(BaseException):
    """The end of the process, after which it cleans nothing up."""


@pytest.fixture(autouse=True)
def _old_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    # Each copy and each recovery reads a whole segment.
    monkeypatch.setattr(Store, "open", partial(Store.open, segment_bytes=64 << 10))
    write_log(tmp_path, [put("a")], [put("b")])


def force(*arguments):
    return CliRunner().invoke(raftqd, ("force-new-cluster", "--data-dir", "old", "-y", *arguments))


def contents(directory):
    """Return the ids of the members and of the tasks that a node would start with."""
    survivor = read_survivor(DiskFiles(), directory)
    return [member.id for member in survivor.members], sorted(survivor.state.machine.tasks)


OLD, NEW = (["n1", "n2"], ["a", "b"]), (["n1"], ["a", "b"])


def assert_is_recovered():
    (old_files,) = DIRECTORY.glob("before-*")
    assert (contents(DIRECTORY), contents(old_files)) == (NEW, OLD)
    assert (DIRECTORY / FILE_NAME).exists()


def test_force_new_cluster_replaces_only_the_nodes_own_files():
    (DIRECTORY / "cluster-secret").write_text("secret")
    result = force()
    assert_is_recovered()
    assert f"The old files are in {next(DIRECTORY.glob('before-*'))}." in result.stdout
    assert (DIRECTORY / "cluster-secret").read_text() == "secret"
    assert list(DIRECTORY.glob("recovery-*")) == []


def is_killed_at_sync(number, monkeypatch):
    """Run the command, and end it at this sync of a directory, which follows each rename. False if it finishes."""
    sync_directory, numbers, is_dead = DiskFiles.sync_directory, count(), False
    rmtree = shutil.rmtree

    def sync_or_die(files, path):
        nonlocal is_dead
        is_dead = is_dead or next(numbers) == number
        if is_dead:
            raise Killed
        sync_directory(files, path)

    with monkeypatch.context() as patch:
        patch.setattr(DiskFiles, "sync_directory", sync_or_die)
        patch.setattr(shutil, "rmtree", lambda path, **options: is_dead or rmtree(path, **options))
        try:
            assert force().exit_code == 0
        except Killed:
            return True
    return False


@pytest.mark.slow
def test_force_new_cluster_resumes_or_leaves_old_directory_usable_if_killed(monkeypatch):
    shutil.copytree(DIRECTORY, "original")
    outcomes = set()
    for number in count():
        shutil.rmtree(DIRECTORY)
        shutil.copytree("original", DIRECTORY)
        if not is_killed_at_sync(number, monkeypatch):
            break
        try:
            outcome = "old" if contents(DIRECTORY) == OLD else "new"
        except StartError as error:
            outcome = error.sentence
        outcomes.add(outcome)
        assert (force().exit_code == 0) == (outcome != "new")
        assert_is_recovered()
    refusal = (
        "old: raftqd force-new-cluster was interrupted: run it again, without NEW_DIR, to finish"
    )
    assert outcomes == {"old", refusal, "new"}


def test_force_new_cluster_frees_its_space_if_disk_is_full(monkeypatch):
    def write_to_full_disk(*_arguments):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    write_new_cluster = force_new_cluster.write_new_cluster
    with monkeypatch.context() as patch:

        def write_with_full_disk(*arguments):
            patch.setattr(os, "pwrite", write_to_full_disk)
            return write_new_cluster(*arguments)

        patch.setattr(force_new_cluster, "write_new_cluster", write_with_full_disk)
        assert "No space left on device. The old files are intact" in force().stderr
    assert contents(DIRECTORY) == OLD
    assert list(DIRECTORY.glob("recovery-*")) == []


def test_force_new_cluster_keeps_node_from_starting_while_it_asks(monkeypatch):
    def start_node(*, assume_yes):
        with pytest.raises(LockedError):
            DataDir.open(DiskFiles(), DIRECTORY)

    monkeypatch.setattr(force_new_cluster, "_confirm", start_node)
    assert force().exit_code == 0


def test_force_new_cluster_refuses_directory_of_another_user(monkeypatch):
    owner = os.geteuid()
    monkeypatch.setattr(os, "geteuid", lambda: owner + 1)
    assert f"sudo -u '#{owner}'" in force().stderr
    assert contents(DIRECTORY) == OLD


def test_force_new_cluster_refuses_empty_new_dir():
    assert force("").exit_code == 2
    assert contents(DIRECTORY) == OLD


def test_leftovers_warn_of_old_files_until_they_are_deleted():
    force()
    (old_files,) = DIRECTORY.glob("before-*")
    (DIRECTORY / "before-upgrade.export").touch()
    data_dir = DataDir.open(DiskFiles(), DIRECTORY)
    leftovers = Leftovers(data_dir)
    leftovers.tick()
    (warning,) = leftovers.warnings()
    assert f"delete {old_files.name} " in warning
    shutil.rmtree(old_files)
    leftovers.tick()
    data_dir.close()
    assert leftovers.warnings() == ()
