"""Through a tunnel, the HTTP address that a node reports can belong to another cluster, or to another program."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest
from tests.support.client.raftq_command import cluster, invoke
from tests.support.client.recording_client import RecordingClient
from tests.support.in_process.node import ManualClock, http_server, listening, running, text_server
from tests.support.state_machine.task_table import modify

from raftq.cli import invocation
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.core.operations import Insert

REAL = SimpleNamespace(connect=invocation.open_client)


@asynccontextmanager
async def node(cluster_id: str) -> AsyncIterator[SimpleNamespace]:
    class Backend(MemoryBackend):
        def status(self):
            return replace(super().status(), cluster_id=cluster_id)

    async with (
        running(clock := ManualClock(), memory=lambda: Backend(clock=clock)) as it,
        listening(http_server(it.authenticator)) as http,
        listening(text_server(it.authenticator)) as text,
    ):
        http_address, text_address = ("{}:{}".format(*one.address) for one in (http, text))
        it.service.advertise(http_address, text_address)
        await it.service.run([modify(inserts=[Insert("/q", cluster_id)])])
        yield SimpleNamespace(service=it.service, http=http_address, url=f"raftq://{text_address}")


async def run(*words: str):
    return await asyncio.to_thread(invoke, REAL, *words)


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_export_and_import_refuse_a_reported_address_of_another_cluster(tmp_path) -> None:
    file = str(tmp_path / "file")
    async with node("remote") as remote, node("local") as local:
        assert (await run("export", file, "--url", remote.url)).code == 0
        replaced = await run("import", file, "--replace", "--yes", "--url", remote.url)
        assert (replaced.code, f"cluster remote at {remote.url}" in replaced.err) == (0, True)
        remote.service.advertise(local.http, "")
        for words in (("export", f"{file}2"), ("import", file, "--replace", "--yes")):
            ran = await run(*words, "--url", remote.url)
            assert (ran.code, "RAFTQ_URL" in ran.err or "--url" in ran.err) == (5, True), ran
        assert local.service.find_task("local")


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_export_sends_no_token_to_a_reported_address_of_another_program(tmp_path) -> None:
    requests = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        writer.close()

    async with node("remote") as remote, await asyncio.start_server(serve, "127.0.0.1", 0) as other:
        remote.service.advertise("{}:{}".format(*other.sockets[0].getsockname()), "")
        url = remote.url.replace("//", "//secret@")
        assert (await run("export", str(tmp_path / "file"), "--url", url)).code
    assert requests
    assert b"secret" not in b"".join(requests)


def test_confirm_names_the_cluster_without_its_token(monkeypatch) -> None:
    asked = []
    monkeypatch.setattr(invocation.sys, "stdin", SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr(invocation.click, "confirm", lambda text, **_: asked.append(text) or True)
    command = invocation.Invocation(connect=RecordingClient(cluster=cluster()).connect)
    command.url = "raftq://secret@queue:7979"
    command.confirm("Delete it?")
    assert asked == ["In cluster c1 at raftq://queue:7979: Delete it?"]
