"""A producer and workers behind a real proxy, which spreads their requests over three nodes.

The job has one attempt, and is dead-lettered if its lease expires, as the manual recommends for payments. No outage is
as long as a lease, so every job must run exactly once.
"""

import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.request import urlopen

import pytest

from raftq import App, Client
from tests.e2e.proxies import shop
from tests.support.processes.cluster import WAIT_S, ClusterProcess, until
from tests.support.processes.node import child_environment
from tests.support.processes.proxies import Proxy

QUEUE: Final = shop.charge.queue
COMMANDS: Final = {
    "python": [sys.executable, "-m", "raftq", "work", shop.__name__, "--concurrency", "16"],
    "typescript": ["node", str(Path(__file__).with_name("worker.ts"))],
}
RESTARTS: Final = 4
WORKERS: Final = 2
PAUSE_S: Final = 0.02  # between the producer's calls


class Workers:
    """Worker processes, which append their runs to one file. ``direct`` bypasses the proxy."""

    def __init__(self, command: list[str], url: str, direct: Client, output: Path) -> None:
        self._command = command
        self._url = url
        self._direct = direct
        self._output = output
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self) -> None:
        """Start a worker, and wait for its first claim."""
        known = self._names()
        with self._output.open("a") as output:
            env = child_environment({"RAFTQ_URL": self._url})
            self.processes.append(subprocess.Popen(self._command, env=env, stdout=output))
        until(lambda: bool(self._names() - known), "the new worker claims")

    def stop_oldest(self) -> None:
        self.processes[0].terminate()
        assert self.processes[0].wait(WAIT_S) == 0
        del self.processes[0]

    def runs(self) -> Counter[int]:
        """Return how often each order has run."""
        lines = self._output.read_text("utf-8").splitlines()
        return Counter(int(line.split()[1]) for line in lines if line.startswith("ran "))

    def _names(self) -> set[str]:
        return {worker.name for worker in self._direct.diagnostics.workers()}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterProcess]:
    with ClusterProcess(tmp_path_factory.mktemp("cluster"), 3) as cluster:
        yield cluster


@pytest.fixture
def direct(cluster: ClusterProcess) -> Iterator[Client]:
    with Client(cluster.text_url()) as client:
        client.configure(QUEUE, max_expired_leases=1)
        yield client
        for queue in client.queues():
            client.delete_tasks(queue=queue.name, force=True)


@pytest.fixture(params=["nginx", "haproxy", "traefik"])
def proxy(
    request: pytest.FixtureRequest, cluster: ClusterProcess, tmp_path: Path
) -> Iterator[Proxy]:
    with Proxy(request.param, tmp_path, [node.http for node in cluster.nodes.values()]) as proxy:
        until_routed(proxy)
        yield proxy


@pytest.fixture(params=COMMANDS)
def workers(
    request: pytest.FixtureRequest, proxy: Proxy, direct: Client, tmp_path: Path
) -> Iterator[Workers]:
    workers = Workers(COMMANDS[request.param], proxy.url, direct, tmp_path / "runs")
    try:
        for _ in range(WORKERS):
            workers.start()
        yield workers
    finally:
        for process in workers.processes:
            process.kill()
            process.wait()


def until_routed(proxy: Proxy) -> None:
    """Wait until the proxy reaches a node, because a new client takes a 404 for a wrong URL."""

    def is_routed() -> bool:
        with suppress(OSError), urlopen(f"{proxy.url}/livez", timeout=WAIT_S):
            return True
        return False

    until(is_routed, "the proxy has its routes")


def produce(url: str, stop: threading.Event) -> int:
    """Enqueue orders 0, 1, ... until ``stop`` is set, and return their number."""
    count = 0
    with Client(url) as client:
        charge = App("/shop", client).job(shop.charge.function)
        while not stop.wait(PAUSE_S):
            charge.enqueue(count, count * 37 % 800)
            count += 1
    return count


def test_every_job_runs_once_while_proxy_and_workers_restart(proxy, workers, direct):
    stop = threading.Event()
    with ThreadPoolExecutor() as threads:
        producer = threads.submit(produce, proxy.url, stop)
        try:
            for _ in range(RESTARTS):
                target = len(workers.runs()) + 20
                until(
                    lambda target=target: producer.done() or len(workers.runs()) >= target,
                    "jobs run",
                )
                proxy.restart()
                until_routed(proxy)
                workers.start()
                workers.stop_oldest()
        finally:
            stop.set()
    orders = range(producer.result())
    until(lambda: not direct.tasks(QUEUE, limit=1), "the queue is empty")
    assert [task.err for task in direct.tasks(f"{QUEUE}/err")] == []
    assert workers.runs() == Counter(orders)


def test_stopped_workers_take_no_job(workers, direct):
    for _ in range(WORKERS):
        workers.stop_oldest()
    for order in range(WORKERS):
        direct.put(QUEUE, {"order": order, "duration_ms": 0})
    assert [task.claims for task in direct.tasks(QUEUE)] == [0] * WORKERS
