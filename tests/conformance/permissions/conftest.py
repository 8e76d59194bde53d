"""A fixture that runs a permission test on each kind of node."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from tests.conformance.permissions.restricted_nodes import SUBJECTS, Tokens


@pytest_asyncio.fixture(params=SUBJECTS)
async def tokens(request: pytest.FixtureRequest) -> AsyncIterator[Tokens]:
    start, authorized = SUBJECTS[request.param]
    async with start() as service:
        yield lambda *grants: authorized(service, "team", *grants)
