"""Shared fixtures."""

from collections.abc import AsyncIterator, Callable, Iterator

import pytest
import pytest_asyncio
from tests.support.virtual.raft_cluster import RaftCluster
from tests.support.virtual.raft_subject import Subject, members


@pytest_asyncio.fixture
async def three() -> AsyncIterator[RaftCluster]:
    """Three nodes that are one cluster."""
    cluster = RaftCluster()
    await cluster.form(3)
    yield cluster
    await cluster.close()


@pytest.fixture
def subject() -> Iterator[Callable[..., Subject]]:
    """Start the node n1 among silent peers. The test fails if the node stops on a broken invariant."""
    made = []

    def make(voters=3, learners=0, *, listed=()):
        made.append(Subject(listed or members(voters, learners)))
        return made[-1]

    yield make
    for each in made:
        each.group.stop()
        assert each.node.failures == []
