"""The data directory: ownership, format and locking."""

import errno
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tests.support.virtual.disk import Fault, Loss, PowerCut, VirtualDisk

from raftq_cluster.backends.raft.storage.data_dir import (
    DIVERGED_REPORT_NAME,
    IDENTITY_NAME,
    LOCK_NAME,
    DataDir,
    NodeIdentity,
)
from raftq_cluster.backends.raft.storage.errors import (
    CorruptError,
    DivergedError,
    LockedError,
    StorageError,
    StorageFailedError,
    StorageFullError,
    UnsupportedFormatError,
    WrongOwnerError,
)
from raftq_cluster.backends.raft.storage.files import DiskFiles

DATA = Path("/data")
N1 = NodeIdentity(cluster_id="c1", node_id="n1")
BIRTH = "00112233445566ff"
NEW = NodeIdentity(cluster_id="", node_id="n1", data_dir_id=BIRTH)
FORMED = replace(NEW, cluster_id="c1", first_members=b"\x00members\xff", first_index=7)


def established(identity: NodeIdentity = N1) -> VirtualDisk:
    disk = VirtualDisk()
    DataDir.open(disk, DATA).save_identity(identity)
    disk.kill()
    return disk


def test_data_dir_has_no_identity_until_saved() -> None:
    disk = VirtualDisk()
    directory = DataDir.open(disk, DATA)
    assert directory.identity is None
    directory.save_identity(N1)
    assert directory.identity == N1


@pytest.mark.parametrize("loss", list(Loss))
def test_save_identity_survives_power_cut(loss: Loss) -> None:
    disk = VirtualDisk()
    DataDir.open(disk, DATA).save_identity(N1)
    disk.cut_power(loss)
    assert DataDir.open(disk, DATA).identity == N1


@pytest.mark.parametrize("loss", list(Loss))
def test_first_open_survives_power_cut_at_any_call(loss: Loss) -> None:
    for cut_at in range(1, 8):
        disk = VirtualDisk(cut_at)
        disk.cut_at = cut_at
        with suppress(PowerCut):
            DataDir.open(disk, DATA).save_identity(N1)
        disk.cut_power(loss)
        directory = DataDir.open(disk, DATA)
        assert directory.identity in {None, N1}
        directory.save_identity(N1)


def test_save_identity_is_idempotent() -> None:
    DataDir.open(established(), DATA).save_identity(N1)


@pytest.mark.parametrize("other", [("c2", "n1"), ("c1", "n2")])
def test_save_identity_rejects_other_node(other: tuple[str, str]) -> None:
    directory = DataDir.open(established(), DATA)
    with pytest.raises(WrongOwnerError) as refused:
        directory.save_identity(NodeIdentity(cluster_id=other[0], node_id=other[1]))
    assert str(refused.value) == (
        f"/data: belongs to node n1 of cluster c1, not to node {other[1]} of cluster {other[0]}"
    )
    assert directory.identity == N1


@pytest.mark.parametrize("name", ["", "a b", "a/b", "ü", "x" * 65, 'a"', "a\n"])
def test_node_identity_validates_id_length_and_alphabet(name: str) -> None:
    with pytest.raises(ValueError, match="is not an id"):
        NodeIdentity(cluster_id="c1", node_id=name)
    if name:
        with pytest.raises(ValueError, match="is not an id"):
            NodeIdentity(cluster_id=name, node_id="n1")


@pytest.mark.parametrize(
    "data_dir_id", ["1", "0" * 15, "0" * 17, "000000000000000G", '000000000000000"']
)
def test_node_identity_requires_16_hex_digit_data_dir_id(data_dir_id: str) -> None:
    with pytest.raises(ValueError, match="is not the id of a data directory"):
        NodeIdentity(cluster_id="c1", node_id="n1", data_dir_id=data_dir_id)


def test_node_identity_seed_differs_between_nodes() -> None:
    assert N1.seed != NodeIdentity(cluster_id="c1", node_id="n2").seed


def test_open_rejects_locked_directory() -> None:
    disk = established()
    first = DataDir.open(disk, DATA)
    with pytest.raises(LockedError, match="in use by another node"):
        DataDir.open(disk, DATA)
    first.close()
    DataDir.open(disk, DATA).close()


def test_open_locks_real_directory_and_makes_it_private(tmp_path: Path) -> None:
    path = tmp_path / "node" / "data"
    first = DataDir.open(DiskFiles(), path)
    first.save_identity(N1)
    assert path.stat().st_mode & 0o777 == 0o700
    with pytest.raises(LockedError):
        DataDir.open(DiskFiles(), path)
    first.close()
    again = DataDir.open(DiskFiles(), path)
    assert again.identity == N1
    again.close()


def test_open_rejects_and_keeps_directory_with_foreign_files(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    (tmp_path / "letter.txt").touch()
    with pytest.raises(WrongOwnerError, match=r"holds 'letter.txt' but no node.toml"):
        DataDir.open(DiskFiles(), tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["letter.txt"]
    assert tmp_path.stat().st_mode & 0o777 == 0o755


@pytest.mark.parametrize("name", ["lost+found", ".snapshot"])
def test_open_accepts_root_of_new_volume(tmp_path: Path, name: str) -> None:
    (tmp_path / name).mkdir()
    directory = DataDir.open(DiskFiles(), tmp_path)
    assert directory.identity is None
    directory.close()


def test_open_rejects_directory_with_missing_identity() -> None:
    disk = established()
    disk.make_directory(DATA / "journal")
    disk.remove(DATA / IDENTITY_NAME)
    with pytest.raises(WrongOwnerError, match=r"holds 'journal' but no node\.toml"):
        DataDir.open(disk, DATA)


def test_open_rejects_regular_file(tmp_path: Path) -> None:
    (tmp_path / "data").touch()
    with pytest.raises(StorageError, match="data"):
        DataDir.open(DiskFiles(), tmp_path / "data")


def test_open_rejects_and_names_newer_format() -> None:
    disk = established()
    data = disk.content(DATA / IDENTITY_NAME)
    disk.replace(DATA / IDENTITY_NAME, data.replace(b"format = 3", b"format = 4"))
    with pytest.raises(UnsupportedFormatError, match="has format 4, this node uses format 3"):
        DataDir.open(disk, DATA)


def test_data_dir_open_refuses_an_older_format_and_changes_nothing() -> None:
    disk = established()
    old = disk.content(DATA / IDENTITY_NAME).replace(b"format = 3", b"format = 1")
    disk.replace(DATA / IDENTITY_NAME, old)
    with pytest.raises(UnsupportedFormatError, match="has format 1, this node uses format 3"):
        DataDir.open(disk, DATA)
    assert disk.content(DATA / IDENTITY_NAME) == old


@pytest.mark.parametrize("loss", list(Loss))
def test_data_dir_id_is_saved_before_cluster_id_and_kept(loss: Loss) -> None:
    disk = VirtualDisk()
    DataDir.open(disk, DATA).save_identity(NEW)
    disk.cut_power(loss)
    directory = DataDir.open(disk, DATA)
    assert directory.identity == NEW
    assert not NEW.is_formed
    with pytest.raises(WrongOwnerError, match="belongs to node n1, not to node n1 of cluster c1"):
        directory.save_identity(replace(FORMED, data_dir_id="f" * 16))
    directory.save_identity(FORMED)
    disk.cut_power(loss)
    assert DataDir.open(disk, DATA).identity == FORMED


@pytest.mark.parametrize(
    "change",
    [
        {"cluster_id": "c2"},
        {"cluster_id": ""},
        {"node_id": "n2"},
        {"data_dir_id": "f" * 16},
        {"data_dir_id": ""},
        {"first_members": b"others"},
        {"first_index": 8},
    ],
)
def test_save_identity_rejects_any_change_once_formed(change: dict[str, Any]) -> None:
    directory = DataDir.open(established(FORMED), DATA)
    with pytest.raises(WrongOwnerError):
        directory.save_identity(replace(FORMED, **change))
    assert directory.identity == FORMED


@pytest.mark.parametrize("loss", list(Loss))
def test_save_identity_on_join_survives_power_cut_at_any_call(loss: Loss) -> None:
    for cut_at in range(1, 8):
        disk = established(NEW)
        directory = DataDir.open(disk, DATA)
        disk.cut_at = disk.calls + cut_at
        with suppress(PowerCut):
            directory.save_identity(FORMED)
        disk.cut_power(loss)
        assert DataDir.open(disk, DATA).identity in {NEW, FORMED}


def test_open_detects_any_changed_byte_of_identity() -> None:
    disk = established()
    path = DATA / IDENTITY_NAME
    for offset in range(len(disk.content(path))):
        disk.flip(path, 8 * offset + offset % 7)
        with pytest.raises((CorruptError, UnsupportedFormatError)):
            DataDir.open(disk, DATA)
        disk.flip(path, 8 * offset + offset % 7)
    assert DataDir.open(disk, DATA).identity == N1


@pytest.mark.parametrize(
    "data",
    [b"", b"\xff", b"format = 3", b"format = 3\ncluster_id = 3\nnode_id = 'n1'", b"x" * 10_000,
     b"format = " + b"[" * 30_000, b"a." * 30_000 + b"b = 1", b"format = " + b"9" * 5_000],
)  # fmt: skip
def test_open_reports_invalid_identity_as_corruption(data: bytes) -> None:
    disk = established()
    disk.replace(DATA / IDENTITY_NAME, data)
    with pytest.raises(CorruptError, match=r"node\.toml"):
        DataDir.open(disk, DATA)


def test_open_releases_lock_after_rejection() -> None:
    disk = established()
    good = disk.content(DATA / IDENTITY_NAME)
    disk.replace(DATA / IDENTITY_NAME, b"")
    with pytest.raises(CorruptError):
        DataDir.open(disk, DATA)
    disk.replace(DATA / IDENTITY_NAME, good)
    DataDir.open(disk, DATA)


@pytest.mark.parametrize(
    ("call", "error", "refusal"),
    [
        ("write", errno.ENOSPC, StorageFullError),
        ("sync", errno.EIO, StorageFailedError),
        ("rename", errno.EIO, StorageFailedError),
    ],
)
def test_save_identity_failure_leaves_directory_new(
    call: str, error: int, refusal: type[StorageError]
) -> None:
    disk = VirtualDisk()
    directory = DataDir.open(disk, DATA)
    disk.faults.append(Fault(call, error))
    with pytest.raises(refusal):
        directory.save_identity(N1)
    assert directory.identity is None
    directory.save_identity(N1)
    assert disk.names(DATA) == [LOCK_NAME, IDENTITY_NAME]


# --- a node whose state was not that of the others ------------------------------------------------


@pytest.mark.parametrize("loss", list(Loss))
def test_mark_unusable_blocks_open_until_report_is_removed(loss: Loss) -> None:
    disk = established()
    assert DataDir.open(disk, DATA).mark_unusable("why") == DATA / DIVERGED_REPORT_NAME
    disk.cut_power(loss)
    for _ in range(2):  # and the refusal keeps no lock
        with pytest.raises(DivergedError, match=DIVERGED_REPORT_NAME):
            DataDir.open(disk, DATA)
    assert disk.content(DATA / DIVERGED_REPORT_NAME) == b"why"
    disk.unlink(DATA / DIVERGED_REPORT_NAME)
    assert DataDir.open(disk, DATA).identity == N1


@pytest.mark.parametrize("loss", list(Loss))
def test_mark_unusable_writes_report_atomically(loss: Loss) -> None:
    for cut_at in range(1, 8):
        disk = established()
        directory = DataDir.open(disk, DATA)
        disk.cut_at = disk.calls + cut_at
        with suppress(PowerCut):
            directory.mark_unusable("why")
        disk.cut_power(loss)
        try:
            DataDir.open(disk, DATA).mark_unusable("again")
        except DivergedError:
            assert disk.content(DATA / DIVERGED_REPORT_NAME) == b"why"
        else:
            assert disk.content(DATA / DIVERGED_REPORT_NAME) == b"again"
