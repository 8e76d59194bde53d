"""Nodes for the demo and the benchmarks: like those of the tests, but with the raftq that this process imports."""

import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from tests.support.processes.cluster import ClusterProcess


class LocalCluster(ClusterProcess):
    """Nodes n1, n2, … in a new folder; one of them is a standalone node."""

    def __init__(self, folder: Path, count: int = 3, *flags: str) -> None:
        folder.mkdir()
        # Tests give their nodes the sources of this checkout, and a folder for secrets that all of them share.
        env = {"PYTHONPATH": os.environ.get("PYTHONPATH", ""), "XDG_CONFIG_HOME": str(folder)}
        super().__init__(folder, count, *flags, env=env)

    def addresses(self, protocol: str = "text") -> list[str]:
        """``HOST:PORT`` of every node, for ``text`` or ``http``."""
        return [node.facts[protocol] for node in self.nodes.values()]
