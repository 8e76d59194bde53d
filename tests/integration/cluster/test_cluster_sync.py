"""No write is acknowledged before it is on the disks of a majority: seen in the nodes' system calls."""

from pathlib import Path

import pytest
from tests.support.processes.cluster import ClusterProcess
from tests.support.processes.node import child_environment
from tests.support.processes.sync_trace import Trace, read_trace, traced, unsynced
from tests.support.samples import bounded

import raftq

pytestmark = [pytest.mark.slow]

WRITES = 60
IN_FLIGHT = 20  # the second half is sent in batches: syncs are shared then
PATIENCE_S = 60.0

# A node whose disk lies: what is written is never synced, and called synced.
LYING_NODE = """
from raftq_cluster.backends.raft.storage import runners
from raftq_cluster.backends.raft.storage.runners import ThreadRunner

class Liar(ThreadRunner):
    def submit(self, job, done, only_file=None):
        super().submit(job if only_file is None else lambda: None, done)

runners.best_runner = Liar
"""
# One that has no kernel syncs, and uses the thread.
THREAD_NODE = """
from raftq_cluster.backends.raft.storage import runners
runners.AioSyncQueue.open = classmethod(lambda cls: None)
"""


def traces_of(folder: Path, count: int, patch: str = "") -> tuple[dict[str, Trace], list[str]]:
    """Insert through a follower or the only node, one by one and many at a time; give what all nodes did meanwhile."""
    env = {}
    if patch:
        (folder / "sitecustomize.py").write_text(patch)
        env["PYTHONPATH"] = f"{folder}:{child_environment()['PYTHONPATH']}"
    ids = [f"synced-{number:04}" for number in range(WRITES)]
    with ClusterProcess(folder, count, env=env) as cluster:
        pids = {name: node.pid for name, node in cluster.nodes.items()}
        url = cluster.text_url(cluster.follower() if count > 1 else cluster.leader())
        with traced(pids, folder) as files, raftq.Client(url, timeout=PATIENCE_S) as client:
            for id_ in ids[: WRITES // 2]:
                client.put("/synced", id=id_)
            for start in range(WRITES // 2, WRITES, IN_FLIGHT):
                client.put_many(
                    raftq.Insert("/synced", id=i) for i in ids[start : start + IN_FLIGHT]
                )
            client.time()  # strace notes a call when it has ended, which may be after its data has arrived
        for node in cluster.nodes.values():
            assert "sitecustomize" not in node.logs()  # Python goes on without a patch that fails
    read = {name: read_trace(file.read_text().splitlines()) for name, file in files.items()}
    return read, ids


@pytest.mark.parametrize(
    ("count", "patch"),
    [
        pytest.param(1, "", id="standalone"),
        pytest.param(3, "", id="three"),
        pytest.param(3, THREAD_NODE, id="three-without-kernel-syncs"),
        pytest.param(5, "", id="five"),
    ][: bounded(3, 4)],
)
def test_acknowledged_write_was_synced_by_majority(tmp_path: Path, count: int, patch: str) -> None:
    traces, ids = traces_of(tmp_path, count, patch)
    assert unsynced(traces, ids, majority=count // 2 + 1) == []


def test_sync_check_catches_nodes_that_skip_sync(tmp_path: Path) -> None:
    traces, ids = traces_of(tmp_path, 3, LYING_NODE)
    # Not all: what is synced for other reasons (votes, a mark each idle second) is not left out.
    assert len(unsynced(traces, ids, majority=2)) > WRITES // 4
