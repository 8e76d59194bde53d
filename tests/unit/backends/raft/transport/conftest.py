"""Networks that are stopped after each test."""

import pytest_asyncio
from tests.support.virtual.peer_nodes import Node


@pytest_asyncio.fixture
async def nodes():
    started = []

    async def start(node_id, **options):
        node = await Node(node_id, **options).start()
        started.append(node)
        return node

    yield start
    for node in started:
        await node.network.stop()
