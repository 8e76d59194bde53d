"""Measure a node's CPU time per insert, over HTTP, SQS and the text protocol, and compare with a bare aiohttp handler.

usage: http_cpu.py [--connections N] [--seconds S] [--rounds N]

The bare handler reads the body and returns a constant, so it shows what aiohttp itself costs. The text protocol shows
what an insert costs without HTTP. Each connection has one request in flight, and the cases alternate, because
the speed of a machine changes.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from statistics import median
from typing import cast

import uvloop
from aiohttp import web

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

from http_client import VALUE, request

from local_cluster import LocalCluster

QUEUE = "/bench/insert"
TICKS_A_SECOND = os.sysconf("SC_CLK_TCK")
HTTP = request("/v1/modify", {"inserts": [{"queue": QUEUE, "value": VALUE}]})
TEXT = f"1 enq {QUEUE} {len(VALUE)} {VALUE}\n".encode()
INVOCATION = b"INVOCATION"
INVOCATIONS = count()


def sqs_request(action: str, document: object) -> bytes:
    """Return a request with the headers of an SDK. Each use must replace ``INVOCATION``."""
    headers = (
        f"X-Amz-Target: AmazonSQS.{action}\r\namz-sdk-invocation-id: {INVOCATION.decode()}\r\n"
        "amz-sdk-request: attempt=1; max=3\r\nX-Amz-Date: 20260101T000000Z\r\n"
        "Authorization: AWS4-HMAC-SHA256 Credential=key/20260101/us-east-1/sqs/aws4_request,"
        f" SignedHeaders=content-type;host;x-amz-date;x-amz-target, Signature={'0' * 64}\r\n"
        "Content-Type: application/x-amz-json-1.0"
    )
    return request("/", document).replace(b"Content-Type: application/json", headers.encode())


SQS_CREATE = sqs_request("CreateQueue", {"QueueName": "bench"})
SQS = sqs_request(
    "SendMessage", {"QueueUrl": "http://bench/0/bench", "MessageBody": json.dumps(VALUE)}
)


class Connection(asyncio.Protocol):
    """Sends the same request repeatedly until told to stop."""

    def __init__(self, message: bytes, end_s: float) -> None:
        self._loop = asyncio.get_running_loop()
        self.done: asyncio.Future[None] = self._loop.create_future()
        self.answers = 0
        self._message = message
        self._end_s = end_s
        self._buffer = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._send()

    def _send(self) -> None:
        self._transport.write(self._message.replace(INVOCATION, b"%036d" % next(INVOCATIONS)))

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        if not self._is_whole():
            return
        if not self._buffer.startswith((b"HTTP/1.1 200", b"1 enqed")):
            self.done.set_exception(ConnectionError(f"the server responded {self._buffer[:500]!r}"))
            return
        self._buffer = b""
        self.answers += 1
        if self._loop.time() < self._end_s:
            self._send()
        else:
            self.done.set_result(None)
            self._transport.close()

    def connection_lost(self, error: Exception | None) -> None:
        if not self.done.done():
            self.done.set_exception(error or ConnectionError("the server closed the connection"))

    def _is_whole(self) -> bool:
        if self._message is TEXT:
            return self._buffer.endswith(b"\n")
        head, found, body = self._buffer.partition(b"\r\n\r\n")
        length = head.lower().partition(b"content-length:")[2].partition(b"\r\n")[0]
        return bool(found) and len(body) >= int(length)


async def drive(address: str, message: bytes, connections: int, seconds: float) -> int:
    """Keep all connections busy for a time; return the number of responses."""
    loop = asyncio.get_running_loop()
    host, _, port = address.rpartition(":")
    end_s = loop.time() + seconds
    made = [
        (await loop.create_connection(lambda: Connection(message, end_s), host, int(port)))[1]
        for _ in range(connections)
    ]
    await asyncio.gather(*(connection.done for connection in made))
    return sum(connection.answers for connection in made)


def cpu_s(pid: int) -> float:
    """The CPU time of a process up to now."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS_A_SECOND


async def serve_bare() -> None:
    """Serve the bare handler until the process is ended; print its address."""

    async def answer(request: web.Request) -> web.Response:
        await request.read()
        return web.Response(body=b"{}", content_type="application/json")

    application = web.Application()
    application.router.add_post("/v1/modify", answer)
    runner = web.AppRunner(application, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    host, port = runner.addresses[0]
    print(f"{host}:{port}", flush=True)
    await asyncio.Event().wait()


@contextmanager
def bare_server() -> Iterator[tuple[str, int]]:
    """Return the address and the process id of a server with the bare handler."""
    command = [sys.executable, __file__, "--serve-bare"]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        try:
            yield process.stdout.readline().decode().strip(), process.pid
        finally:
            process.terminate()


def measure(connections: int, seconds: float, rounds: int) -> dict[str, list[float]]:
    """Return the CPU time of each server for a request, in microseconds, one for each round."""
    took_us: dict[str, list[float]] = {"bare": [], "http": [], "sqs": [], "text": []}
    with (
        tempfile.TemporaryDirectory(prefix="raftq-http-cpu-") as folder,
        LocalCluster(Path(folder) / "data", 1) as cluster,
        bare_server() as (bare_address, bare_pid),
    ):
        node = cluster["n1"]
        servers = {
            "bare": (bare_address, HTTP, bare_pid),
            "http": (node.facts["http"], HTTP, node.pid),
            "sqs": (node.facts["http"], SQS, node.pid),
            "text": (node.facts["text"], TEXT, node.pid),
        }
        uvloop.run(drive(node.facts["http"], SQS_CREATE, 1, 0))
        for number in range(rounds + 1):
            for name, (address, message, pid) in servers.items():
                before_s = cpu_s(pid)
                answers = uvloop.run(drive(address, message, connections, seconds))
                if number:  # the first round warms up
                    took_us[name].append(1e6 * (cpu_s(pid) - before_s) / answers)
    return took_us


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--connections", type=int, default=32)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--serve-bare", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.serve_bare:
        uvloop.run(serve_bare())
        return
    took_us = measure(given.connections, given.seconds, given.rounds)
    names = {
        "http": "an insert over HTTP",
        "sqs": "a send over SQS",
        "text": "an insert over the text protocol",
        "bare": "a bare aiohttp handler",
    }
    figures = [
        {"name": f"CPU time of {what}", "value": median(took_us[name]), "unit": "µs", "better": "lower"}
        for name, what in names.items()
    ]  # fmt: skip
    for name, base in (("http", "bare"), ("sqs", "http")):
        ratio = median(
            case_us / other for case_us, other in zip(took_us[name], took_us[base], strict=True)
        )
        what = f"CPU time of {names[name]}, against {names[base]}"
        figures.append({"name": what, "value": ratio, "unit": "times", "better": "lower"})
    print(json.dumps(figures, ensure_ascii=False))


if __name__ == "__main__":
    main()
