"""A cluster of real nodes whose peer traffic passes through proxies, so that a test can partition it."""

import asyncio
import threading
from collections.abc import Coroutine
from pathlib import Path
from typing import Any, Final

from tests.chaos.networks.proxy_network import ProxyNetwork
from tests.support.processes.cluster import ClusterProcess
from tests.support.processes.node import NodeProcess

NODES: Final = ("n1", "n2", "n3")


class ProxiedCluster(ClusterProcess):
    """Three nodes. Clients and Prometheus reach each of them directly, also during a partition."""

    form_a_cluster = False  # ``_make`` does that, with the addresses of the proxies

    def __init__(self, folder: Path, *flags: str) -> None:
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        self._proxies = ProxyNetwork(NODES)
        self._run(self._proxies.open())
        super().__init__(folder, len(NODES), *flags)

    def _make(self, id_: str, *flags: str) -> NodeProcess:
        members = ",".join(f"{node}={self._proxies.peer_address(node)}" for node in NODES)
        return super()._make(id_, *flags, *self._proxies.flags(id_), "--initial-cluster", members)

    def _run(self, coroutine: Coroutine[Any, Any, None]) -> None:
        asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def isolate(self, *ids: str) -> None:
        """Cut each of these nodes off from all its peers, in both directions."""
        cuts = [(source, to) for source in NODES for to in NODES if source in ids or to in ids]
        self._run(self._proxies.set_cuts(cuts))

    def heal(self) -> None:
        """End the partition."""
        self._run(self._proxies.set_cuts(()))

    def __exit__(self, *_: object) -> None:
        self.kill()
        self._run(self._proxies.close())
