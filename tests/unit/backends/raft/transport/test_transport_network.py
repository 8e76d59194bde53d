"""Networks on loopback: admission of peers, and limits on unauthenticated clients."""

import asyncio
import contextlib
import gc
import pickle
import random
import socket

import pytest
from tests.support.auth.peer_certificates import Authority
from tests.support.reference_cycles import no_cyclic_garbage
from tests.support.slow_resolver import slow_resolver
from tests.support.thread_shortage import no_new_threads
from tests.support.virtual.peer_nodes import SECRET, Node, Owner
from tests.support.waiting import until

from free_ports import free_ports
from raftq_cluster.backends.api import skipped_release
from raftq_cluster.backends.raft.transport import inbound, network, outbound
from raftq_cluster.backends.raft.transport.api import PeerRequestError
from raftq_cluster.backends.raft.transport.authentication import FrameSigner
from raftq_cluster.backends.raft.transport.framing import frame_header
from raftq_cluster.backends.raft.transport.handshake import PEER, Hello, pack
from raftq_cluster.backends.raft.transport.inbound import InboundConnection
from raftq_cluster.backends.raft.transport.network import MAX_PENDING_HANDSHAKES, PeerNetwork
from raftq_cluster.config import StartError

pytestmark = [pytest.mark.asyncio, pytest.mark.needs_tools]
WAIT_S = 30.0


async def pair(nodes, **options):
    one, other = await nodes("n1", **options), await nodes("n2", **options)
    one.know(other), other.know(one)
    await until(lambda: one.network.is_up("n2") and other.network.is_up("n1"))
    return one, other


@pytest.mark.slow
@pytest.mark.real_time
async def test_network_falls_back_to_other_address_of_name(nodes, monkeypatch):
    one, other = await nodes("n1"), await nodes("n2")
    loop = asyncio.get_running_loop()
    look_up, connect = socket.getaddrinfo, loop.sock_connect

    def both(_host, *args, **options):
        return [*look_up("127.0.0.77", *args, **options), *look_up("127.0.0.1", *args, **options)]

    async def silent_at_77(sock, address):
        if address[0] == "127.0.0.77":
            await asyncio.Event().wait()
        await connect(sock, address)

    monkeypatch.setattr(socket, "getaddrinfo", both)
    monkeypatch.setattr(loop, "sock_connect", silent_at_77)
    one.network.set_peers({"n2": other.network.address.replace("127.0.0.1", "localhost")})
    await until(lambda: one.network.is_up("n2"))


def name_of(node: Node) -> str:
    return node.network.address.replace("127.0.0.1", f"{node.id}.test")


@pytest.mark.real_time
async def test_network_connects_after_a_slow_lookup(nodes, caplog):
    one, other = await nodes("n1", insecure=True), await nodes("n2")
    with slow_resolver() as resolver:
        one.network.set_peers({"n2": name_of(other)})
        await until(lambda: "the DNS lookup of n2.test has not finished" in caplog.text)
        resolver.answer()
        await until(lambda: one.network.is_up("n2"))


@pytest.mark.real_time
async def test_network_connects_after_a_shortage_of_threads(nodes, caplog):
    one, other = await nodes("n1", insecure=True), await nodes("n2")
    with slow_resolver() as resolver:
        with no_new_threads():
            one.network.set_peers({"n2": name_of(other)})
            await until(lambda: "lookup of n2.test failed: can't start new thread" in caplog.text)
        resolver.answered.set()
        await until(lambda: one.network.is_up("n2"))


async def test_network_connects_after_an_unexpected_error_of_one_attempt(nodes, monkeypatch):
    one, other = await nodes("n1"), await nodes("n2")

    async def fail_once(*_):
        monkeypatch.undo()
        raise RuntimeError("the transport is closed")

    monkeypatch.setattr(outbound.Connector, "connect", fail_once)
    one.know(other)
    await until(lambda: one.network.is_up("n2"))


@pytest.mark.real_time
async def test_ask_uses_one_slow_lookup_for_consecutive_requests(nodes):
    one, other = await nodes("n1", insecure=True), await nodes("n2")
    with slow_resolver() as resolver:
        with pytest.raises(PeerRequestError, match=r"DNS lookup of n2\.test"):
            await one.network.ask(name_of(other), b"q", timeout_s=5.0)
        resolver.answer()
        for request in (b"who?", b"join"):  # as a new node sends them
            assert await one.network.ask(name_of(other), request, timeout_s=WAIT_S)


async def test_network_delivers_frames_in_order_and_batches_notifications(nodes):
    one, other = await pair(nodes)
    for number in range(100):
        assert one.network.send("n2", b"%d" % number)
    one.network.flush()
    await until(lambda: len(other.owner.frames) == 100)
    assert other.owner.frames == [("n1", b"%d" % number) for number in range(100)]
    assert other.owner.received < 10


async def test_network_delivers_large_frames(nodes):
    one, other = await pair(nodes)
    frame = random.Random(2).randbytes(5 << 20)
    one.network.send("n2", frame)
    one.network.flush()
    await until(lambda: other.owner.frames)
    assert other.owner.frames == [("n1", frame)]


async def test_network_refuses_a_skipped_release_without_stopping_either_node(nodes):
    old, new = await nodes("old"), await nodes("new")
    new.owner.me = new.owner.me._replace(max_log_format=old.owner.me.max_log_format + 2)
    old.know(new), new.know(old)
    await until(lambda: old.network.refusal_by("new") and new.network.refusal_by("old"))
    assert old.network.refusal_by("new") == new.network.refusal_by("old") == skipped_release("old")
    assert old.owner.up == new.owner.up == old.owner.rejections == new.owner.rejections == []
    with pytest.raises(PeerRequestError, match="more than one release older"):
        await new.network.ask(old.network.address, b"join", timeout_s=WAIT_S)


async def test_send_returns_false_for_unknown_peer(nodes):
    one = await nodes("n1")
    assert not one.network.send("n2", b"x")
    one.network.flush()


async def test_network_reports_lost_peer_and_reconnects(nodes):
    (port,) = free_ports(1)  # no other connection is given it meanwhile
    one, other = await nodes("n1"), await nodes("n2", port=port)
    one.know(other), other.know(one)
    await until(lambda: one.network.is_up("n2") and other.network.is_up("n1"))
    await other.network.stop()
    await until(lambda: "n2" in one.owner.down and not one.network.is_up("n2"))
    again = await Node("n2", port=port).start()
    await until(lambda: one.network.is_up("n2"))
    assert one.owner.up == ["n2", "n2"]
    await again.network.stop()


async def test_network_rejects_node_of_other_cluster(nodes):
    one, outsider = await nodes("n1"), await nodes("n2", cluster_id="c2")
    one.know(outsider), outsider.know(one)
    await until(lambda: one.network.refused and outsider.network.refused)
    assert not one.network.is_up("n2")
    assert one.owner.frames == outsider.owner.frames == []


async def test_network_rejects_unexpected_node_at_address(nodes):
    one, other = await nodes("n1"), await nodes("n2")
    one.network.set_peers({"n3": other.network.address})
    await until(lambda: other.network.refused)
    assert not one.network.is_up("n3")


async def test_network_reports_peer_still_starting(nodes, caplog):
    one, starting = await nodes("n1"), await nodes("")
    one.network.set_peers({"n2": starting.network.address})
    await until(lambda: "n2" in caplog.text)
    assert "this node is still starting" in caplog.text
    assert not one.network.is_up("n2")


async def test_rejected_frame_closes_only_its_connection(nodes):
    one, other = await pair(nodes)
    third = await nodes("n3")
    third.know(other)
    await until(lambda: third.network.is_up("n2"))
    third.network.send("n2", b"poison")
    third.network.flush()
    await until(lambda: "n3" in other.owner.down)
    one.network.send("n2", b"good")
    one.network.flush()
    await until(lambda: ("n1", b"good") in other.owner.frames)


@pytest.mark.slow
async def test_inbound_connection_is_freed_without_gc(
    nodes,
):
    def links():
        return sum(type(item) is InboundConnection for item in gc.get_objects())

    gc.collect()
    gc.disable()
    try:
        before = links()
        one, other = await pair(nodes)
        assert await other.network.ask(one.network.address, b"q", timeout_s=WAIT_S)
        _, outsider = await one.connect()
        outsider.write(frame_header(b"x" * 100) + b"half")
        await until(lambda: links() == before + 3)
        outsider.close()
        one.network.set_peers({}), other.network.set_peers({})
        await until(lambda: links() == before)
    finally:
        gc.enable()


async def test_connection_to_removed_member_is_in_no_reference_cycle(nodes):
    with no_cyclic_garbage(outbound.__name__):
        one, other = await pair(nodes)
        one.network.set_peers({})
        await until(lambda: "n1" in other.owner.down)


async def test_newer_connection_of_member_replaces_older(nodes):
    one = await nodes("n1")
    hello = pack(Hello(min_protocol=2, max_protocol=2, purpose=PEER, cluster_id="c1", node_id="n2",
                       data_dir_id="b", to="n1", nonce=b"1"))  # fmt: skip

    async def connect():
        reader, writer = await one.connect()
        writer.write(frame_header(hello) + hello)
        challenge = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
        signed = FrameSigner(SECRET, hello, challenge, accepts=False).sign(b"")
        writer.write(frame_header(signed) + signed)
        await reader.readexactly(4)
        return writer

    first, second = await connect(), await connect()
    first.write(frame_header(b"late") + b"late")
    second.write(frame_header(b"new") + b"new")
    await until(lambda: one.owner.frames)
    assert one.owner.frames == [("n2", b"new")]
    first.close(), second.close()


@pytest.mark.parametrize(
    "garbage",
    [
        b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        (2**31).to_bytes(4, "big") + b"x" * 100,
        frame_header(b"x" * 100) + b"x" * 100,
        frame_header(pickle.dumps(print)) + pickle.dumps(print),
        frame_header(b"\x80") + b"\x80",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
    ],
    ids=["http", "two gigabytes", "text", "pickle", "cut", "tls"],
)
async def test_garbage_closes_only_its_connection(nodes, garbage):
    one, other = await pair(nodes)
    reader, writer = await one.connect()
    writer.write(garbage)
    async with asyncio.timeout(WAIT_S):
        while await reader.read(1000):
            pass
    writer.close()
    other.network.send("n1", b"good")
    other.network.flush()
    await until(lambda: one.owner.frames == [("n2", b"good")])


@pytest.mark.slow
async def test_idle_handshakes_time_out_and_block_no_peer(nodes, monkeypatch):
    monkeypatch.setattr(inbound, "HANDSHAKE_S", 0.2)
    one = await nodes("n1")
    idle = [await one.connect() for _ in range(500)]
    other = await nodes("n2")
    other.know(one), one.know(other)
    await until(lambda: other.network.is_up("n1"))
    await until(lambda: all(reader.at_eof() or reader.exception() for reader, _ in idle))
    assert len(one.network._pending_handshakes) <= MAX_PENDING_HANDSHAKES
    for _, writer in idle:
        writer.close()


async def test_ask_gets_response_for_non_member(nodes):
    one, other = await nodes("n1"), await nodes("n2", cluster_id="")
    answer = await other.network.ask(one.network.address, b"who?", timeout_s=WAIT_S)
    assert answer == b"n2 asked who?"


async def test_network_rejects_clone_of_running_member(nodes, monkeypatch, caplog):
    monkeypatch.setattr(network, "RUNNING_S", WAIT_S)
    one, other = await pair(nodes)
    copy = await nodes("n2")
    copy.know(one)
    await until(lambda: f"n2 is still connected from {other.network.address}" in caplog.text)
    assert other.network.is_up("n1")
    assert not copy.network.is_up("n1")
    await until(lambda: "n2 is still connected" in copy.network.refusal_by("n1"))
    await other.network.stop()
    await until(lambda: copy.network.is_up("n1"))
    assert copy.network.refusal_by("n1") == ""


async def test_relocated_member_does_not_wait_for_silent_connection(nodes, monkeypatch):
    monkeypatch.setattr(network, "RUNNING_S", 0.0)
    one, _ = await pair(nodes)
    moved = await nodes("n2")
    moved.know(one)
    await until(lambda: moved.network.is_up("n1"))


async def test_network_dials_member_back_at_configured_address(nodes):
    one, other = await pair(nodes)
    connection = one.network._accepted["n2"]
    for address in ("127.0.0.1:1", other.network.address):  # no connection closes in between
        hello = Hello(min_protocol=2, max_protocol=2, purpose=PEER, cluster_id="c1", node_id="n2",
                      data_dir_id="b", address=address)  # fmt: skip
        one.network.on_identified(connection, hello)
        assert one.network._routes["n2"].address == address


@pytest.mark.parametrize("address", ["127.0.0.1:1", "nowhere", "10.0.0.1:7678"])
async def test_ask_raises_for_unreachable_address(nodes, address):
    one = await nodes("n1")
    with pytest.raises(PeerRequestError, match=address):
        await one.network.ask(address, b"who?", timeout_s=0.5)


async def test_ask_with_invalid_request_gets_connection_closed(nodes):
    one, other = await nodes("n1"), await nodes("n2")
    with pytest.raises(PeerRequestError, match="closed"):
        await other.network.ask(one.network.address, b"bad", timeout_s=WAIT_S)


async def test_start_reports_port_in_use(nodes):
    one = await nodes("n1")
    taken = PeerNetwork(
        ("127.0.0.1", int(one.network.address.rpartition(":")[2])), random=random.random
    )
    with pytest.raises(StartError, match=r"--peer: .* is taken by another process"):
        await taken.start(Owner("n9"))


@pytest.mark.slow
@pytest.mark.parametrize("turns", range(4))  # of the event loop, between a peer's call and the end
async def test_stop_closes_connection_arriving_meanwhile(turns):
    network = PeerNetwork(("127.0.0.1", 0), random=random.random)
    await network.start(Owner("n1"))
    host, _, port = network.address.rpartition(":")
    with socket.create_connection((host, int(port))) as caller:
        for _ in range(turns):
            await asyncio.sleep(0)
        await network.stop()
        gc.collect()  # a socket that was left open is an error here
        caller.settimeout(30)
        with contextlib.suppress(ConnectionError):
            assert caller.recv(1) == b""


async def test_start_requires_certificates_beyond_loopback():
    with pytest.raises(StartError, match="--peer-cert"):
        await PeerNetwork(("0.0.0.0", 0), random=random.random).start(Owner("n1"))


# --- TLS ----------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def ca(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("ca"))


@pytest.mark.slow
async def test_network_uses_tls_with_certificates(nodes, ca):
    one = await nodes("n1", tls=ca.certify("n1"))
    other = await nodes("n2", tls=ca.certify("n2"))
    one.know(other), other.know(one)
    await until(lambda: one.network.is_up("n2") and other.network.is_up("n1"))
    one.network.send("n2", b"x" * 100_000)
    one.network.flush()
    await until(lambda: other.owner.frames)
    assert await one.network.ask(other.network.address, b"q", timeout_s=WAIT_S) == b"n1 asked q"


@pytest.mark.slow
async def test_network_rejects_certificate_of_other_node(nodes, ca):
    one = await nodes("n1", tls=ca.certify("n1"))
    forger = await nodes("n2", tls=ca.certify("n3"))
    forger.know(one), one.know(forger)
    await until(lambda: one.network.refused)
    assert not forger.network.is_up("n1")
    assert not one.network.is_up("n2")
    with pytest.raises(PeerRequestError, match="certificate is not that of node n2"):
        await forger.network.ask(one.network.address, b"q", timeout_s=WAIT_S)


@pytest.mark.slow
async def test_network_rejects_certificate_of_other_ca(nodes, ca, tmp_path):
    one = await nodes("n1", tls=ca.certify("n1"))
    forger = await nodes("n2", tls=Authority(tmp_path / "other").certify("n2"))
    with pytest.raises(PeerRequestError):
        await forger.network.ask(one.network.address, b"q", timeout_s=WAIT_S)
    assert one.owner.frames == []


# asyncio leaves the socket of a handshake that never ends to the garbage collector.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
async def test_network_rejects_plaintext_on_tls_port(nodes, ca):
    one = await nodes("n1", tls=ca.certify("n1"))
    plain = await nodes("n2")
    with pytest.raises(PeerRequestError):
        await plain.network.ask(one.network.address, b"q", timeout_s=WAIT_S)


async def test_ask_with_tls_names_the_flags_that_a_plaintext_node_lacks(nodes, ca):
    one = await nodes("n1", tls=ca.certify("n1"))
    plain = await nodes("n2")
    with pytest.raises(PeerRequestError, match="give --peer-cert, --peer-key and --peer-ca to all"):
        await one.network.ask(plain.network.address, b"q", timeout_s=WAIT_S)


async def test_start_reports_unusable_certificate(ca, tmp_path):
    good = ca.certify("n1")
    for flag, path in (("key", tmp_path / "no"), ("ca", good.key)):
        bad = good._replace(**{flag: path})
        network = PeerNetwork(("127.0.0.1", 0), tls=bad, random=random.random)
        with pytest.raises(StartError, match=f"--peer-{flag}"):
            await network.start(Owner("n1"))


async def test_network_reports_too_old_node_as_non_fatal(nodes):
    one, other = await nodes("n1"), await nodes("n2")
    other.owner.too_old = "too old"
    one.know(other)
    await until(lambda: one.owner.rejections)
    assert one.owner.rejections[0] == ("too old", False)


@pytest.mark.slow
async def test_forged_certificate_cannot_shut_down_node(nodes, ca):
    one = await nodes("n1", tls=ca.certify("n1"))
    forger = await nodes("n2", tls=ca.certify("n3"))
    forger.owner.lost = "lost"
    one.know(forger)
    await until(lambda: forger.network.refused)
    forger.owner.lost = ""
    refused = forger.network.refused
    await until(lambda: forger.owner.asked > refused + 1)
    assert one.owner.rejections == []


@pytest.mark.parametrize("who_knows", ["acceptor", "dialler"])
async def test_network_refuses_and_notifies_incompatible_node(nodes, who_knows):
    one, other = await nodes("n1"), await nodes("n2")
    one.owner.me = one.owner.me._replace(log_end=(3, 99))
    other.owner.lost = "lost"
    if who_knows == "acceptor":
        one.know(other)
        await until(lambda: one.owner.rejections)
        assert one.owner.rejections[0] == ("lost (3, 99)", True)
    else:
        other.know(one)
        await until(lambda: other.owner.asked > 1)
    assert not one.network.is_up("n2")
    assert not other.network.is_up("n1")
    assert one.owner.frames == other.owner.frames == []
