"""An in-memory cluster and a manual clock, for testing your application.

    queue = MemoryQueue(clock=ManualClock())
    client = queue.client()            # a raftq.Client; queue.async_client() gives an AsyncClient
    client.put("/mail/out", {"to": "ada@example.org"})
    queue.clock.jump(30_000)           # a lease expires

``InMemoryApp`` runs the jobs of an app in the same way. ``MemoryQueue`` is a real node without disk and servers.
``LocalCluster`` runs nodes as processes, for tests with partitions and crashes.
"""

from raftq.testing.clock import ManualClock
from raftq.testing.cluster import LocalCluster, Partition
from raftq.testing.jobs import InMemoryApp
from raftq.testing.memory import MemoryQueue
from raftq.testing.steps import step

__all__ = ["InMemoryApp", "LocalCluster", "ManualClock", "MemoryQueue", "Partition", "step"]
