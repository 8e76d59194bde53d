"""A schema without any tasks for each test."""

from collections.abc import AsyncIterator

import pytest_asyncio
from tests.support.postgres.server import fresh_schema, shared_server

from raftq_cluster.backends.postgres.connections import Database


@pytest_asyncio.fixture
async def database() -> AsyncIterator[Database]:
    async with fresh_schema(shared_server()) as database:
        yield database
