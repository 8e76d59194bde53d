"""Nodes for the demo and the benchmarks: like those of the tests, but with the raftq that this process imports."""

import asyncio
import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from tests.support.postgres.cutting_proxy import CuttingProxy
from tests.support.processes.cluster import ClusterProcess

from free_ports import free_ports


class SlowProxy(CuttingProxy):
    """Adds ``delay_s`` to each round trip."""

    delay_s = 0.0
    _due_s = 0.0

    async def _pass(self, writer: asyncio.StreamWriter, piece: bytes) -> None:
        loop = asyncio.get_running_loop()
        # Never deliver before the previous write, so that data stays in order when the delay shrinks.
        self._due_s = max(self._due_s + 1e-6, loop.time() + self.delay_s / 2)
        loop.call_at(self._due_s, writer.write, piece)


class LocalCluster(ClusterProcess):
    """Nodes n1, n2, … in a new folder. With a ``count`` of 1, the node is standalone."""

    def __init__(
        self,
        folder: Path,
        count: int = 3,
        *flags: str,
        program: Path | None = None,
        env: dict[str, str] | None = None,
    ) -> None:
        """``program`` is a script to run in the place of ``raftqd``, and ``env`` has further variables."""
        folder.mkdir()
        # Override the defaults for tests, which use this checkout's sources and a shared folder for secrets.
        paths = [os.environ.get("PYTHONPATH", ""), *([str(program.parent)] if program else [])]
        env = {"PYTHONPATH": os.pathsep.join(paths), "XDG_CONFIG_HOME": str(folder), **(env or {})}
        module = program.stem if program else "raftq_cluster"
        super().__init__(folder, count, *flags, program=module, env=env)

    def add_behind(self, proxies: list[SlowProxy]) -> None:
        """Give an empty cluster a node for each proxy, through which its peers reach it."""
        addresses = {f"n{n}": f"127.0.0.1:{proxy.port}" for n, proxy in enumerate(proxies, 1)}
        members = ",".join(map("=".join, addresses.items()))
        self._ports += free_ports(3 * len(proxies))
        for (id_, address), proxy in zip(addresses.items(), proxies, strict=True):
            self._make(id_, "--initial-cluster", members, "--peer-advertise", address)
            _, proxy.server_port = self.peer(id_)

    def addresses(self, protocol: str = "text") -> list[str]:
        """``HOST:PORT`` of every node, for ``text`` or ``http``."""
        return [node.facts[protocol] for node in self.nodes.values()]
