"""The text channel with a token file that is being replaced."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from tests.support.client.scripted_node import Call, scripted, well_behaved

import raftq
from raftq.transport.text import TextChannel
from raftq.transport.urls import parse_urls

TIMEOUT_S = 20.0


@pytest.mark.asyncio
async def test_text_channel_tolerates_token_file_emptied_after_auth(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("secret")

    def empty_the_file(call: Call) -> bytes | None:
        file.write_text("")
        return b"%d authed me\n" % call.rid if call.verb == "auth secret" else well_behaved(call)

    async with scripted(empty_the_file) as node:
        (address,) = parse_urls(node.url)
        channel = TextChannel(address, raftq.Credentials(token_file=str(file)))
        assert await channel.send("time", b"{}", TIMEOUT_S) == (0, b'{"now": 7}')
        await channel.close()


@pytest.mark.asyncio
async def test_text_channel_closes_connection_if_token_file_is_unreadable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    connect, transports = loop.create_connection, list[asyncio.Transport]()

    async def connect_and_note(*args: Any, **options: Any) -> object:
        transport, protocol = await connect(*args, **options)
        transports.append(transport)
        return transport, protocol

    monkeypatch.setattr(loop, "create_connection", connect_and_note)
    async with scripted() as node:
        (address,) = parse_urls(node.url)
        channel = TextChannel(address, raftq.Credentials(token_file=str(tmp_path / "missing")))
        with pytest.raises(raftq.InvalidRequest, match="token file"):
            await channel.send("time", b"{}", TIMEOUT_S)
        assert [transport.is_closing() for transport in transports] == [True]
