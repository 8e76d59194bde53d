"""A node that receives a large request over a slow network is not silent; one that refuses to read it says why."""

import socket
from contextlib import suppress
from itertools import count

import pytest
from tests.support.client.scripted_node import Call, reply_ok, scripted

import raftq
from raftq.transport.text import TextChannel
from raftq.transport.upload_progress import UploadProgress
from raftq.transport.urls import parse_urls

TIMEOUT_S = 20.0


class SlowTransport:
    """A transport that holds what is written until a test lets the other system receive it."""

    def __init__(self) -> None:
        self.unsent_bytes = 0

    def write(self, data: bytes) -> None:
        self.unsent_bytes += len(data)

    def get_write_buffer_size(self) -> int:
        return self.unsent_bytes

    def get_extra_info(self, name: str) -> object:
        raise OSError(name)


class SecretTransport:
    """A transport that, as those of TLS, does not tell how much the socket has not taken yet."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._unsent = bytearray()
        connection.setblocking(False)

    def write(self, data: bytes) -> None:
        self._unsent += data
        self.send_on()

    def send_on(self) -> None:
        with suppress(BlockingIOError):
            while self._unsent:
                del self._unsent[: self._socket.send(self._unsent)]

    def get_write_buffer_size(self) -> int:
        return 0

    def get_extra_info(self, _name: str) -> socket.socket:
        return self._socket


def test_has_moved_counts_only_bytes_before_ping():
    transport = SlowTransport()
    upload = UploadProgress(transport)
    upload.write(b"x" * 100)
    upload.ping(b"ping")
    assert not upload.has_moved()
    transport.unsent_bytes -= 60
    assert upload.has_moved()
    transport.unsent_bytes -= 40
    assert upload.has_moved()
    transport.unsent_bytes -= 4
    assert not upload.has_moved()  # a node that hangs can receive a ping, too


@pytest.mark.slow
def test_has_moved_detects_progress_under_tls():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
        server.accept()[0] as node,
    ):
        transport = SecretTransport(client)
        upload = UploadProgress(transport)
        upload.write(bytes(32 * 1024 * 1024))
        upload.ping(b"ping")
        for _ in range(2):
            while upload.has_moved():  # until the node's system takes no more
                transport.send_on()
            for _ in range(128):
                node.recv(65_536)
                transport.send_on()
            assert upload.has_moved()


def test_has_moved_is_false_after_disconnect():
    transport = SecretTransport(socket.socket())
    upload = UploadProgress(transport)
    transport.get_extra_info("socket").close()
    upload.ping(b"")
    assert not upload.has_moved()


@pytest.mark.asyncio
async def test_text_channel_waits_while_large_upload_progresses(monkeypatch):
    held: list[Call] = []
    async with scripted(held.append) as node:
        node.pongs, looks = False, count()

        def receive_more(_upload: UploadProgress) -> bool:
            if next(looks) >= 4 and held:
                node.say(reply_ok(held.pop(), {}))
            return True

        monkeypatch.setattr(UploadProgress, "has_moved", receive_more)
        channel = TextChannel(*parse_urls(node.url), quiet_s=0.001, pong_s=0.001)
        await channel.send("modify", b"{}", TIMEOUT_S)
        assert node.connections == 1
        await channel.close()


@pytest.mark.asyncio
async def test_text_channel_raises_too_large_when_node_rejects_length():
    async with scripted(lambda call: b"%d error too_large: LEN is too much\n" % call.rid) as node:
        channel = TextChannel(*parse_urls(node.url))
        with pytest.raises(raftq.TooLarge, match="LEN is too much"):
            await channel.send("modify", b"{}", TIMEOUT_S)
        await channel.close()
