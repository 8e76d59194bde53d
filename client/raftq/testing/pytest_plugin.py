"""Fixtures for pytest: ``pytest_plugins = ["raftq.testing.pytest_plugin"]`` in a ``conftest.py``."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from raftq.testing.clock import ManualClock
from raftq.testing.jobs import InMemoryApp
from raftq.testing.memory import MemoryQueue


@pytest.fixture
def raftq_queue() -> MemoryQueue[ManualClock]:
    """An empty in-memory cluster, whose time stands still until ``raftq_queue.clock`` is moved."""
    return MemoryQueue(clock=ManualClock())


@pytest.fixture
def raftq_jobs() -> Iterator[Callable[..., InMemoryApp]]:
    """Keep the jobs of one or several apps in memory during the test.

    Call it with the arguments of ``InMemoryApp``: ``jobs = raftq_jobs(app)``, and then ``jobs.advance("3d")``.
    """
    with ExitStack() as stack:

        def enter(*apps: Any, **options: Any) -> InMemoryApp:
            return stack.enter_context(InMemoryApp(*apps, **options))

        yield enter
