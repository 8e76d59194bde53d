"""Measure a client's latency while another client sends as much load as it can.

usage: noisy_neighbor.py [--seconds S] [--only WORD]

A node with tokens serves two clients. The normal one inserts, claims and deletes tasks sequentially. The greedy one
has a token of its own, and keeps 16 requests in flight on each of 16 connections. Each figure is the 95th percentile of
the normal client's latency.
"""

import argparse
import asyncio
import json
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import cast

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

from local_cluster import LocalCluster
from raftq.wire.tokens import digest_of, entry_text

CONNECTIONS = 16
IN_FLIGHT = 16
PARTS = 1_000
LARGE_TASKS = 20
LARGE_BYTES = 500_000


def call(verb: str, **fields: object) -> bytes:
    """Return the bytes of a request, whose reply is one line."""
    body = json.dumps(fields).encode()
    return b"7 call %b %d %b\n" % (verb.encode(), len(body), body)


GREEDY = {
    "nobody": b"",
    "short requests": b"7 deq /none\n",
    "lists of 10 MB": call("tasks", queue="/large"),
    "searches of all events": call("events", after="0"),
    "dry runs of 1,000 parts": call("modify", dry_run=True, inserts=[{"queue": "/a"}] * PARTS),
    "changes of 1,000 parts": call("modify", deletes=[{"id": f"{n:050}", "version": 1} for n in range(PARTS)]),
}  # fmt: skip


class Greedy(asyncio.Protocol):
    """Sends the next request as soon as a reply has come."""

    def __init__(self, request: bytes) -> None:
        self._request = request

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.write(b"1 auth greedy\n" + self._request * (IN_FLIGHT - 1))

    def data_received(self, data: bytes) -> None:
        self._transport.write(self._request * data.count(b"\n"))


async def take_all(address: str, request: bytes) -> None:
    """Flood the node with a request until this process is killed."""
    host, _, port = address.rpartition(":")
    loop = asyncio.get_running_loop()
    for _ in range(CONNECTIONS):
        await loop.create_connection(lambda: Greedy(request), host, int(port))
    await asyncio.Event().wait()


async def work(address: str, seconds: float) -> list[float]:
    """Run insert-claim-delete cycles; return how long each operation took, in seconds."""
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    took_s: list[float] = []

    async def ask(request: bytes) -> bytes:
        began_s = time.monotonic()
        writer.write(request)
        line = await reader.readline()
        took_s.append(time.monotonic() - began_s)
        return line

    await ask(b"1 auth honest\n")
    end_s = time.monotonic() + seconds
    while time.monotonic() < end_s:
        await ask(b"2 enq /honest 1 x\n")
        serial = (await ask(b"3 deq /honest\n")).split(b" ")[3]
        assert b"acked" in await ask(b"4 ack /honest %b\n" % serial)
    writer.close()
    return took_s


async def prepare(address: str) -> None:
    """Insert the large tasks that the greedy client lists."""
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port), limit=2**20)
    writer.write(b"1 auth greedy\n")
    insert = b"2 enq /large %d %b\n" % (LARGE_BYTES, b"x" * LARGE_BYTES)
    for _ in range(LARGE_TASKS):
        writer.write(insert)
        await reader.readline()
    writer.close()


def measure(address: str, kind: str, seconds: float) -> dict[str, object]:
    """Measure the normal client's latency while a greedy client sends one kind of request."""
    greedy = subprocess.Popen([sys.executable, __file__, "--greedy", kind, address])
    try:
        time.sleep(1)
        took_s = uvloop.run(work(address, seconds))
    finally:
        greedy.kill()
        greedy.wait()
    p95_s = statistics.quantiles(took_s, n=20)[18]
    return {
        "name": f"beside {kind}",
        "value": round(p95_s * 1e3, 1),
        "unit": "ms",
        "better": "lower",
        "note": f"p50 {statistics.median(took_s) * 1e3:.1f} ms, longest {max(took_s) * 1e3:.0f} ms",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=4.0)
    parser.add_argument("--only", default="")
    parser.add_argument("--greedy", nargs=2, metavar=("KIND", "ADDRESS"), help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.greedy:
        kind, address = given.greedy
        uvloop.run(take_all(address, GREEDY[kind]))
    with tempfile.TemporaryDirectory() as folder:
        tokens = Path(folder) / "tokens.toml"
        permissions = ["read,insert,claim,change,delete:*"]
        tokens.write_text(
            "\n".join(entry_text(n, digest_of(n), permissions) for n in ("honest", "greedy"))
        )
        tokens.chmod(0o600)
        with LocalCluster(Path(folder) / "data", 1, "--tokens", str(tokens)) as cluster:
            (address,) = cluster.addresses()
            uvloop.run(prepare(address))
            kinds = [kind for kind in GREEDY if given.only in kind]
            print(json.dumps([measure(address, kind, given.seconds) for kind in kinds], indent=1))


if __name__ == "__main__":
    main()
