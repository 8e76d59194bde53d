"""Compare raftq with a work queue of NATS JetStream, on three and on five nodes, in alternating runs.

usage: nats_jetstream.py [--rounds N] [--scale X]

The connections are spread over all nodes. Each repeats a cycle of two round trips: it inserts a task, and then it
acknowledges its previous task and takes the next one in the same write. raftq runs the cycle over HTTP and over the
text protocol. NATS has one protocol, so its figure stands beside both.

Every node has a replica, and NATS has ``sync_interval: always``, so both systems sync before they acknowledge. Without
``nats-server`` 2.15 or later on the PATH, only raftq is measured. Older versions are much slower with that setting.
"""

import argparse
import asyncio
import json
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias, cast

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "lib"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import http_client
from comparison import RAFTQ, Quantity, compare, with_version

from free_ports import free_ports
from local_cluster import LocalCluster

VALUE: Final = http_client.VALUE.encode()
CONNECTIONS: Final = {3: 33, 5: 35}  # by the number of nodes
WARM_UP_S: Final = 1.0
MEASURE_S: Final = 3.0
STALL_S: Final = 60.0  # how long the last cycles of a measurement may take
MIN_VERSION: Final = (2, 15)
SKIPPED: Final = "NATS is skipped: the PATH has no nats-server {}.{} or later".format(*MIN_VERSION)
# A new NATS cluster sometimes never finds the peers for a stream. So it is replaced if a request fails for this long.
SETUP_S: Final = 12.0
MAX_STARTS: Final = 4

# Runs cycles at some addresses for some seconds, and returns their number.
Load: TypeAlias = Callable[[list[str], float], Awaitable[int]]


class Connection(asyncio.Protocol, ABC):
    """Runs cycles until ``end_s``. A subclass has the requests, and calls ``on_reply`` for each reply."""

    insert: bytes
    take: bytes

    def __init__(self, end_s: float) -> None:
        self.cycles = 0
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.acknowledgement = b""  # for the task that this connection holds
        self._end_s = end_s
        self._is_inserting = True
        self._awaited_replies = 1
        self._rest = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.transport.write(self.greeting() + self.insert)

    def connection_lost(self, error: Exception | None) -> None:
        if not self.done.done():
            self.done.set_exception(error or ConnectionError("the server closed the connection"))

    def data_received(self, data: bytes) -> None:
        *lines, self._rest = (self._rest + data).split(b"\n")
        for line in lines:
            self.on_line(line)

    def greeting(self) -> bytes:
        return b""

    @abstractmethod
    def on_line(self, line: bytes) -> None:
        """Handle a line that the server has sent."""

    def on_reply(self) -> None:
        self._awaited_replies -= 1
        if self._awaited_replies:
            return
        if self._is_inserting:
            self._awaited_replies = 2 if self.acknowledgement else 1
            self.transport.write(self.acknowledgement + self.take)
        elif time.monotonic() < self._end_s:
            self.cycles += 1
            self._awaited_replies = 1
            self.transport.write(self.insert)
        else:
            self.done.set_result(None)
            self.transport.close()
        self._is_inserting = not self._is_inserting


class TextConnection(Connection):
    """A connection of raftq's text protocol."""

    insert = b"1 enq /bench/text %d %b\n" % (len(VALUE), VALUE)
    take = b"2 deq /bench/text\n"

    def on_line(self, line: bytes) -> None:
        words = line.split(b" ", 4)
        if words[1] == b"deqed":
            self.acknowledgement = b"3 ack /bench/text %b\n" % words[3]
        elif words[1] not in (b"enqed", b"acked"):
            raise ConnectionError(f"the node responded {line[:200]!r}")
        self.on_reply()


class NatsConnection(Connection):
    """A connection of NATS. A message has a line that begins with ``MSG``, and here its body is one more line."""

    def __init__(self, end_s: float) -> None:
        super().__init__(end_s)
        self._inbox = b"_INBOX." + secrets.token_hex(6).encode()
        self._is_body_next = False
        self.insert = _request(b"tasks", self._inbox, VALUE)
        self.take = _request(b"$JS.API.CONSUMER.MSG.NEXT.TASKS.workers", self._inbox, b"1")

    def greeting(self) -> bytes:
        return _greeting(self._inbox)

    def on_line(self, line: bytes) -> None:
        # ``HMSG`` is a status, such as "no responders".
        if line.startswith((b"-ERR", b"HMSG")) or b'"error"' in line:
            raise ConnectionError(f"NATS responded {line[:200]!r}")
        if self._is_body_next:
            self._is_body_next = False
            self.on_reply()
        elif line.startswith(b"MSG"):
            self._is_body_next = True
            _, _subject, _subscription, *reply_to, _size = line.split()
            if reply_to:
                self.acknowledgement = _request(reply_to[0], self._inbox, b"+ACK")
        elif line.startswith(b"PING"):
            self.transport.write(b"PONG\r\n")


def _greeting(inbox: bytes) -> bytes:
    return b'CONNECT {"verbose":false,"headers":true,"no_responders":true}\r\nSUB %b 1\r\n' % inbox


def _request(subject: bytes, inbox: bytes, body: bytes) -> bytes:
    return b"PUB %b %b %d\r\n%b\r\n" % (subject, inbox, len(body), body)


async def line_cycles(kind: type[Connection], addresses: list[str], seconds: float) -> int:
    """A ``Load`` with connections of this kind."""
    loop = asyncio.get_running_loop()
    connect = partial(kind, time.monotonic() + seconds)
    connections = []
    for number in range(CONNECTIONS[len(addresses)]):
        host, _, port = addresses[number % len(addresses)].rpartition(":")
        _, connection = await loop.create_connection(connect, host, int(port))
        connections.append(connection)
    await asyncio.gather(*(connection.done for connection in connections))
    return sum(connection.cycles for connection in connections)


async def http_cycles(addresses: list[str], seconds: float) -> int:
    """A ``Load`` over HTTP. Like ``line_cycles``, it does not count each connection's last cycle, which ends late."""
    connections = CONNECTIONS[len(addresses)]
    return len(await http_client.drive(addresses, connections, 1, seconds)) - connections


async def rate_of(load: Load, addresses: list[str], seconds: float) -> float:
    """Return the cycles per second, after a warm-up."""
    async with asyncio.timeout(WARM_UP_S + seconds + STALL_S):
        await load(addresses, WARM_UP_S)
        return await load(addresses, seconds) / seconds


def _call_api(port: int, subject: str, document: object) -> None:
    """Send a request to JetStream's API, and repeat it until it succeeds. Raises ``TimeoutError`` after ``SETUP_S``."""
    request = _request(f"$JS.API.{subject}".encode(), b"_INBOX.api", json.dumps(document).encode())
    give_up_at_s = time.monotonic() + SETUP_S
    while time.monotonic() < give_up_at_s:
        with suppress(OSError), socket.create_connection(("127.0.0.1", port), 1) as link:
            link.sendall(_greeting(b"_INBOX.api") + request)
            with link.makefile("rb") as lines:
                if b'"created"' in next((line for line in lines if line.startswith(b"{")), b""):
                    return
        time.sleep(0.2)
    raise TimeoutError(f"NATS does not carry out {subject}")


def _start_nats(stack: ExitStack, nodes: int) -> list[str]:
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftq-bench-")))
    ports = free_ports(2 * nodes)
    addresses = [f"127.0.0.1:{port}" for port in ports]
    clients, routes = addresses[:nodes], addresses[nodes:]
    for number in range(nodes):
        urls = [f"nats://{route}" for route in routes]
        settings = {
            "server_name": f"n{number}",
            "listen": clients[number],
            "jetstream": {"store_dir": f"n{number}", "sync_interval": "always"},
            "cluster": {"name": "bench", "listen": routes[number], "routes": urls},
        }
        (folder / f"{number}.conf").write_text(json.dumps(settings))
        command = ["nats-server", "--config", f"{number}.conf", "--log", f"{number}.log"]
        stack.callback(stack.enter_context(subprocess.Popen(command, cwd=folder)).kill)
        time.sleep(0.15)  # servers that start together are slow to find each other
    stream = {"name": "TASKS", "subjects": ["tasks"], "retention": "workqueue", "storage": "file"}
    _call_api(ports[0], "STREAM.CREATE.TASKS", {**stream, "num_replicas": nodes})
    workers = {"durable_name": "workers", "ack_policy": "explicit", "num_replicas": nodes}
    consumer = {"stream_name": "TASKS", "config": workers}
    _call_api(ports[0], "CONSUMER.DURABLE.CREATE.TASKS.workers", consumer)
    time.sleep(1)  # until all servers know the consumer
    return clients


@contextmanager
def nats(nodes: int) -> Iterator[list[str]]:
    """Run a NATS cluster with a work queue and its consumer, and yield the addresses for clients."""
    for _ in range(MAX_STARTS):
        with ExitStack() as stack:
            try:
                addresses = _start_nats(stack, nodes)
            except TimeoutError:
                continue
            yield addresses
            return
    raise SystemExit("NATS does not start")


def measure(nodes: int, seconds: float, name: str) -> dict[Quantity, float]:
    """Measure a system on nodes that have seen no task before."""
    http, text = (
        Quantity(f"{nodes} nodes, cycles over {protocol}", "cycles/s")
        for protocol in ("HTTP", "text")
    )
    if name != RAFTQ:
        with nats(nodes) as addresses:
            rate = uvloop.run(rate_of(partial(line_cycles, NatsConnection), addresses, seconds))
        return {http: rate, text: rate}
    with (
        tempfile.TemporaryDirectory(prefix="raftq-bench-") as parent,
        LocalCluster(Path(parent) / "data", nodes) as cluster,
    ):
        text_cycles = partial(line_cycles, TextConnection)
        return {
            http: uvloop.run(rate_of(http_cycles, cluster.addresses("http"), seconds)),
            text: uvloop.run(rate_of(text_cycles, cluster.addresses("text"), seconds)),
        }


def suitable_nats() -> list[str]:
    """Return the name of the installed NATS with its version, or no name if it is missing or too old."""
    if not shutil.which("nats-server"):
        return []
    name = with_version("NATS", "nats-server", "--version")
    version = tuple(map(int, name.split()[1].split(".")))
    return [name] if version >= MIN_VERSION else []


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--scale", type=float, default=1.0, help="of the time of each measurement")
    given = parser.parse_args()
    # Exit cleanly on SIGTERM, so that the servers are stopped too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("ended"))
    others = suitable_nats()
    rows = [
        row
        for nodes in CONNECTIONS
        for row in compare(others, partial(measure, nodes, MEASURE_S * given.scale), given.rounds)
    ]
    print(json.dumps(rows if others else [{**row, "note": SKIPPED} for row in rows]))


if __name__ == "__main__":
    main()
