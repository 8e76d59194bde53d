"""Fixtures for tests of workflows."""

import pytest

import raftq
from raftq.testing import InMemoryApp
from raftq.transport.api import WAITS_FOR_CAPACITY
from raftq.workflows.execution import replay_cache
from raftq_cluster.core.tables.first_versions import SLOTS


@pytest.fixture
def app():
    return raftq.App("/shop")


@pytest.fixture
def jobs(app):
    """A cluster that has been in use. There, a task whose id a client has chosen does not begin at version 0."""
    with InMemoryApp(app) as in_memory:
        machine = in_memory.queue._node._backend._machine
        machine.first_versions._versions[:] = [7] * SLOTS
        yield in_memory


@pytest.fixture
def caching(monkeypatch):
    """``InMemoryApp`` caches as a real worker does."""
    monkeypatch.setattr(replay_cache, "REPLAYED_IN_TESTS", 0)


@pytest.fixture
def log():
    return []


@pytest.fixture
def impatient():
    """A send raises at once instead of waiting for capacity."""
    token = WAITS_FOR_CAPACITY.set(False)
    yield
    WAITS_FOR_CAPACITY.reset(token)


@pytest.fixture
def records_sets(monkeypatch):
    """Record calls that have a set among their arguments, as versions 0.1.0 and 0.2.0 do."""
    monkeypatch.setattr("raftq.workflows.calls.values.has_set", lambda _: False)
