"""Shared fixtures."""

from collections.abc import AsyncIterator

import pytest_asyncio
from tests.support.in_process.waiting_node import WaitingNode


@pytest_asyncio.fixture
async def node() -> AsyncIterator[WaitingNode]:
    """A service that has started, with a manual clock."""
    node = WaitingNode()
    await node.service.start()
    yield node
    await node.service.stop()
