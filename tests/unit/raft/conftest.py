"""Shared fixtures."""

from collections.abc import AsyncIterator

import pytest_asyncio
from tests.support.virtual.raft_cluster import RaftCluster


@pytest_asyncio.fixture
async def three() -> AsyncIterator[RaftCluster]:
    """Three nodes that are one cluster."""
    cluster = RaftCluster()
    await cluster.form(3)
    yield cluster
    await cluster.close()
