"""The connection to another shard: when it fails, no request is left without a response, and no node is flooded."""

import asyncio
import socket

import pytest
from tests.support.in_process.shard_pair import joined_shards, put
from tests.support.waiting import until

from raftq_cluster.shards import wire
from raftq_cluster.shards.connection import ShardConnection

pytestmark = pytest.mark.asyncio


async def test_link_backs_off_from_unreachable_leader(monkeypatch):
    monkeypatch.setattr("raftq_cluster.shards.link.STATUS_S", 3_600)
    monkeypatch.setattr("raftq_cluster.shards.connection.CHECK_S", 3_600)
    async with joined_shards(mail="mail") as shards:
        link, dialed = shards.nodes["main"].router.links["mail"], []
        link._connect = lambda *to: dialed.append(to[0]) or shards.connect(*to)
        shards.nodes["mail"].server._status = lambda: wire.ShardStatus("memory", "n2", "gone:1")
        link._changed.set()  # as when the pause is over
        await until(lambda: dialed)
        for id_ in "abcde":  # requests continue through the follower
            assert (await put(shards["main"], ("/mail", id_))).inserted
        assert dialed == ["gone:1"]


@pytest.mark.parametrize("body", [None, (1, [(99, ())]), (1, [(1, [[["too short"]]])])])
async def test_link_reports_unknown_outcome_for_unreadable_response(body):
    async with joined_shards(mail="mail") as shards, asyncio.timeout(60):
        server = shards.nodes["mail"].server
        server._submit = lambda connection, number, *_: connection.send(number, wire.DONE, body)
        assert (await put(shards["main"], ("/mail", "x"))).code == "outcome_unknown"


async def test_shard_connection_ends_when_peer_half_closes_and_stops_reading():
    lost = asyncio.Event()
    connection = ShardConnection(print, lambda _: lost.set(), is_server=False)
    here, there = socket.socketpair()
    with there:
        await asyncio.get_running_loop().create_connection(lambda: connection, sock=here)
        connection.send(1, wire.SUBMIT, bytes(2**21))  # more than the socket takes
        await asyncio.sleep(0)
        there.shutdown(socket.SHUT_WR)
        async with asyncio.timeout(60):
            await lost.wait()


async def test_link_leaves_a_node_that_cannot_serve(monkeypatch):
    monkeypatch.setattr("raftq_cluster.shards.link.STATUS_S", 0.01)
    async with joined_shards(mail="mail") as shards:
        link, dialed = shards.nodes["main"].router.links["mail"], []
        link._connect = lambda *to: dialed.append(to[0]) or shards.connect(*to)
        status = wire.ShardStatus("memory", members=("other:1",), outage="cut off")
        shards.nodes["mail"].server._status = lambda: status
        await until(lambda: dialed)
        assert dialed[0] == "other:1"
