"""The shard secret authenticates connections from other shards, and nothing else."""

import asyncio

import pytest
from tests.support.auth.peer_certificates import Authority
from tests.support.slow_resolver import slow_resolver
from tests.support.virtual.peer_nodes import Node

from raftq_cluster.backends.raft.transport.api import PeerRequestError

pytestmark = [pytest.mark.asyncio, pytest.mark.needs_tools]

SECRET = b"of the shards"
NOBODY = frozenset().__contains__  # is banned


class Echo(asyncio.Protocol):
    """Echoes or stores what it receives."""

    def __init__(self, *, says: bytes = b"") -> None:
        self.says = says
        self.heard: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self.lost = asyncio.Event()

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost.set()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        if self.says:
            transport.write(self.says)

    def data_received(self, data: bytes) -> None:
        if self.says:
            self.heard.set_result(data)
        else:
            self.transport.write(data)


@pytest.mark.parametrize("has_tls", [False, True])
async def test_connect_to_shard_succeeds_with_shard_secret(has_tls, tmp_path):
    tls = Authority(tmp_path).certify("n1") if has_tls else None
    one = await Node("n1", tls).start()
    other = await Node("n1", tls, secret=lambda: b"another cluster's").start()
    for node in (one, other):
        node.network.open_to_shards(lambda: SECRET, Echo, NOBODY)
    caller = Echo(says=b"a request")
    other.owner.me = other.owner.me._replace(max_log_format=2)
    assert await one.network.connect_to_shard(other.network.address, caller) == 2
    assert await caller.heard == b"a request"
    caller.transport.abort()
    for node in (one, other):
        await node.network.stop()


async def test_connect_to_shard_fails_in_both_directions_if_a_release_is_skipped(nodes):
    old, new = await nodes("old"), await nodes("new")
    new.owner.me = new.owner.me._replace(max_log_format=old.owner.me.max_log_format + 2)
    for node in (old, new):
        node.network.open_to_shards(lambda: SECRET, Echo, NOBODY)
    for one, other in ((old, new), (new, old)):
        with pytest.raises(PeerRequestError, match=r"node old .* more than one release older"):
            await one.network.connect_to_shard(other.network.address, Echo())


@pytest.mark.real_time
async def test_connect_to_shard_succeeds_after_a_slow_lookup(nodes):
    one, other = await nodes("n1", insecure=True), await nodes("n2")
    for node in (one, other):
        node.network.open_to_shards(lambda: SECRET, Echo, NOBODY)
    address, caller = other.network.address.replace("127.0.0.1", "n2.test"), Echo(says=b"a request")
    with slow_resolver() as resolver:
        with pytest.raises(PeerRequestError, match=r"DNS lookup of n2\.test"):
            await one.network.connect_to_shard(address, caller)
        resolver.answer()
        await one.network.connect_to_shard(address, caller)
    assert await caller.heard == b"a request"
    caller.transport.abort()


@pytest.mark.parametrize("secret", [b"a wrong one", b""])
async def test_connect_to_shard_rejects_member_without_shard_secret(secret):
    one, other = await Node("n1").start(), await Node("n2").start()  # of one cluster
    one.network.open_to_shards(lambda: secret, Echo, NOBODY)
    other.network.open_to_shards(lambda: SECRET, Echo, NOBODY)
    with pytest.raises(PeerRequestError):
        await one.network.connect_to_shard(other.network.address, Echo())
    for node in (one, other):
        await node.network.stop()


async def test_connect_to_shard_raises_tls_requirement_without_logging(caplog):
    node = await Node("n1").start()
    node.network.open_to_shards(lambda: SECRET, Echo, NOBODY)
    with pytest.raises(PeerRequestError, match="another machine"):
        await node.network.connect_to_shard("192.0.2.1:7678", Echo())
    assert not caplog.messages
    await node.network.stop()


async def test_connect_to_shard_is_rejected_by_unsharded_node():
    one, other = await Node("n1").start(), await Node("n2").start()
    one.network.open_to_shards(lambda: SECRET, Echo, NOBODY)
    with pytest.raises(PeerRequestError):
        await one.network.connect_to_shard(other.network.address, Echo())
    for node in (one, other):
        await node.network.stop()


async def test_shard_secret_does_not_allow_join():
    one, other = await Node("n1", secret=lambda: SECRET).start(), await Node("n2").start()
    other.network.open_to_shards(lambda: SECRET, Echo, NOBODY)
    with pytest.raises(PeerRequestError):
        await one.network.ask(other.network.address, b"let me join", timeout_s=60)
    for node in (one, other):
        await node.network.stop()


@pytest.mark.parametrize("side", ["n1", "n2"])
@pytest.mark.parametrize("change", ["ban", "secret", "authority"])
async def test_open_shard_connection_ends_with_its_credentials(side, change, tmp_path, monkeypatch):
    monkeypatch.setattr("raftq_cluster.backends.raft.transport.shard_gate.RECHECK_S", 0.001)
    authority = Authority(tmp_path)
    nodes = {name: await Node(name, authority.certify(name)).start() for name in ("n1", "n2")}
    secrets, banned = dict.fromkeys(nodes, SECRET), {name: set() for name in nodes}
    for name, node in nodes.items():
        node.network.open_to_shards(
            lambda name=name: secrets[name], Echo, banned[name].__contains__
        )
    caller = Echo(says=b"a request")
    await nodes["n1"].network.connect_to_shard(nodes["n2"].network.address, caller)
    await caller.heard
    if change == "ban":
        banned[side].update(nodes.keys() - {side})
    elif change == "secret":
        secrets[side] = b"a new one"
    else:
        (tmp_path / "new").mkdir()
        for new, old in zip(
            Authority(tmp_path / "new").certify(side), nodes[side].network._tls_files, strict=True
        ):
            new.replace(old)
    async with asyncio.timeout(60):
        await caller.lost.wait()
    if change != "authority":
        with pytest.raises(
            PeerRequestError, match="banned" if change == "ban" else "another secret"
        ):
            await nodes["n1"].network.connect_to_shard(nodes["n2"].network.address, Echo())
    for node in nodes.values():
        await node.network.stop()
