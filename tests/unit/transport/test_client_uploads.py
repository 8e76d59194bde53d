"""The client waits for a node that works on a large request, and leaves a dead one quickly. Time is virtual."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, Mock

import pytest
from tests.support.seeded.loop import VirtualLoop

import raftq
from raftq.client.sync_client import bridge_of
from raftq.transport import cluster_ids, failover, failure_detector, http, text, uploads
from raftq.wire.sizes import LARGE_BYTES

REPLY = b'{"inserted":[{"id":"t","version":0,"queue":"q","at":1}],"changed":[]}'
PROTOCOLS = pytest.mark.parametrize("scheme", ["raftq", "http"])


class Network:
    """Replaces the sockets of both protocols.

    A host's name says how it behaves: ``slow``, ``silent``, ``dead``, ``ok``.
    """

    def __init__(self, runner):
        self.run, self.loop = runner.run, runner.get_loop()
        self.requests = []  # (host, time)
        self.closed_at = []

    def delay_s(self, host, *, is_ping):
        if not is_ping:
            self.requests.append((host, self.loop.time()))
        return {"silent": 1e4, "slow": 0 if is_ping else 25}.get(host, 0)

    async def open_text(self, channel):
        host = channel._address.host
        if host == "dead":
            raise raftq.ConnectionLost("refused")
        connection = channel._connection = text._Connection(host, channel._quiet_s, channel._pong_s)

        def write(data):
            for line in data.splitlines():
                rid, verb = line[:20].split()[:2]
                reply = b"pong" if verb == b"ping" else b"ok %d %b" % (len(REPLY), REPLY)
                delay_s = self.delay_s(host, is_ping=verb == b"ping")
                self.loop.call_later(delay_s, connection.data_received, b"%b %b\n" % (rid, reply))

        def abort():
            self.closed_at.append(self.loop.time())
            self.loop.call_soon(connection.connection_lost, None)

        connection.connection_made(
            Mock(
                write=write,
                abort=abort,
                is_closing=bool,
                get_write_buffer_size=int,
                get_extra_info={}.get,
            )
        )
        return connection

    @asynccontextmanager
    async def request(self, _method, url, **options):
        if url.host == "dead":
            raise ConnectionResetError
        async with asyncio.timeout(options["timeout"].total):
            await asyncio.sleep(self.delay_s(url.host, is_ping=url.path == "/livez"))
        yield Mock(
            status=200,
            content_type="application/json",
            headers={},
            read=AsyncMock(return_value=REPLY),
        )

    def put(self, client, count=1, size_bytes=LARGE_BYTES):
        """Return the types of the results of concurrent calls."""

        async def put_all():
            async with client:
                calls = [client.put("q", "x" * size_bytes) for _ in range(count)]
                self.results = await asyncio.gather(*calls, return_exceptions=True)

        self.run(put_all())
        return set(map(type, self.results))


@pytest.fixture(autouse=True)
def _long_timeouts():
    """Override the fixture of ``conftest``, because the real timeouts are under test."""


@pytest.fixture
def network(monkeypatch):
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        network = Network(runner)
        for module in (failover, failure_detector, http, text, uploads):
            monkeypatch.setattr(module, "monotonic", network.loop.time)
        monkeypatch.setattr(cluster_ids.ClusterIds, "check", AsyncMock())
        monkeypatch.setattr(text.TextChannel, "_open", lambda it: network.open_text(it))  # noqa: PLW0108 - a method
        monkeypatch.setattr(http.HttpChannel, "_get_session", lambda _: network)
        yield network


@PROTOCOLS
def test_app_waits_beyond_its_default_timeout_for_a_node_that_responds(network, scheme):
    with raftq.App("/shop", f"{scheme}://slow:1,ok:1").client as client:
        assert network.put(bridge_of(client).open_async(), 3) == {raftq.Task}
    assert [(host, round(at)) for host, at in network.requests] == [
        ("slow", at) for at in (0, 25, 50)
    ]


@PROTOCOLS
def test_app_keeps_a_timeout_that_the_caller_has_set(network, scheme):
    with raftq.App("/shop", f"{scheme}://slow:1", timeout=5.0).client as client:
        assert network.put(bridge_of(client).open_async()) == {raftq.OutcomeUnknown}
    assert round(network.loop.time()) == 5
    assert "the request has 1.0 MiB" in str(network.results[0])


@pytest.mark.parametrize(
    ("url", "size_bytes", "failover_s"),
    [
        ("raftq://dead:1,ok:1", LARGE_BYTES, 0),
        ("http://dead:1,ok:1", LARGE_BYTES, 0),
        ("raftq://silent:1,ok:1", 1, 1.5),
        ("http://silent:1,ok:1", 1, 1.5),
        ("raftq://silent:1,ok:1", LARGE_BYTES, 10),
        ("http://silent:1,ok:1", LARGE_BYTES, 1.5),
    ],
)
def test_client_leaves_a_dead_node_with_all_its_requests(network, url, size_bytes, failover_s):
    assert network.put(raftq.AsyncClient(url), 3, size_bytes) == {raftq.Task}
    assert network.loop.time() == pytest.approx(failover_s, abs=0.1)


@PROTOCOLS
def test_client_reconnects_to_its_only_address_if_that_is_silent(network, scheme):
    assert network.put(raftq.AsyncClient(f"{scheme}://silent:1")) == {raftq.OutcomeUnknown}
    assert network.requests[1][1] < 11.2


@PROTOCOLS
def test_client_gives_a_dead_cluster_no_extra_time(network, scheme):
    assert raftq.Task not in network.put(raftq.AsyncClient(f"{scheme}://dead:1"))
    assert network.loop.time() < 30.1


def test_text_channel_closes_the_connection_of_a_cancelled_large_request(network):
    async def cancel():
        async with raftq.AsyncClient("raftq://slow:1") as client:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(client.put("q", "x" * LARGE_BYTES), 7)
            await asyncio.sleep(1)

    network.run(cancel())
    assert network.closed_at == [pytest.approx(7)]
