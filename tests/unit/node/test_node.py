"""The composition root: start order, stop order, and what a failure on the way leaves behind."""

import asyncio
import errno
import json
import socket
import subprocess
import sys
import threading
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from tests.support.thread_shortage import no_new_threads

from free_ports import free_ports
from raftq.cli.certificates import CertificateAuthority
from raftq.wire.sizes import body_limit
from raftq.wire.tokens import digest_of, entry_text
from raftq_cluster import node as node_module
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.backends.raft.node import files as node_files
from raftq_cluster.backends.raft.storage.errors import LockedError
from raftq_cluster.backends.raft.storage.files import DiskFiles
from raftq_cluster.config import StartError
from raftq_cluster.config.settings import Address, Settings
from raftq_cluster.history.sqlite import SqliteDatabase
from raftq_cluster.node import Node, NodeFailedError, NodeInfo
from raftq_cluster.servers.text.server import TextServer
from raftq_cluster.service.freeze_guard import FreezeGuard
from raftq_cluster.service.queue_gc import Collector

pytestmark = pytest.mark.real_time

ANY = Address("127.0.0.1", 0)


class Running:
    """A memory node of this process."""

    def __init__(self, **settings):
        chosen = {"backend": "memory", "http": ANY, "text": ANY, "drain_ms": 5_000} | settings
        self.stopping = asyncio.Event()
        self.node = Node(Settings(**chosen), self.stopping)
        self._ready: asyncio.Future[NodeInfo] = asyncio.get_running_loop().create_future()
        self._task = asyncio.create_task(self.node.run(self._ready.set_result))

    async def facts(self) -> NodeInfo:
        return await asyncio.wait_for(self._ready, 30)

    async def end(self) -> None:
        await asyncio.wait_for(self._task, 30)


async def ask_text(address: Address, line: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(*address)
    writer.write(line)
    answer = await asyncio.wait_for(reader.readline(), 30)
    writer.close()
    await writer.wait_closed()
    return answer


async def ask_http(address: Address, path: str, header: str = "X: y") -> bytes:
    reader, writer = await asyncio.open_connection(*address)
    writer.write(
        f"GET {path} HTTP/1.1\r\nHost: localhost\r\n{header}\r\nConnection: close\r\n\r\n".encode()
    )
    answer = await asyncio.wait_for(reader.read(), 30)
    writer.close()
    await writer.wait_closed()
    return answer


@pytest.mark.asyncio
async def test_node_serves_at_announced_addresses():
    running = Running(node_id="n7")
    facts = await running.facts()
    assert (facts.node, facts.role, facts.data) == ("n7", "leader", "memory")
    assert await ask_text(facts.text, b"1 ping\n") == b"1 pong\n"
    assert b" 200 " in await ask_http(facts.http, "/readyz")
    running.stopping.set()
    await running.end()


@pytest.mark.asyncio
async def test_node_warns_about_tokens_file_that_would_fail_restart(tmp_path):
    tokens = tmp_path / "tokens.toml"
    good = entry_text("ada", digest_of("rq_secret"), ["all:*"])
    tokens.write_text(good)
    running = Running(node_id="n1", tokens=str(tokens))
    facts = await running.facts()
    said = []
    for text in ("[[token", good):
        tokens.write_text(text)
        running.node.reload()
        said.append(await ask_http(facts.http, "/v1/cluster", "Authorization: Bearer rq_secret"))
    assert b"node n1 would fail to restart: " in said[0]
    assert b'"warnings":[]' in said[1]
    running.stopping.set()
    await running.end()


@pytest.mark.asyncio
async def test_reload_continues_after_error_in_one_file(monkeypatch):
    running, read = Running(), []
    await running.facts()
    running.node._tokens = object()  # it cannot be refreshed
    monkeypatch.setattr(running.node._certificates, "refresh", lambda **_: read.append("it"))
    running.node.reload()
    assert read == ["it"]
    running.stopping.set()
    await running.end()


@pytest.mark.asyncio
async def test_node_stops_while_waiting_for_cluster(monkeypatch):
    waits = asyncio.Event()

    async def wait_for_a_cluster(_backend, *_arguments):
        waits.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(MemoryBackend, "start", wait_for_a_cluster)
    running = Running()
    await waits.wait()
    running.stopping.set()
    await running.end()


@pytest.mark.asyncio
async def test_node_stopped_during_load_keeps_data_dir_lock_until_thread_ends(
    monkeypatch, tmp_path
):
    loop, held = asyncio.get_running_loop(), []

    async def stop():
        running.stopping.set()
        for _ in range(50):  # turns of the loop, in which the node gives back what it can
            await asyncio.sleep(0)

    def load(*_arguments):
        asyncio.run_coroutine_threadsafe(stop(), loop).result(30)
        try:
            DiskFiles().lock(tmp_path / "lock").release()
        except LockedError:
            held.append(True)

    monkeypatch.setattr(node_files, "_load", load)
    running = Running(backend="raft", data_dir=str(tmp_path), peer=ANY)
    await running.end()
    assert held
    DiskFiles().lock(tmp_path / "lock").release()


@pytest.mark.asyncio
async def test_node_not_yet_in_membership_reports_joining(monkeypatch):
    status = MemoryBackend.status
    monkeypatch.setattr(MemoryBackend, "status", lambda self: replace(status(self), members=()))
    running = Running(node_id="n7")
    assert (await running.facts()).role == "joining"
    running.stopping.set()
    await running.end()


@pytest.mark.asyncio
async def test_node_serves_same_tasks_on_both_protocols():
    running = Running()
    facts = await running.facts()
    assert await ask_text(facts.text, b"1 enq jobs 2 hi\n") == b"1 enqed jobs 1\n"
    assert b'"jobs"' in await ask_http(facts.http, "/v1/queues")
    running.stopping.set()
    await running.end()


@pytest.mark.asyncio
async def test_node_stops_listening_after_stop():
    running = Running()
    facts = await running.facts()
    running.stopping.set()
    await running.end()
    for address in (facts.http, facts.text):
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(*address)


@pytest.mark.asyncio
async def test_node_applies_limits_from_settings():
    running = Running(max_value_bytes=1024, max_body_bytes=64 * 1024)
    facts = await running.facts()
    body = b'{"inserts":[{"queue":"q","value":"' + b"x" * 2000 + b'"}]}'
    line = b"1 call modify %d %s\n" % (len(body), body)
    assert (await ask_text(facts.text, line)).startswith(b"1 fail too_large ")
    running.stopping.set()
    await running.end()


def test_settings_and_service_limits_share_defaults():
    limits = node_module.Limits()
    settings = Settings(max_body_bytes=body_limit(Settings().max_value_bytes))  # what 0 stands for
    shared = set(Settings.__struct_fields__) & set(limits.__slots__)
    assert len(shared) >= 6
    assert {name: getattr(limits, name) for name in shared} == {
        name: getattr(settings, name) for name in shared
    }


@pytest.mark.asyncio
@pytest.mark.parametrize("flag", ["http", "text"])
async def test_start_names_taken_port_and_closes_listeners(flag):
    free = Address("127.0.0.1", free_ports(1)[0])
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        other = "text" if flag == "http" else "http"
        busy = Address(*taken.getsockname())
        running = Running(**{flag: busy, other: free})
        with pytest.raises(StartError) as caught:
            await running.end()
        assert caught.value.sentence == f"--{flag}: {busy} is taken by another process"
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(*free)


@pytest.mark.asyncio
@pytest.mark.parametrize("flag", ["peer", "http", "text"])
async def test_start_failure_on_taken_port_leaves_no_node_state(flag, tmp_path):
    settings = {"backend": "raft", "data_dir": str(tmp_path / "data"), "peer": ANY}
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        busy = Address(*taken.getsockname())
        with pytest.raises(StartError, match=f"--{flag}: {busy} is taken by another process"):
            await Running(**(settings | {flag: busy})).end()
    assert [path.name for path in (tmp_path / "data").iterdir()] == ["lock"]
    running = Running(**settings, node_id="n1")
    assert (await running.facts()).node == "n1"
    running.stopping.set()
    await running.end()


@pytest.mark.asyncio
@pytest.mark.parametrize("flag", ["peer", "http", "text"])
async def test_start_rejects_address_of_other_machine(flag, tmp_path):
    settings = {
        "backend": "raft",
        "data_dir": str(tmp_path / "data"),
        "peer": ANY,
        "insecure": True,
    }
    running = Running(**(settings | {flag: Address("192.0.2.1", 0)}))
    with pytest.raises(
        StartError, match=f"--{flag}: 192.0.2.1:0 is not an address of this machine"
    ):
        await running.end()


class BrokenServer(TextServer):
    """A server that cannot listen for a reason nobody foresaw."""

    async def start(self):
        raise OSError(errno.EMFILE, "too many open files")


@pytest.mark.asyncio
async def test_start_passes_through_other_listen_errors(monkeypatch):
    monkeypatch.setattr(node_module, "TextServer", BrokenServer)
    with pytest.raises(StartError, match=r"cannot be listened on: .*too many open files"):
        await Running().end()


@pytest.mark.asyncio
async def test_start_rejects_unresolvable_host(monkeypatch):
    class Unresolvable(BrokenServer):
        async def start(self):
            raise socket.gaierror(socket.EAI_NONAME, "unknown")

    monkeypatch.setattr(node_module, "TextServer", Unresolvable)
    with pytest.raises(StartError, match="cannot be resolved"):
        await Running().end()


@pytest.mark.asyncio
async def test_fail_stops_node_and_reports_first_reason():
    running = Running()
    facts = await running.facts()
    running.node.fail("the disk is gone")
    running.node.fail("and so is the rest")
    with pytest.raises(NodeFailedError, match=r"^the disk is gone$"):
        await running.end()
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection(*facts.text)


@pytest.mark.asyncio
async def test_stop_responds_to_waiting_claim():
    running = Running()
    facts = await running.facts()
    reader, writer = await asyncio.open_connection(*facts.text)
    body = b'{"queues":["q"],"wait_ms":60000}'
    writer.write(b"1 ping\n2 call claim %d %s\n" % (len(body), body))
    assert await reader.readline() == b"1 pong\n"
    running.stopping.set()
    answer = await asyncio.wait_for(reader.read(), 30)
    assert answer.startswith((b"2 ok ", b"2 fail unavailable "))
    writer.close()
    await writer.wait_closed()
    await running.end()


@pytest.mark.asyncio
@pytest.mark.slow
async def test_node_reports_an_expired_peer_certificate_as_critical(tmp_path):
    two_days_ago = datetime.now(UTC) - timedelta(days=2)
    authority = CertificateAuthority(tmp_path, two_days_ago)
    cert, key = authority.issue_node_cert("n1", ["127.0.0.1"], 1)
    files = {"peer_cert": str(cert), "peer_key": str(key), "peer_ca": str(authority.pair.cert)}
    running = Running(
        node_id="n1", backend="raft", data_dir=str(tmp_path / "data"), peer=ANY, **files
    )
    answer = await ask_http((await running.facts()).http, "/v1/problems")
    running.stopping.set()
    await running.end()
    problems = json.loads(answer.partition(b"\r\n\r\n")[2])["problems"]
    assert [(it["severity"], it["what"]) for it in problems if "n1.pem" in it["what"]] == [
        ("critical", "The certificate n1.pem has expired, so nodes refuse it when they reconnect"),
        ("warning", f"--peer-cert: peers refuse {cert}: certificate has expired"),
    ]


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("owner", "name"), [(FreezeGuard, "freeze guard"), (Collector, "queue collector")]
)
async def test_node_stops_if_a_background_task_fails(owner, name, monkeypatch, caplog):
    async def run(_self):
        raise KeyError("a client's data")

    monkeypatch.setattr(owner, "run", run)
    with pytest.raises(NodeFailedError, match=f"task '{name}' has an internal error") as raised:
        await Running().end()
    assert "a client's data" not in str(raised.value)
    assert "a client's data" in caplog.text


@pytest.mark.asyncio
async def test_node_needs_no_new_thread_for_blocking_calls():
    running = Running()
    await running.facts()
    together = threading.Barrier(4, timeout=30)
    with no_new_threads():
        await asyncio.gather(*(asyncio.to_thread(together.wait) for _ in range(together.parties)))
    running.stopping.set()
    await running.end()


@pytest.mark.skipif(sys.platform != "linux", reason="counts threads in /proc")
def test_prepare_loop_starts_the_lookup_threads_of_uvloop():
    """The pool of libuv starts once in each process, so this test needs a new one."""
    pytest.importorskip("uvloop")
    program = """
import asyncio, os, uvloop
from raftq_cluster.background import prepare_loop

async def main():
    await prepare_loop(print)
    threads = set(os.listdir("/proc/self/task"))
    await asyncio.get_running_loop().getaddrinfo("localhost", 80)
    assert set(os.listdir("/proc/self/task")) == threads

uvloop.run(main())
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.asyncio
async def test_node_that_cannot_start_its_threads_says_so():
    with no_new_threads(), pytest.raises(StartError, match="limit on processes"):
        await Running().end()


@pytest.mark.asyncio
async def test_sqlite_database_needs_no_new_thread(tmp_path):
    database = SqliteDatabase(tmp_path / "history")
    with no_new_threads():
        await database.compact()
        await database.close()
    assert (tmp_path / "history").exists()
