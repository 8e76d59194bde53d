"""Send pipelined requests to three leaking nodes that hold a large backlog, and watch their memory.

The requests come at a fixed rate, and nothing retries them. The run fails if one gets an error, if two nodes collect in
the same turn, or if a node's memory has no plateau.
"""

import argparse
import json
import shutil
import socket
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

import raftq
from process_usage import anonymous_bytes
from raftq_cluster.service.leak_collector import BEGIN_BY_MS, TURN_MS
from tests.e2e.leaks.leaking_raftqd import CYCLE_BYTES
from tests.support.processes.cluster import WAIT_S, ClusterProcess
from tests.support.processes.node import NodeProcess

MIB: Final = 1 << 20
NODES: Final = 3
BACKLOG_TASKS: Final = 200_000
REQUESTS: Final = 1_000_000
REQUESTS_PER_S: Final = 2_000
BATCH: Final = 50  # pipelined requests
# A node may just miss its turn, and then leaks for one more round of turns.
TOLERANCE_BYTES: Final = REQUESTS_PER_S * CYCLE_BYTES * TURN_MS // 1_000


class Result(NamedTuple):
    """What the client of one node has seen."""

    memory_bytes: list[int]  # after each insert, claim and deletion of a batch
    slowest_s: float


class Connection:
    """Sends a batch of requests, and waits for their responses."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket, self._responses = sock, sock.makefile("rb")
        self.slowest_s = 0.0

    def exchange(self, requests: list[bytes], expected: bytes) -> list[bytes]:
        """Return the number of the task in each response, which must have the word ``expected``."""
        began_s = time.monotonic()
        self._socket.sendall(b"".join(b"%d %b\n" % pair for pair in enumerate(requests)))
        responses = [self._responses.readline().split() for _ in requests]
        self.slowest_s = max(self.slowest_s, time.monotonic() - began_s)
        failed = [b" ".join(words) for words in responses if words[1:2] != [expected]]
        assert not failed, f"{len(failed)} requests have failed, such as {failed[0]!r}"
        return [words[3] for words in responses]


def send_requests(id_: str, node: NodeProcess) -> Result:
    queue, memory_bytes, began_s = id_.encode(), [], time.monotonic()
    with socket.create_connection(node.text, timeout=WAIT_S) as sock:
        connection = Connection(sock)
        for sent in range(0, REQUESTS // NODES, 3 * BATCH):
            time.sleep(max(0, began_s + sent * NODES / REQUESTS_PER_S - time.monotonic()))
            connection.exchange([b"enq %b 1 x" % queue] * BATCH, b"enqed")
            numbers = connection.exchange([b"deq %b" % queue] * BATCH, b"deqed")
            connection.exchange([b"ack %b %b" % (queue, it) for it in numbers], b"acked")
            memory_bytes.append(anonymous_bytes(node.pid))
    return Result(memory_bytes, connection.slowest_s)


def collections_of(node: NodeProcess) -> list[dict[str, Any]]:
    return [json.loads(it) for it in node.logs().splitlines() if "collected the whole heap" in it]


def check_node(cluster: ClusterProcess, id_: str, result: Result) -> None:
    memory, collections = result.memory_bytes, collections_of(cluster[id_])
    first_peak, second_peak = max(memory[: len(memory) // 2]), max(memory[len(memory) // 2 :])
    sys.stdout.write(
        f"{id_}: {memory[0] // MIB} MiB at the start, at most {first_peak // MIB} in the first half"
        f" and {second_peak // MIB} in the second; pauses of {[it['pause_ms'] for it in collections]} ms;"
        f" the slowest batch took {result.slowest_s:.2f} s\n"
    )
    assert second_peak < first_peak + TOLERANCE_BYTES, f"the memory of {id_} keeps growing"
    metrics = cluster.page(id_, "/metrics").splitlines()
    [counted] = [it for it in metrics if it.startswith("raftq_heap_collections_total")]
    assert float(counted.split()[-1]) >= len(collections) > 1, counted


def check_turns(cluster: ClusterProcess) -> None:
    starts_ms = sorted(
        1_000 * datetime.fromisoformat(collection["ts"]).timestamp() - collection["pause_ms"]
        for node in cluster.nodes.values()
        for collection in collections_of(node)
    )
    gap_ms = min(later - earlier for earlier, later in pairwise(starts_ms))
    assert gap_ms > TURN_MS - BEGIN_BY_MS, f"two nodes began to collect within {gap_ms:.0f} ms"


def main() -> int:
    argparse.ArgumentParser(prog="scripts/e2e leaks", description=__doc__).parse_args()
    folder = Path(tempfile.mkdtemp(prefix="raftq-leaks-"))
    sys.stdout.write(f"the nodes' data and logs are in {folder}, which stays after a failure\n")
    program = "tests.e2e.leaks.leaking_raftqd"
    with ClusterProcess(folder, NODES, "--log-format", "json", program=program) as cluster:
        with raftq.Client(cluster.text_url()) as client:
            for _ in range(BACKLOG_TASKS // 1_000):
                client.modify(inserts=[raftq.Insert("/backlog", b"")] * 1_000)
        with ThreadPoolExecutor(NODES) as pool:
            clients = {
                id_: pool.submit(send_requests, id_, node) for id_, node in cluster.nodes.items()
            }
        for id_, sending in clients.items():
            check_node(cluster, id_, sending.result())
        check_turns(cluster)
        term = cluster.answer_of("n1")["term"]
        sys.stdout.write(
            f"none of {REQUESTS:,} requests has failed; the cluster is in term {term}\n"
        )
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
