"""Real nodes whose small disks another program has nearly filled."""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest
from tests.chaos.disks import Disk, can_mount
from tests.support import requirements
from tests.support.processes.cluster import ClusterProcess

import raftq
from raftq_cluster.backends.raft.storage.segments import SEGMENT_BYTES
from raftq_cluster.service.quotas.failures import CUT_MARK, MAX_SHORT_ERROR_BYTES

pytestmark = [pytest.mark.slow, pytest.mark.weekly, pytest.mark.timeout(600)]

LEFT_BYTES: Final = 24 << 20
TASKS: Final = 8_000  # more than can keep their cut error texts in ``LEFT_BYTES``
BATCH: Final = 100
LOG: Final = "x" * 4_000


@pytest.fixture
def disks(tmp_path: Path) -> Iterator[list[Disk]]:
    if not can_mount(tmp_path):
        requirements.missing("the privilege to mount", "sudo scripts/test --all")
    with ExitStack() as stack:
        disks = [
            Disk(tmp_path / f"{node}-disk", tmp_path / node, is_mounted=True)
            for node in ("n1", "n2", "n3")
        ]
        for disk in disks:
            stack.enter_context(closing(disk)).open()
        yield disks


def fail_all(url: str) -> list[str]:
    """Move all tasks to the dead-letter queue, and return the error texts that were stored."""
    texts = []
    with raftq.Client(url, timeout="10s") as client:
        while tasks := client.claim("/q", limit=BATCH, lease="15s"):
            changes = [task.change(queue="/q/err", err="e" * 2_000) for task in tasks]
            texts += [task.err for task in client.modify(changes=changes).changed]
    return texts


def write_log(client: raftq.Client, size_bytes: int) -> None:
    """Let the log grow, as repeating jobs do, without adding to the tasks."""
    for _ in range(size_bytes // (BATCH * len(LOG))):
        tasks = client.claim("/q/err", limit=BATCH, wait="10s")
        client.modify(changes=[replace(task.change(delay=0), log=LOG) for task in tasks])


def test_cluster_drains_after_failures_have_used_the_spare_reserve(
    tmp_path: Path, disks: list[Disk]
) -> None:
    with ClusterProcess(tmp_path, 3) as cluster, raftq.Client(cluster.text_url()) as client:
        client.put_many(raftq.Insert("/q", number) for number in range(TASKS))
        cluster.kill()  # so that no node acts on an earlier measurement
        for disk in disks:
            disk.fill(LEFT_BYTES)
        cluster.start()
        texts = fail_all(cluster.text_url())
        assert len(texts) == TASKS
        unmarked = [text for text in texts if not text.endswith(CUT_MARK)]
        assert 0 < len(unmarked) < TASKS
        assert all(len(text.encode()) <= MAX_SHORT_ERROR_BYTES for text in unmarked)

        # This much log fits only if the nodes take snapshots.
        write_log(client, 3 * SEGMENT_BYTES)
        cluster.kill()
        cluster.start()

        values = []
        while len(values) < TASKS:
            tasks = client.claim("/q", "/q/err", limit=BATCH, wait="10s")
            client.modify(deletes=tasks)
            values += [task.value for task in tasks]
        assert sorted(values) == [*range(TASKS)]
