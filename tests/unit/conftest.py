"""A queue in memory, on a clock that the test moves, with two clients and an app."""

from collections.abc import AsyncIterator, Iterator
from unittest.mock import patch

import pytest
import pytest_asyncio
from tests.support.client.workers import WAIT_TIMEOUT_S

from raftq import App, AsyncClient
from raftq.system import name_lookup
from raftq.testing import ManualClock, MemoryQueue
from raftq.testing import clock as clock_module
from raftq_cluster.backends.raft.transport import inbound, outbound


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture(autouse=True)
def _busy_machine() -> Iterator[None]:
    """Give up on no function in a thread, name lookup or handshake of peers only because the machine is busy."""
    with (
        patch.object(clock_module, "THREADS_S", WAIT_TIMEOUT_S),
        patch.object(inbound, "HANDSHAKE_S", WAIT_TIMEOUT_S),
        patch.object(outbound, "CONNECT_S", WAIT_TIMEOUT_S),
        patch.multiple(name_lookup, SLOW_S=WAIT_TIMEOUT_S, SLOW_WITH_ANSWER_S=WAIT_TIMEOUT_S),
    ):
        yield


@pytest.fixture
def waiting_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Move the clock while functions in threads wait for the test."""
    monkeypatch.setattr("raftq.testing.clock.THREADS_S", 0.0)


@pytest.fixture
def queue(clock: ManualClock) -> MemoryQueue:
    return MemoryQueue(clock=clock)


@pytest_asyncio.fixture
async def client(queue: MemoryQueue) -> AsyncIterator[AsyncClient]:
    async with queue.async_client("me") as client:
        yield client


@pytest_asyncio.fixture
async def other(queue: MemoryQueue) -> AsyncIterator[AsyncClient]:
    async with queue.async_client("other") as other:
        yield other


@pytest.fixture
def app(queue: MemoryQueue) -> App:
    return App("/shop", queue.client())
