"""In each round, put the nodes under load, inject a fault, and restart the nodes that are down."""

import asyncio
import random
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tests.chaos.load import LEASE_MS, Load
from tests.chaos.networks.api import HTTP
from tests.support.processes.cluster import ClusterProcess

_LOAD: Final = (20, 300)  # the minimum and maximum number of calls before each fault
# The minimum and maximum time until nodes are restarted. This is not counted in calls, because none completes without a
# quorum.
_LOAD_S: Final = (0.1, 0.8)
# How long the leader is paused: long enough to lose its leadership, and for the leases that it granted to expire.
_PAUSE_S: Final = LEASE_MS / 1_000 + 1.2


class ClusterRounds:
    """A cluster or a single node, its clients, and the faults that are injected into it."""

    every = 1  # run only every n-th client of the workload

    def __init__(self, folder: Path, nodes: int, seed: int, *flags: str) -> None:
        self.done: list[str] = []  # the names of the injected faults, in order
        self._rng = random.Random(seed)
        self._cluster = ClusterProcess(folder, nodes, *flags)
        names = list(self._cluster.nodes)
        self.load = Load("/crash/", lambda: names, self._address, str(seed), every=self.every)

    def _address(self, name: str, listener: str) -> tuple[str, int]:
        node = self._cluster[name]
        return node.http if listener == HTTP else node.text

    async def run(self, rounds: int) -> Load:
        """Inject one fault per round, and return the checked workload.

        Every kind of fault is injected once before any kind is repeated.
        """
        faults: list[Callable[[], list[str]]] = []
        try:
            await asyncio.to_thread(self._cluster.start)
            await self.load.begin()
            for _ in range(rounds):
                faults = faults or self._rng.sample(self._faults(), len(self._faults()))
                await self._round(faults.pop())
            await self.load.finish()
            # The clients' last requests may be in flight for seconds. A graceful restart completes them before the
            # check.
            stopped = await asyncio.to_thread(self._stop_all)
            await asyncio.to_thread(self._cluster.start, *stopped)
            await asyncio.to_thread(self._cluster.leader)
            await self.load.check()
        finally:
            self._cluster.kill()
        return self.load

    async def _round(self, fault: Callable[[], list[str]]) -> None:
        await self.load.wait_for_calls(self._rng.randint(*_LOAD))
        self.done.append(fault.__name__.strip("_"))
        stopped = await asyncio.to_thread(fault)
        await asyncio.sleep(self._rng.uniform(*_LOAD_S))
        if stopped:
            await asyncio.to_thread(self._cluster.start, *stopped)
        await asyncio.to_thread(self._cluster.leader)

    # --- faults; each returns the nodes that must be restarted ----------------------------------

    def _faults(self) -> list[Callable[[], list[str]]]:
        return [
            self._kill_leader,
            self._kill_random_node,
            self._kill_minority,
            self._kill_all,
            self._pause_leader,
            self._stop_all,
        ]

    def _kill(self, names: list[str]) -> list[str]:
        self._cluster.kill(*names)
        return names

    def _kill_leader(self) -> list[str]:
        return self._kill([self._cluster.leader()])

    def _kill_random_node(self) -> list[str]:
        return self._kill([self._rng.choice(list(self._cluster.nodes))])

    def _kill_minority(self) -> list[str]:
        names = list(self._cluster.nodes)
        return self._kill(self._rng.sample(names, max(1, (len(names) - 1) // 2)))

    def _kill_all(self) -> list[str]:
        return self._kill(list(self._cluster.nodes))

    def _pause_leader(self) -> list[str]:
        leader = self._cluster.leader()
        self._cluster.pause(leader)
        time.sleep(_PAUSE_S)
        self._cluster.resume(leader)
        return []

    def _stop_all(self) -> list[str]:
        for node in self._cluster.nodes.values():
            node.signal(signal.SIGTERM)
        for name, node in self._cluster.nodes.items():
            assert node.wait() == 0, f"{name} did not exit cleanly"
        return list(self._cluster.nodes)
