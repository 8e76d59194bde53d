"""Continuously measure a node's ping latency, and the latency of a light load.

Part of ``large_state.py``. A ping waits for nothing but the node's event loop, so its maximum latency is the longest
time that the loop was blocked (or that the machine had no processor for it).
"""

import io
import json
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple, Self, TypeAlias

PING_EVERY_S: Final = 0.01
CYCLE_EVERY_S: Final = 0.05
TIMEOUT_S: Final = 30.0
QUEUE: Final = "/bench/probe"


Stream: TypeAlias = io.BufferedRWPair


class Ping(NamedTuple):
    """One ping: when it was sent, and how long its response took."""

    at_s: float
    took_s: float


class Probe:
    """Pings one node, and puts, claims and deletes a task there some times a second."""

    def __init__(self, address: str) -> None:
        self.pings: list[Ping] = []
        self.cycles: list[Ping] = []
        self.errors: list[str] = []
        host, _, port = address.rpartition(":")
        self._address = (host, int(port))
        self._over = threading.Event()
        self._threads = [
            threading.Thread(target=self._run, args=(work, every_s, into))
            for work, every_s, into in (
                (self._ping, PING_EVERY_S, self.pings),
                (self._cycle, CYCLE_EVERY_S, self.cycles),
            )
        ]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        for thread in self._threads:
            thread.join()

    def worst(self, pings: list[Ping], since_s: float) -> float:
        """Return the highest latency, in seconds, of the pings sent since ``since_s``."""
        return max((took_s for at_s, took_s in pings if at_s >= since_s), default=0.0)

    def _run(self, work: Callable[[Stream], None], every_s: float, into: list[Ping]) -> None:
        try:
            with connected(self._address) as stream:
                while not self._over.wait(every_s):
                    began_s = time.monotonic()
                    work(stream)
                    into.append(Ping(began_s, time.monotonic() - began_s))
        except OSError as error:
            self.errors.append(f"{self._address}: {error!r}")

    def _ping(self, stream: Stream) -> None:
        stream.write(b"1 ping\n")
        stream.flush()
        if stream.readline() != b"1 pong\n":
            raise ConnectionError("no pong")

    def _cycle(self, stream: Stream) -> None:
        call(stream, "modify", {"inserts": [{"queue": QUEUE, "value": "x" * 64}]})
        tasks = call(stream, "claim", {"queues": [QUEUE], "claimant": "probe"})["tasks"]
        targets = [{"id": task["id"], "version": task["version"]} for task in tasks]
        if targets:
            call(stream, "modify", {"claimant": "probe", "deletes": targets})


@contextmanager
def connected(address: tuple[str, int]) -> Iterator[Stream]:
    """Connect to a node's listener for the text protocol."""
    with socket.create_connection(address, timeout=TIMEOUT_S) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        yield connection.makefile("rwb")


def call(stream: Stream, verb: str, document: dict[str, Any]) -> dict[str, Any]:
    """Send a request, and return its response. Raises ``ConnectionError`` for an error."""
    body = json.dumps(document).encode()
    stream.write(b"1 call %b %d %b\n" % (verb.encode(), len(body), body))
    stream.flush()
    _rid, word, *rest = stream.readline().split(b" ", 3)
    if word != b"ok":
        raise ConnectionError(f"the node responded {word!r} {rest!r}")
    response: dict[str, Any] = json.loads(rest[1])
    return response
