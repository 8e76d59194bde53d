"""``docs/examples/webhooks.py`` delivers each event in order to the healthy endpoints, beside those that time out."""

import runpy
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import groupby
from pathlib import Path
from typing import Any, Final

import psycopg
import pytest

from tests.support.postgres.server import fresh_flags, shared_server
from tests.support.processes.cluster import WAIT_S, ClusterProcess, until
from tests.support.processes.node import REPOSITORY, NodeProcess, child_environment

SOURCE: Final = (REPOSITORY / "docs/examples/webhooks.py").read_text()
HEALTHY: Final = [f"healthy-{number}" for number in range(200)]
DEAD: Final = [f"dead-{number}" for number in range(50)]
SLOTS: Final = 16  # in each of two workers, so that the dead endpoints outnumber them
# The next release passes a new parameter, so the old workers cannot run its jobs.
NEXT_RELEASE: Final = {
    "deliver(endpoint_id: int, event: str)": "deliver(endpoint_id: int, event: str, version: int = 1)",
    ".enqueue(endpoint_id, event)": ".enqueue(endpoint_id, event, 2)",
}


class Endpoints(ThreadingHTTPServer):
    """Records the events and delivery ids that each endpoint gets."""

    request_queue_size = 256

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.received: dict[str, list[tuple[int, str]]] = {name: [] for name in DEAD + HEALTHY}

    def count_with(self, event: int) -> int:
        return sum(event in dict(self.received[name]) for name in HEALTHY)


class _Handler(BaseHTTPRequestHandler):
    server: Endpoints

    def do_POST(self) -> None:
        name, body = self.path[1:], self.rfile.read(int(self.headers["Content-Length"]))
        self.server.received[name].append((int(body), self.headers["Webhook-Id"]))
        with suppress(ConnectionError):
            if name in DEAD:
                self.rfile.read()  # until the worker gives up
                return
            self.send_response(204)
            self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


class Sender:
    """The application's database, its producer and its workers."""

    def __init__(self, stack: ExitStack, environment: dict[str, str], dsn: str) -> None:
        self._stack, self._environment = stack, child_environment(environment)
        self._publish = "publish_on_postgres" if dsn else "publish"
        self.install(SOURCE)
        self.db: Any = psycopg.connect(dsn) if dsn else self._example["connect"]()
        stack.enter_context(closing(self.db))
        if dsn:
            self.db.execute("CREATE TEMPORARY TABLE endpoints (id integer)")

    def add_endpoints(self, urls: list[str]) -> None:
        """The example's workers read the URLs from SQLite on either backend."""
        with closing(self._example["connect"]()) as db, db:
            db.executemany("INSERT INTO endpoints (id, url) VALUES (?, ?)", enumerate(urls, 1))
        if isinstance(self.db, psycopg.Connection):
            self.db.execute("INSERT INTO endpoints SELECT generate_series(1, %s)", [len(urls)])
            self.db.commit()

    def install(self, source: str) -> None:
        Path("webhooks.py").write_text(source)
        self._example = runpy.run_path("webhooks.py")
        self._stack.enter_context(self._example["app"].client)

    def publish(self, events: range) -> None:
        for event in events:
            self._example[self._publish](self.db, "-1")
            self.db.rollback()
            self._example[self._publish](self.db, str(event))
            self.db.commit()

    def start_worker(self) -> subprocess.Popen[bytes]:
        words = ("raftq.cli", "work", "webhooks", "--concurrency", str(SLOTS))
        with Path("workers.log").open("ab") as log:
            worker = subprocess.Popen(
                [sys.executable, "-m", *words], env=self._environment, stdout=log, stderr=log
            )
        self._stack.callback(worker.wait)
        self._stack.callback(worker.kill)
        return worker


@pytest.fixture
def endpoints() -> Iterator[Endpoints]:
    with Endpoints() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(params=["raft", "postgres"])
def sender(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Sender]:
    with ExitStack() as stack:
        if request.param == "raft":
            cluster = stack.enter_context(ClusterProcess(tmp_path, 3))
            dsn, environment = "", {"RAFTQ_URL": cluster.text_url()}
        else:
            flags = stack.enter_context(fresh_flags(shared_server()))
            node = stack.enter_context(NodeProcess(tmp_path / "node", *flags))
            dsn, schema = shared_server().dsn, flags[flags.index("--postgres-schema") + 1]
            environment = {"RAFTQ_URL": node.text_url, "RAFTQ_POSTGRES_SCHEMA": schema}
        monkeypatch.chdir(tmp_path)
        monkeypatch.delenv("HTTPS_PROXY", raising=False)
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        yield Sender(stack, environment, dsn)


def test_example_delivers_in_order_through_kill_and_deploy(
    endpoints: Endpoints, sender: Sender
) -> None:
    base_url = f"http://127.0.0.1:{endpoints.server_port}"
    sender.add_endpoints([f"{base_url}/{name}" for name in endpoints.received])
    workers = [sender.start_worker(), sender.start_worker()]
    sender.publish(range(4))
    until(lambda: endpoints.count_with(1) > 0, "deliveries are under way")

    workers[0].kill()
    workers[0] = sender.start_worker()
    until(lambda: endpoints.count_with(3) == len(HEALTHY), "the first events arrive")

    source = SOURCE
    for old, new in NEXT_RELEASE.items():
        assert old in source
        source = source.replace(old, new)
    sender.install(source)
    for worker, events in zip(workers, (range(4, 8), range(8, 12)), strict=True):
        sender.start_worker()
        sender.publish(events)
        until(lambda it=events[0]: endpoints.count_with(it) > 0, "deliveries go on")
        worker.terminate()
        assert worker.wait(WAIT_S) == 0
    until(lambda: endpoints.count_with(11) == len(HEALTHY), "all events arrive")

    repeated = []
    for name in HEALTHY:
        deliveries = [(it[0], len(list(same))) for it, same in groupby(endpoints.received[name])]
        assert [event for event, _ in deliveries] == list(range(12)), name
        repeated += [event for event, count in deliveries if count > 1]
    assert max(repeated, default=0) < 4
    assert {event for name in DEAD for event, _ in endpoints.received[name]} == {0}
    assert all(endpoints.received[name] for name in DEAD)
