"""Measure how long operations block the event loop of a node with very many queues.

usage: many_queues.py [--queues N] [--only WORD] [--postgres DSN]

Runs nodes in threads of this process, fills the first one, and then runs these sequentially: settings, listings,
metrics, a snapshot, an import. Each figure is the longest CPU time that one callback of the event loop took meanwhile.
CPU time does not depend on how busy the machine is. Other requests wait as long.
"""

import argparse
import asyncio
import json
import sys
import tempfile
import threading
import time
import urllib.parse
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median
from typing import Any, Self

from raftq_cluster.backends.raft.snapshots import compaction
from raftq_cluster.config.settings import KIB, Address, Settings
from raftq_cluster.node import Node, NodeInfo
from raftq_cluster.observability import logs
from raftq_cluster.process.main import settle_memory

BATCH = 1_000  # the node's limit per request
SETTLE_S = 0.3
ROUNDS = 3  # of each request; the figure is the median
ANY_PORT = Address("127.0.0.1", 0)

longest_s: defaultdict[int, float] = defaultdict(float)  # thread -> CPU time


def measure_callbacks() -> None:
    """Note the CPU time of all callbacks from now on."""
    run = asyncio.events.Handle._run  # noqa: SLF001 - a loop has no hook for it

    def measured(handle: asyncio.events.Handle) -> None:
        began_s = time.thread_time()
        run(handle)
        took_s = time.thread_time() - began_s
        thread = threading.get_ident()
        longest_s[thread] = max(longest_s[thread], took_s)

    asyncio.events.Handle._run = measured  # type: ignore[method-assign,assignment] # noqa: SLF001 - likewise


class RunningNode:
    """A node with an event loop and a thread of its own."""

    def __init__(self, folder: Path, join: str = "", dsn: str = "") -> None:
        self._settings = Settings(
            data_dir=str(folder), http=ANY_PORT, text=ANY_PORT, peer=ANY_PORT, join=join,
            drain_ms=0, snapshot_bytes=KIB, backend="postgres" if dsn else "raft", postgres_dsn=dsn,
        )  # fmt: skip
        self._is_ready = threading.Event()
        self.thread = threading.Thread(target=lambda: asyncio.run(self._run()), daemon=True)

    async def _run(self) -> None:
        self._loop, self._stopping = asyncio.get_running_loop(), asyncio.Event()
        await Node(self._settings, self._stopping).run(self._tell)

    def _tell(self, facts: NodeInfo) -> None:
        self.facts = facts
        self._is_ready.set()

    def __enter__(self) -> Self:
        self.thread.start()
        assert self._is_ready.wait(60)
        settle_memory()
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._stopping.set)
        self.thread.join()

    def ask(self, method: str, path: str, document: Any = None, **query: Any) -> bytes:
        """Send a request and return the body of the response."""
        url = f"http://{self.facts.http}{path}?{urllib.parse.urlencode(query, doseq=True)}"
        is_file = isinstance(document, bytes)
        body = document if is_file else None if document is None else json.dumps(document).encode()
        kind = "application/vnd.raftq.export" if is_file else "application/json"
        request = urllib.request.Request(url, body, {"Content-Type": kind}, method=method)
        with urllib.request.urlopen(request, timeout=300) as answer:
            found: bytes = answer.read()
        return found

    def longest_ms(self, action: Callable[[], object]) -> float:
        """Return the longest CPU time of a callback while something is done."""
        time.sleep(SETTLE_S)  # what went before is over
        thread = self.thread.ident or 0
        longest_s[thread] = 0.0
        action()
        time.sleep(SETTLE_S)
        return 1e3 * longest_s[thread]


def fill(node: RunningNode, queues: int) -> None:
    """Put a task into each queue, a doc into as many sets, and some idempotency keys."""
    space = "/docs"
    for first in range(0, queues, BATCH):
        numbers = range(first, first + BATCH)
        names = [f"/shop/{number:06}/mail" for number in numbers]
        node.ask("POST", "/v1/modify", {"inserts": [{"queue": name, "value": 1} for name in names]})
        docs = [{"namespace": space, "key": f"{number:06}", "value": 1} for number in numbers]
        node.ask("POST", "/v1/modify", {"doc_inserts": docs})


def snapshot(node: RunningNode) -> None:
    """Let a snapshot begin with the next log entry."""
    usual, compaction.MAX_ENTRIES_BETWEEN = compaction.MAX_ENTRIES_BETWEEN, 1  # type: ignore[misc]
    node.ask("POST", "/v1/forget", {"keys": ["none"]})
    time.sleep(0.05)
    compaction.MAX_ENTRIES_BETWEEN = usual  # type: ignore[misc]
    time.sleep(2)


def cases(node: RunningNode) -> Iterator[tuple[str, Callable[[], object]]]:
    """Yield the requests for a full node."""

    def get(path: str, **query: Any) -> Callable[[], object]:
        return lambda: node.ask("GET", path, **query)

    def configure(**fields: Any) -> Callable[[], object]:
        return lambda: node.ask("PUT", "/v1/settings", fields)

    yield "nothing happens", lambda: None
    yield "settings of a pattern for all queues", configure(pattern="/shop/*", lease_ms=7_000)
    yield "settings of a pattern are removed", configure(pattern="/shop/*")
    yield "settings of one queue", configure(pattern="/shop/000001/mail", lease_ms=7_000)
    yield "keys are forgotten", lambda: node.ask("POST", "/v1/forget", {"keys": [str(n) for n in range(1_000)]})  # fmt: skip
    yield "GET /metrics", get("/metrics")
    yield "GET /v1/problems", get("/v1/problems")
    yield "all queues are paused", configure(pattern="*", paused=True)
    yield "GET /v1/problems, if all queues are paused", get("/v1/problems")
    yield "all queues are resumed", configure(pattern="*")
    yield "GET /v1/queues", get("/v1/queues")
    yield "GET /v1/queues, with a prefix", get("/v1/queues", prefix="/shop/05")
    yield "GET /v1/queues, with 100 prefixes", get("/v1/queues", prefix=[f"/x{n}" for n in range(100)])  # fmt: skip
    yield "GET /v1/queues, 100,000 of them", get("/v1/queues", limit=100_000)
    yield "GET /v1/queues, the largest 10,000", get("/v1/queues", sort="tasks", limit=10_000)
    yield "GET /v1/durations", get("/v1/durations")
    yield "GET /v1/series", get("/v1/series")
    yield "GET /v1/failures", get("/v1/failures")
    yield "GET /v1/events, all", get("/v1/events", after="0", limit=10_000)
    yield "GET /v1/events, of a prefix", get("/v1/events", after="0", prefix="/none")
    yield "GET /v1/events, of 100 prefixes", get("/v1/events", after="0", prefix=[f"/x{n}" for n in range(100)])  # fmt: skip
    yield "GET /v1/events, counts", get("/v1/events", after="0", kind="counts")
    yield "GET /v1/tasks/ID/events", get("/v1/tasks/none/events")
    yield "GET /v1/namespaces", get("/v1/namespaces")
    yield "GET /v1/docs", get("/v1/docs", namespace="/docs")
    yield "GET /v1/docs, 10,000 of them", get("/v1/docs", namespace="/docs", limit=10_000)
    yield "a snapshot", lambda: snapshot(node)


def main() -> None:
    logs.configure("warning")  # stdout is for the figures
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--queues", type=int, default=100_000)
    parser.add_argument("--only", default="", help="measure only what has this word in its name")
    parser.add_argument(
        "--postgres", default="", metavar="DSN", help="a database after raftqd pg init"
    )
    given = parser.parse_args()
    sys.setswitchinterval(0.0005)  # as a node sets it
    measure_callbacks()
    figures: list[dict[str, Any]] = []

    def note(name: str, rounds_ms: list[float]) -> None:
        value = round(median(rounds_ms), 1)
        print(f"{value:8.1f} ms  {name}", file=sys.stderr, flush=True)
        figures.append({"name": f"longest callback: {name}", "value": value, "unit": "ms", "better": "lower"})  # fmt: skip

    with tempfile.TemporaryDirectory(prefix="raftq-queues-") as directory:
        folder = Path(directory)
        with RunningNode(folder / "n1", dsn=given.postgres) as node:
            note("a node is filled", [node.longest_ms(lambda: fill(node, given.queues))])
            for name, action in cases(node):
                if given.only in name:
                    note(name, [node.longest_ms(action) for _ in range(ROUNDS)])
            if given.only in "an import" and not given.postgres:
                file = node.ask("GET", "/v1/backup")
                with RunningNode(folder / "n3") as empty:
                    note("an import", [empty.longest_ms(lambda: empty.ask("POST", "/v1/import", file))])  # fmt: skip
            if given.only in "a node joins and installs a snapshot" and not given.postgres:
                snapshot(node)
                with RunningNode(folder / "n2", join=node.facts.peer) as joined:
                    wait_for(joined, given.queues)
                    longest_ms = 1e3 * longest_s[joined.thread.ident or 0]  # since it was started
                    note("a node joins and installs a snapshot", [longest_ms])
    print(json.dumps(figures))


def wait_for(node: RunningNode, queues: int) -> None:
    """Wait until a node has the last queue."""
    name = f"/shop/{queues - 1:06}/mail"
    while name.encode() not in node.ask("GET", "/v1/queues", exact=name, consistency="stale"):
        time.sleep(1)


if __name__ == "__main__":
    main()
