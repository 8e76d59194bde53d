"""Cycles over the text protocol: enq, deq, ack, with many in flight.

usage: text_client.py HOST:PORT [HOST:PORT ...] [--connections C] [--in-flight N] [--seconds S] [--value-bytes N]
       [--queues N]

N cycles are in flight at any time, spread over C connections, and these over the addresses. Each cycle is sequential.
The client has minimal overhead: no library, no object per request, one write per chunk of replies. RAFTQ_TOKEN is its
token, and RAFTQ_CA the CA certificate for nodes that use TLS.
"""

import argparse
import asyncio
import json
import os
import random
import ssl
import statistics
import time
from collections.abc import Iterator
from itertools import cycle
from typing import cast

import uvloop

QUEUE = b"/bench/text"
VALUE_BYTES = 64
WARM_UP_S = 1.0
CONNECTIONS = 4
TOKEN = os.environ.get("RAFTQ_TOKEN", "")
AUTH = b"9999999 auth %b\n" % TOKEN.encode() if TOKEN else b""
CA = os.environ.get("RAFTQ_CA", "")


class Connection(asyncio.Protocol):
    """Keeps ``slots`` cycles in flight. Each slot uses its number as the request id."""

    def __init__(self, slots: int, end_s: float, value: bytes, queues: Iterator[bytes]) -> None:
        loop = asyncio.get_running_loop()
        self.done: asyncio.Future[None] = loop.create_future()
        self.cycles = 0
        self.took_s: list[float] = []  # the latencies of the requests of slot 0
        self._now_s = time.monotonic  # uvloop's clock has only millisecond resolution
        self._end_s = end_s
        self._open_slots = slots
        self._queues = queues
        self._enq = b"%%b enq %%b %d %b\n" % (len(value), value)
        self._rest = b""
        self._asked_s = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._asked_s = self._now_s()
        first = [self._enq % (b"%d" % rid, next(self._queues)) for rid in range(self._open_slots)]
        self._transport.write(AUTH + b"".join(first))

    def data_received(self, data: bytes) -> None:
        lines = (self._rest + data).split(b"\n")
        self._rest = lines.pop()
        now_s = self._now_s()
        may_start = now_s < self._end_s
        requests = []
        for line in lines:
            rid, word, *words = line.split(b" ")
            if word == b"enqed":
                requests.append(b"%b deq %b\n" % (rid, words[0]))
            elif word == b"deqed":
                requests.append(b"%b ack %b %b\n" % (rid, words[0], words[1]))
            elif word == b"acked":
                self.cycles += 1
                if may_start:
                    requests.append(self._enq % (rid, next(self._queues)))
                else:
                    self._open_slots -= 1
            elif word != b"authed":
                self._fail(ConnectionError(f"the node responded {line[:200]!r}"))
            if rid == b"0":
                self.took_s.append(now_s - self._asked_s)
                self._asked_s = now_s
        if requests:
            self._transport.write(b"".join(requests))
        if not self._open_slots and not self.done.done():
            self.done.set_result(None)
            self._transport.close()

    def connection_lost(self, error: Exception | None) -> None:
        self._fail(error or ConnectionError("the node closed the connection"))

    def _fail(self, error: Exception) -> None:
        if not self.done.done():
            self.done.set_exception(error)


async def drive(
    addresses: list[str],
    connections: int,
    in_flight: int,
    value: bytes,
    queues: list[bytes],
    seconds: float,
) -> list[Connection]:
    """Keep cycles going for a time; return the connections, which have counted them."""
    loop = asyncio.get_running_loop()
    end_s = time.monotonic() + seconds
    tls = ssl.create_default_context(cafile=CA) if CA else None
    made: list[Connection] = []
    turns = cycle(random.sample(queues, len(queues)))
    for number in range(connections):
        host, _, port = addresses[number % len(addresses)].rpartition(":")
        slots = in_flight // connections + (number < in_flight % connections)
        _, connection = await loop.create_connection(
            lambda slots=slots: Connection(slots, end_s, value, turns),
            host,
            int(port),
            ssl=tls,
        )
        made.append(connection)
    await asyncio.gather(*(connection.done for connection in made))
    return made


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("addresses", metavar="HOST:PORT", nargs="+")
    parser.add_argument("--connections", type=int, default=0)
    parser.add_argument("--in-flight", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--value-bytes", type=int, default=VALUE_BYTES)
    parser.add_argument("--queues", type=int, default=0, help="cycle through QUEUE/0, QUEUE/1, …")
    given = parser.parse_args()
    connections = given.connections or min(CONNECTIONS, given.in_flight)
    queues = [b"%b/%d" % (QUEUE, number) for number in range(given.queues)] or [QUEUE]
    shape = (given.addresses, connections, given.in_flight, b"x" * given.value_bytes, queues)
    warm = uvloop.run(drive(*shape, WARM_UP_S))
    measured = uvloop.run(drive(*shape, given.seconds))
    cycles = sum(connection.cycles for connection in measured)
    took_us = [took_s * 1e6 for connection in measured for took_s in connection.took_s]
    p99_us = statistics.quantiles(took_us, n=100)[98]
    figure = {
        "name": f"text, {given.in_flight} in flight, {connections} connections",
        "value": cycles / given.seconds,
        "unit": "cycles/s",
        "better": "higher",
        "cycles": cycles + sum(connection.cycles for connection in warm),
        "cpu_s": time.process_time(),
        "note": f"an operation: p50 {statistics.median(took_us):.0f} us, p99 {p99_us:.0f} us",
    }
    print(json.dumps([figure]))


if __name__ == "__main__":
    main()
