"""Requests of the text protocol that arrive together are divided by shard, so that no shard delays another."""

import pytest
from tests.support.in_process.shard_pair import joined_shards

from raftq_cluster.servers.text.batch import Batch
from raftq_cluster.servers.text.parser import RequestParser
from raftq_cluster.servers.text.replies import AckEnding

INSERT = b'1 call modify 0 {"inserts": [{"queue": "%b"}]}\n'


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("text", "sizes"),
    [
        (b"1 enq /mail 1 x\n2 deq /mail\n3 ack /mail 1\n", [3]),
        (b"1 enq /mail 1 x\n2 deq /shop\n3 deq /mail\n", [2, 1]),
        (INSERT % b"/mail" + INSERT % b"/shop", [1, 1]),
    ],
)
async def test_split_by_shard_makes_one_batch_per_shard(text, sizes):
    async with joined_shards(mail="mail") as shards:
        service, requests = shards["main"], RequestParser(1_000).feed(text)
        batch = Batch(service, AckEnding())
        batch.add(requests)
        assert [
            len(part.operations) for part in batch.split_by_shard(service.shards, requests)
        ] == sizes
