"""What the client and the node do where Linux's calls are missing."""

import errno
import fcntl
import os
import socket
from unittest.mock import Mock, call

import pytest

from raftq.platforms import sync as sync_in_client
from raftq_cluster import platforms
from raftq_cluster.backends.raft.storage.files import DiskFiles


@pytest.fixture
def system(monkeypatch):
    system = Mock()
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", system.fcntl)
    monkeypatch.setattr(os, "fsync", system.fsync)
    return system


def test_disk_files_flush_the_drive_with_each_sync(system, tmp_path):
    files = DiskFiles()
    file = files.create(tmp_path / "log")
    file.sync_data()
    file.sync()
    file.close()
    files.sync_directory(tmp_path)
    assert [one.args[1] for one in system.fcntl.mock_calls] == [fcntl.F_FULLFSYNC] * 3


@pytest.mark.parametrize("sync", [platforms.sync, sync_in_client])
def test_sync_settles_for_fsync_only_if_full_fsync_is_unsupported(system, sync):
    system.fcntl.side_effect = [OSError(errno.ENOTSUP, "a share"), OSError(errno.EIO, "broken")]
    sync(7)
    system.fsync.assert_called_once_with(7)
    with pytest.raises(OSError, match="broken"):
        sync(7)


def test_allocate_without_fallocate_keeps_the_content(tmp_path, monkeypatch):
    monkeypatch.delattr(os, "posix_fallocate", raising=False)
    with (tmp_path / "log").open("wb", buffering=0) as file:
        file.write(b"head")
        for size in (1_500_004, 2):
            platforms.allocate(file.fileno(), size)
    assert (tmp_path / "log").read_bytes() == b"head" + bytes(1_500_000)


def test_set_tcp_options_uses_the_names_of_macos(monkeypatch):
    for name in ("TCP_KEEPIDLE", "TCP_USER_TIMEOUT"):
        monkeypatch.delattr(socket, name, raising=False)
    monkeypatch.setattr(socket, "TCP_KEEPALIVE", 16, raising=False)
    platforms.set_tcp_options(sock := Mock(), TCP_KEEPIDLE=60, TCP_USER_TIMEOUT=1)
    assert sock.setsockopt.mock_calls == [
        call(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
        call(socket.IPPROTO_TCP, 16, 60),
    ]
