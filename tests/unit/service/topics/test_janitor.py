"""The records that the relay writes for topics do not outlive their messages' history."""

import asyncio

import pytest
from tests.support.in_process.topics import PAID, topic_node

from raftq.wire.durations import DAY_MS
from raftq_cluster.service.topics.janitor import INTERVAL_S

pytestmark = pytest.mark.asyncio


async def test_janitor_deletes_only_records_of_unused_topics():
    declared = {"namespace": "/zoo/raftq-topics/raftq-functions", "key": "fed", "value": {}}
    async with topic_node() as node:
        await node.ask("modify", doc_inserts=[declared])
        await node.publish(1, queue="/shop/raftq-topics/typo")
        for _ in range(2):
            await node.publish(1)
            await node.after(5 * DAY_MS)
        await asyncio.sleep(INTERVAL_S)
        names = [topic.name for topic in (await node.ask("topics")).topics]
    assert names == [PAID, "/zoo/raftq-topics/fed"]
