"""``scripts/e2e backlog``: a backlog that is many times larger than the nodes' memory survives the loss of two nodes.

The leader is killed while the backlog is inserted. Then a follower is wiped and replaced by a new node behind a slow
link, while the leader takes writes and snapshots. The new node must then deliver every value, and all nodes must free
their disk space.
"""

import argparse
import hashlib
import shutil
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

import raftq
from free_ports import free_ports
from process_usage import PeakMemory, anonymous_bytes, cpu_s, directory_bytes
from tests.support.processes.cluster import ClusterProcess, until

MIB: Final = 1 << 20
BACKLOG_BYTES: Final = 4_000_000_000
VALUE_BYTES: Final = 16 << 10
BATCH: Final = 50
# The limit on each node's peak memory grows with --scale, from FIXED_MEMORY_BYTES at 0 to MAX_MEMORY_BYTES at 1.
MAX_MEMORY_BYTES: Final = 512 * MIB
FIXED_MEMORY_BYTES: Final = 160 * MIB
# Allows for a few log segments, and for deleted data that is too small to trigger a snapshot.
MAX_DRAINED_DISK_BYTES: Final = 256 * MIB
# The share of the slow link's bandwidth that new writes use during the snapshot transfer.
WRITE_SHARE: Final = 0.3
QUEUE: Final = "/backlog"
POOL: Final = Random(1).randbytes(8 * MIB)


def value_of(number: int) -> bytes:
    start = number * 7_919 % (len(POOL) - VALUE_BYTES)
    return hashlib.sha256(b"%d" % number).digest() + POOL[start : start + VALUE_BYTES - 32]


def is_drained(directory: Path) -> bool:
    return directory_bytes(directory) < MAX_DRAINED_DISK_BYTES


def log(text: str) -> None:
    sys.stdout.write(f"{time.strftime('%T')} {text}\n")
    sys.stdout.flush()


class SlowLink:
    """Forwards TCP connections to ``target``, each at a limited rate. Its threads end with the process."""

    def __init__(self, target: tuple[str, int], bytes_per_s: float) -> None:
        self._target = target
        self.bytes_per_s = bytes_per_s
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            near, _ = self._listener.accept()
            try:
                far = socket.create_connection(self._target)
            except OSError:
                near.close()
                continue
            for ends in ((near, far), (far, near)):
                ends[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self._forward, args=ends, daemon=True).start()

    def _forward(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError), target:
            while data := source.recv(256 << 10):
                target.sendall(data)
                time.sleep(len(data) / self.bytes_per_s)
            target.shutdown(socket.SHUT_RDWR)


class Scenario:
    """The steps of the run, on a started cluster of three nodes."""

    def __init__(self, cluster: ClusterProcess, tasks: int, link_bytes_per_s: float) -> None:
        self._cluster = cluster
        self._tasks = tasks
        self._link_bytes_per_s = link_bytes_per_s

    def _client(self, *ids: str) -> raftq.Client:
        return raftq.Client(self._cluster.text_url(*ids), timeout="2m")

    def fill_and_kill_leader(self) -> None:
        cluster = self._cluster
        leader = cluster.leader()
        batches = range(0, self._tasks, BATCH)
        with self._client(leader, *(id_ for id_ in cluster.nodes if id_ != leader)) as client:
            for count, first in enumerate(batches):
                if count == len(batches) * 3 // 4:
                    threading.Timer(0.01, cluster.kill, [leader]).start()  # during a request
                numbers = range(first, min(first + BATCH, self._tasks))
                client.modify(
                    inserts=[raftq.Insert(QUEUE, value_of(n), id=f"t{n}") for n in numbers]
                )
        log(f"{self._tasks:,} tasks are inserted, and the leader {leader} was killed meanwhile")
        until(lambda: not cluster[leader].is_running, f"{leader} has ended")
        cluster.start(leader)
        self._wait(lambda: self._has_caught_up(leader))
        log(f"{leader} has caught up")

    def _has_caught_up(self, id_: str) -> bool:
        own = self._cluster.status(id_)
        leader = self._cluster.status(own["leader"]) if own.get("leader") else {}
        return bool(leader) and leader["index"] - own["index"] < 10

    def _wait(self, condition: Callable[[], bool], work: Callable[[], None] | None = None) -> None:
        """Poll a condition, calling ``work`` between polls. The timeout is ample for copying the whole backlog."""
        deadline_s = (
            time.monotonic() + 300 + 10 * self._tasks * VALUE_BYTES / self._link_bytes_per_s
        )
        while not condition():
            assert time.monotonic() < deadline_s, "a node does not catch up"
            if work is not None:
                work()
            time.sleep(0.2)

    def replace_follower(self) -> None:
        cluster = self._cluster
        wiped = cluster.follower()
        cluster.kill(wiped)
        shutil.rmtree(cluster[wiped].data_dir)
        alive = [id_ for id_ in cluster.nodes if id_ != wiped]
        snapshots_before = self._count_in_logs("snapshot of entry", alive)
        port = free_ports(1)[0]
        link = SlowLink(("127.0.0.1", port), self._link_bytes_per_s)
        flags = ("--peer", f"127.0.0.1:{port}", "--peer-advertise", link.address)
        batch = max(1, round(0.2 * WRITE_SHARE * self._link_bytes_per_s / VALUE_BYTES))
        with self._client(*alive) as client:

            def write() -> None:
                for first in range(0, batch, BATCH):
                    values = map(value_of, range(first, min(first + BATCH, batch)))
                    new = client.modify(inserts=[raftq.Insert("/flow", value) for value in values])
                    client.modify(deletes=new.inserted)

            def is_voter() -> bool:
                members = client.cluster.status().members
                return any((member.id, member.role) == ("n4", "follower") for member in members)

            client.cluster.remove_member(wiped)
            joining = threading.Thread(target=cluster.join, args=("n4", alive[0], *flags))
            joining.start()
            self._wait(is_voter, write)
            joining.join()
        snapshots = self._count_in_logs("snapshot of entry", alive) - snapshots_before
        restarts = self._count_in_logs("compacted past the snapshot", alive)
        log(f"n4 has replaced {wiped}; meanwhile the others logged {snapshots} snapshots")
        assert not restarts, f"the transfer started over {restarts} times"

    def _count_in_logs(self, text: str, ids: list[str]) -> int:
        return sum(self._cluster[id_].logs().count(text) for id_ in ids)

    def verify(self) -> None:
        with self._client("n4") as client:
            found = client.cluster.verify()
            while any(member.state == "pending" for member in found.members):
                found = client.cluster.verify(found.entry)
        assert [member.state for member in found.members] == ["same"] * 3, found
        log("all three nodes have the same digest")

    def drain(self) -> None:
        missing = set(range(self._tasks))
        with self._client("n4") as client:
            while tasks := client.claim(QUEUE, limit=BATCH, lease="10m"):
                for task in tasks:
                    number = int(task.id[1:])
                    assert task.value == value_of(number), f"the value of {task.id} is wrong"
                    missing.remove(number)
                client.modify(deletes=tasks)
        assert not missing, f"{len(missing)} tasks were not delivered"
        log("n4 has delivered every value intact")

    def wait_for_space(self) -> None:
        for id_, node in self._cluster.nodes.items():
            if node.is_running:
                until(
                    partial(is_drained, node.data_dir),
                    f"{id_} has freed its disk",
                )
                disk = directory_bytes(node.data_dir) // MIB
                memory = anonymous_bytes(node.pid) // MIB
                log(
                    f"{id_}: {disk} MiB of disk, {memory} MiB of memory, {cpu_s(node.pid):.0f} s of CPU"
                )


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/e2e backlog", description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="the fraction of 4 GB to insert")
    parser.add_argument(
        "--link-mb-per-s",
        type=float,
        default=40.0,
        help="the bandwidth of the link to the new node",
    )
    given = parser.parse_args()
    max_bytes = FIXED_MEMORY_BYTES + given.scale * (MAX_MEMORY_BYTES - FIXED_MEMORY_BYTES)
    folder = Path(tempfile.mkdtemp(prefix="raftq-backlog-"))
    log(f"the nodes' data and logs are in {folder}, which stays after a failure")
    # This is the default limit on a machine with 512 MiB.
    cluster = ClusterProcess(folder, 3, "--max-stored-bytes", "128MiB")

    def pids() -> dict[str, int]:
        return {id_: node.pid for id_, node in list(cluster.nodes.items()) if node.is_running}

    with PeakMemory(pids) as memory, cluster:
        tasks = round(given.scale * BACKLOG_BYTES / VALUE_BYTES)
        scenario = Scenario(cluster, tasks, given.link_mb_per_s * 1e6)
        scenario.fill_and_kill_leader()
        scenario.replace_follower()
        scenario.verify()
        scenario.drain()
        scenario.wait_for_space()
    peaks = ", ".join(f"{id_} {peak // MIB}" for id_, peak in memory.peak_bytes.items())
    log(f"peak anonymous memory in MiB: {peaks}; the limit is {max_bytes // MIB:.0f}")
    assert max(memory.peak_bytes.values()) < max_bytes, "a node needs too much memory"
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
