"""Notifications to systemd."""

import asyncio
import socket

import pytest

from raftq_cluster.process.systemd import READY, ServiceManager


@pytest.fixture
def listening(tmp_path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        path = str(tmp_path / "notify")
        manager.bind(path)
        manager.settimeout(30)
        yield manager, path


def test_notify_sends_one_datagram(listening):
    manager, path = listening
    ServiceManager({"NOTIFY_SOCKET": path}).notify(READY)
    assert manager.recv(100) == b"READY=1"


def test_notify_supports_abstract_socket():
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("")  # Linux gives a free abstract name
        name = manager.getsockname()
        ServiceManager({"NOTIFY_SOCKET": "@" + name[1:].decode()}).notify(READY)
        manager.settimeout(30)
        assert manager.recv(100) == b"READY=1"


def test_notify_is_no_op_without_socket():
    ServiceManager({}).notify(READY)


def test_notify_tolerates_missing_manager(tmp_path):
    ServiceManager({"NOTIFY_SOCKET": str(tmp_path / "gone")}).notify(READY)


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_keep_alive_pings_watchdog_until_cancelled(listening):
    manager, path = listening
    service = ServiceManager({"NOTIFY_SOCKET": path, "WATCHDOG_USEC": "2000"})
    pings = asyncio.create_task(service.keep_alive())
    for _ in range(2):
        assert await asyncio.to_thread(manager.recv, 100) == b"WATCHDOG=1"
    pings.cancel()
    with pytest.raises(asyncio.CancelledError):
        await pings


@pytest.mark.asyncio
@pytest.mark.parametrize("period", ["", "0", "soon"])
async def test_keep_alive_returns_without_watchdog(listening, period):
    _, path = listening
    service = ServiceManager({"NOTIFY_SOCKET": path, "WATCHDOG_USEC": period})
    await asyncio.wait_for(service.keep_alive(), 30)


def test_notify_tolerates_descriptor_exhaustion(monkeypatch):
    def no_socket(*_arguments):
        raise OSError("Too many open files")

    monkeypatch.setattr(socket, "socket", no_socket)
    ServiceManager({"NOTIFY_SOCKET": "@manager"}).notify(READY)
