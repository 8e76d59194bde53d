"""Groups of engines, in which n1 leads."""

import pytest_asyncio
from tests.support.virtual.engine_group import EngineGroup


@pytest_asyncio.fixture
async def three():
    async with EngineGroup(3) as group:
        yield group


@pytest_asyncio.fixture
async def five():
    async with EngineGroup(5) as group:
        yield group
