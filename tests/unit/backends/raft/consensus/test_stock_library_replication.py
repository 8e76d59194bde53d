"""raftq's state machine, replicated by three unmodified PySyncObj nodes.

This shows that the state machine gives the same results under an independent Raft implementation. It does not test
raftq's own replication.

Nothing in the library is patched or overridden. The nodes get an in-memory ``Transport``, and the test controls their
time through the standard library's ``time.clock_gettime``.
"""

import importlib
import json
import sys
from collections import deque
from itertools import cycle
from unittest import mock
from zlib import crc32

import pytest
from tests.support.state_machine import golden

from raftq_cluster.codec.entries import decode_entry
from raftq_cluster.core.machine import Machine

IDS = ("n1", "n2", "n3")
NEVER_S = 1e6
TICK_S = 0.2  # longer than the library's heartbeat interval
MAX_TICKS = 100


@pytest.fixture
def pysyncobj():
    """Import a private copy of the library, because raftq's adapter replaces the clock of the shared one."""
    with mock.patch.dict(sys.modules):
        for name in [name for name in sys.modules if name.partition(".")[0] == "pysyncobj"]:
            del sys.modules[name]
        yield importlib.import_module("pysyncobj")


def apply_entry(machine, data):
    return machine.apply(machine.index + 1, *decode_entry(data), crc32(data))


class StockCluster:
    """Three ``SyncObj`` nodes that exchange messages in memory. Only n1 ever campaigns."""

    def __init__(self, pysyncobj, monkeypatch):
        self._now_s = 100.0
        monkeypatch.setattr("time.clock_gettime", lambda _clock: self._now_s)
        node_of = pysyncobj.node.Node
        self._messages = messages = deque()

        class MemoryTransport(pysyncobj.transport.Transport):
            def __init__(self, id_):
                super().__init__(None, None, [])
                self.node = node_of(id_)

            def send(self, node, message):
                messages.append((self.node, node.id, message))
                return True

        class Replica(pysyncobj.SyncObj):
            def __init__(self, transport):
                timeout_s = 1.0 if transport.node.id == "n1" else NEVER_S
                conf = pysyncobj.SyncObjConf(
                    autoTick=False,
                    raftMinTimeout=timeout_s,
                    raftMaxTimeout=2 * timeout_s,
                    connectionTimeout=2 * NEVER_S,
                    logCompactionMinTime=NEVER_S,
                )
                others = [node_of(id_) for id_ in IDS if id_ != transport.node.id]
                super().__init__(transport.node, others, conf, transport=transport)
                self.machine = Machine()
                self.results = []

            @pysyncobj.replicated
            def apply(self, data):
                self.results.append(apply_entry(self.machine, data))

        self._transports = {id_: MemoryTransport(id_) for id_ in IDS}
        self.replicas = [Replica(transport) for transport in self._transports.values()]
        for transport, replica in zip(self._transports.values(), self.replicas, strict=True):
            for peer in replica.otherNodes:
                transport._onNodeConnected(peer)

    def run_until(self, is_done):
        for _ in range(MAX_TICKS):
            if all(map(is_done, self.replicas)):
                return
            self._now_s += TICK_S
            for replica in self.replicas:
                replica.doTick(0)
            while self._messages:
                sender, receiver, message = self._messages.popleft()
                self._transports[receiver]._onMessageReceived(sender, message)
        pytest.fail(f"no progress within {MAX_TICKS} ticks")


def test_machine_gives_the_same_results_on_three_unmodified_syncobj_nodes(pysyncobj, monkeypatch):
    entries = list(golden.read_log(golden.LOG.read_bytes()))[: golden.CHECKPOINT_ENTRIES]
    cluster = StockCluster(pysyncobj, monkeypatch)
    cluster.run_until(lambda replica: replica.getStatus()["leader"] is not None)

    # Each node submits every third entry, so the followers forward theirs to the leader.
    for count, (data, submitter) in enumerate(zip(entries, cycle(cluster.replicas)), start=1):
        submitter.apply(data)
        cluster.run_until(lambda replica, count=count: len(replica.results) == count)

    alone = Machine()
    expected = [apply_entry(alone, data) for data in entries]
    recorded = json.loads(golden.LOG_DIGESTS.read_text())[str(len(entries))]
    for replica in cluster.replicas:
        assert replica.results == expected
        assert golden.fingerprint(replica.machine) == recorded
    assert pysyncobj.syncobj.monotonicTime is pysyncobj.monotonic.monotonic
