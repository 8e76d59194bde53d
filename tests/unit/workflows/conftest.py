"""Fixtures for tests of workflows."""

import pytest

import raftq
from raftq.testing import InMemoryApp


@pytest.fixture
def app():
    return raftq.App("/shop")


@pytest.fixture
def jobs(app):
    with InMemoryApp(app) as in_memory:
        yield in_memory


@pytest.fixture
def log():
    return []
