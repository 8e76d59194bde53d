"""Peer authentication: the cluster secret, node ids in certificates, and CA rotation."""

import asyncio
import shutil
from pathlib import Path

import pytest
from tests.support.auth.peer_certificates import Authority
from tests.support.virtual.peer_nodes import SECRET, TrustAll
from tests.support.waiting import until

from raftq_cluster.backends.raft.transport import outbound
from raftq_cluster.backends.raft.transport.api import PeerRequestError
from raftq_cluster.backends.raft.transport.authentication import FrameSigner, InvalidMacError
from raftq_cluster.backends.raft.transport.framing import LENGTH_BYTES, frame_header
from raftq_cluster.backends.raft.transport.handshake import (
    ASK,
    PEER,
    Hello,
    pack,
)

pytestmark = pytest.mark.needs_tools

WAIT_S = 30.0
OTHER_SECRET = b"the secret of other nodes"


def hello(purpose=PEER, **more):
    frame = pack(Hello(min_protocol=2, max_protocol=2, purpose=purpose, cluster_id="c1", node_id="n2",
                       data_dir_id="data_dir_id-n2", to="n1", **more))  # fmt: skip
    return frame_header(frame) + frame


async def all_of(reader):
    async with asyncio.timeout(WAIT_S):
        return await reader.read()


async def is_refused(asker, asked):
    with pytest.raises(PeerRequestError) as refused:
        await asker.network.ask(asked.network.address, b"q", timeout_s=WAIT_S)
    return str(refused.value)


# --- the secret ---------------------------------------------------------------------------------


@pytest.mark.asyncio
@pytest.mark.parametrize("purpose", [PEER, ASK])
async def test_handshake_reveals_nothing_to_unauthenticated_peer(nodes, purpose):
    one = await nodes("n1", cluster_id="c1")
    reader, writer = await one.connect()
    writer.write(hello(purpose) + frame_header(b"q") + b"q")
    said = await all_of(reader)
    writer.close()
    assert b"did not authenticate with the cluster secret" in said
    assert b"c1" not in said
    assert b"n1" not in said


@pytest.mark.asyncio
async def test_handshake_rejects_other_secret_with_reason(nodes):
    one, outsider = await nodes("n1"), await nodes("n2", secret=lambda: OTHER_SECRET)
    assert "another cluster secret" in await is_refused(outsider, one)
    assert "another cluster secret" in await is_refused(one, outsider)
    outsider.know(one), one.know(outsider)
    await until(lambda: one.network.refused > 1 and outsider.network.refused > 1)
    assert not one.network.is_up("n2")
    assert not outsider.network.is_up("n1")


@pytest.mark.asyncio
async def test_handshake_rejects_replay(nodes):
    one, other = await nodes("n1"), await nodes("n2")
    recorded = []

    async def record(reader, writer):
        one_reader, one_writer = await one.connect()
        for _ in range(2):  # the hello and the signed frame
            head = await reader.readexactly(LENGTH_BYTES)
            recorded.append(head + await reader.readexactly(int.from_bytes(head)))
            one_writer.write(recorded[-1])
            writer.write(await one_reader.read(10_000))
        one_writer.close(), writer.close()

    between = await asyncio.start_server(record, "127.0.0.1", 0)
    port = between.sockets[0].getsockname()[1]
    with pytest.raises(PeerRequestError):
        await other.network.ask(f"127.0.0.1:{port}", b"q", timeout_s=WAIT_S)
    between.close()
    assert len(recorded) == 2
    reader, writer = await one.connect()
    writer.write(b"".join(recorded))
    said = await all_of(reader)
    writer.close()
    assert b"raftq challenge" in said
    assert b"raftq welcome" not in said


@pytest.mark.asyncio
async def test_handshake_hides_request_from_relay_on_other_nodes_port(nodes):
    one, other = await nodes("n1"), await nodes("n2")
    passed_on = []

    async def pass_on(reader, writer):
        one_reader, one_writer = await one.connect()
        while said := await reader.read(10_000):
            passed_on.append(said)
            one_writer.write(said)
            writer.write(await one_reader.read(10_000))
        one_writer.close(), writer.close()

    between = await asyncio.start_server(pass_on, "127.0.0.1", 0)
    port = between.sockets[0].getsockname()[1]
    with pytest.raises(PeerRequestError, match="another program relays connections to"):
        await other.network.ask(f"127.0.0.1:{port}", b"the question", timeout_s=WAIT_S)
    between.close()
    assert b"the question" not in b"".join(passed_on)


def test_seal_is_bound_to_direction_frame_and_connection():
    def both(challenge):
        return (
            FrameSigner(b"secret", b"hello", challenge, accepts=False),
            FrameSigner(b"secret", b"hello", challenge, accepts=True),
        )

    (dialler, acceptor), (other, _) = both(b"1"), both(b"2")
    signed = dialler.sign(b"question")
    assert acceptor.open(signed) == b"question"
    for opens, frame in (
        (acceptor, signed),  # again
        (both(b"1")[0], signed),  # sent back
        (both(b"1")[1], b"Question" + signed[8:]),  # changed
        (both(b"1")[1], other.sign(b"question")),  # of another connection
        (both(b"1")[1], b""),
    ):
        with pytest.raises(InvalidMacError):
            opens.open(frame)


@pytest.mark.asyncio
@pytest.mark.slow
async def test_peer_without_secret_cannot_shut_down_node(nodes):
    one = await nodes("n1")
    outsider = await nodes("n2", secret=lambda: OTHER_SECRET)
    outsider.owner.lost = "lost"  # "never start again"
    one.know(outsider)
    await until(lambda: outsider.network.refused > 1)
    outsider.network.trust = TrustAll(None, uses_tls=False)
    asked = outsider.owner.asked
    await until(lambda: outsider.owner.asked > asked + 1)
    assert one.owner.rejections == []


@pytest.mark.asyncio
async def test_peer_network_refuses_a_member_without_a_secret_in_both_directions(nodes):
    one, other = await nodes("n1"), await nodes("n2", secret=None)
    assert "n2 did not authenticate" in await is_refused(other, one)
    assert "did not authenticate" in await is_refused(one, other)


@pytest.mark.asyncio
async def test_peer_network_refuses_an_older_protocol(nodes, monkeypatch):
    one, old = await nodes("n1"), await nodes("n2")
    monkeypatch.setattr(outbound, "MIN_PROTOCOL", 1)
    monkeypatch.setattr(outbound, "MAX_PROTOCOL", 1)
    assert "n2 speaks versions 1 to 1 of the peer protocol" in await is_refused(old, one)


# --- certificates -------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def ca(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("ca"))


@pytest.mark.asyncio
@pytest.mark.slow
async def test_certificate_common_name_does_not_identify_node(nodes, ca):
    one = await nodes("n1", tls=ca.certify("n1"), secret=None)
    ada = await nodes("ada", tls=ca.certify("ada", names=False), secret=None)
    assert "lacks the name URI:raftq:node:ada" in await is_refused(ada, one)
    assert "lacks the name URI:raftq:node:ada" in await is_refused(one, ada)


@pytest.mark.asyncio
@pytest.mark.slow
async def test_secret_is_required_in_addition_to_certificates(nodes, ca):
    one = await nodes("n1", tls=ca.certify("n1"))
    other = await nodes("n2", tls=ca.certify("n2"), secret=None)
    assert "cluster secret" in await is_refused(other, one)


@pytest.mark.asyncio
@pytest.mark.slow
async def test_replaced_ca_is_distrusted_without_restart(nodes, ca, tmp_path):
    new = Authority(tmp_path / "new")
    live, old = ca.certify("n1"), ca.certify("n2")
    live = live._replace(ca=shutil.copy(live.ca, tmp_path / "ca.pem"))
    one = await nodes("n1", tls=live, secret=None)
    other = await nodes("n2", tls=old, secret=None)
    assert await other.network.ask(one.network.address, b"q", timeout_s=WAIT_S)
    replaced = new.certify("n1")
    for name in ("cert", "key", "ca"):
        shutil.copy(getattr(replaced, name), getattr(live, name))
    one.network.refresh(always=True)
    thief = await nodes("n2", tls=old._replace(ca=replaced.ca), secret=None)
    await is_refused(thief, one)
    friend = await nodes("n3", tls=new.certify("n3"), secret=None)
    assert await friend.network.ask(one.network.address, b"q", timeout_s=WAIT_S)


@pytest.mark.asyncio
@pytest.mark.parametrize("change", ["secret", "authority"])
async def test_refresh_closes_connections_of_revoked_credentials_only(nodes, ca, tmp_path, change):
    secrets, live = [SECRET], ca.certify("n1")
    live = live._replace(ca=Path(shutil.copy(live.ca, tmp_path / "ca.pem")))
    one = await nodes("n1", tls=live, secret=lambda: secrets[-1])
    other = await nodes("n2", tls=ca.certify("n2"))
    one.know(other), other.know(one)
    await until(lambda: one.network.is_up("n2") and other.network.is_up("n1"))

    new_authority = Authority(tmp_path / "new").certify("n1").ca.read_text()
    live.ca.write_text(live.ca.read_text() + new_authority)
    one.network.refresh(always=True)
    for sender, receiver in ((one, other), (other, one)):
        assert sender.network.send(receiver.id, b"still trusted")
        sender.network.flush()
    await until(lambda: one.owner.frames and other.owner.frames)
    assert one.owner.down == []

    if change == "secret":
        secrets.append(OTHER_SECRET)
    else:
        live.ca.write_text(new_authority)
    one.network.refresh(always=True)
    await until(lambda: not one.network.is_up("n2") and not other.network.is_up("n1"))
