"""What a run needs from its nodes, whichever backend they use."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from random import Random
from typing import Any, Final, Protocol

from tests.support.processes.node import NodeProcess

Injector = Callable[[Random], Awaitable[None]]
"""Injects a fault, and heals it. Raises ``NoTargetError`` if it has to be skipped."""

FAULT_S: Final = 300.0  # the longest that a fault may take, and the recovery from it
SNAPSHOT_BYTES: Final = 4 << 20  # of log, after which a small state gets a snapshot
STEADY_NODE: Final = "n1"  # a restart hides a leak, so this node is never restarted
_THREADS: Final = 128  # for boto3, whose calls block during a partition


def use_new_threads() -> None:
    """Give the event loop a new thread pool, which is large enough for a run."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(_THREADS))


class Cluster(Protocol):
    """The nodes of a run. Violations go to the run's ``Traffic``."""

    async def start(self, stack: AsyncExitStack) -> str:
        """Start the nodes, leave their cleanup to ``stack``, and return a description for the report."""

    def processes(self) -> Mapping[str, NodeProcess]:
        """Return the process of each member."""

    def address(self, node: str, listener: str) -> str:
        """Return the HOST:PORT of a member's HTTP or text listener."""

    def all_addresses(self, listener: str) -> list[str]:
        """Return each HOST:PORT at which a member may listen during the run."""

    def starts(self) -> int:
        """Return how many node processes were started."""

    def faults(self) -> Mapping[str, Injector]:
        """Return the faults of the nodes and their storage, by name."""

    def producers(self) -> list[Coroutine[Any, Any, None]]:
        """Return the clients that only this backend has. They end with the load."""

    async def watch(self) -> None:
        """Observe the cluster, until cancelled."""

    async def recover(self) -> None:
        """Wait until all nodes work again after a fault."""

    async def verify(self) -> None:
        """Check that all nodes have the same state."""
