"""The least work that the operations of ``scripts/bench instructions`` need, on the libraries that raftq uses.

usage: floor.py node HTTP TEXT PEER LEADER_PEER
       floor.py enqueue|batch|backlog ORDERS
       floor.py work

The node decodes a request, appends it to a log, syncs that, changes a dict, and encodes a reply like that of raftqd. A
leader also waits for one follower. There are no checks, limits, leases, elections or history. The clients do what those
of ``workloads.py`` do, on a plain socket.
"""

import asyncio
import os
import select
import socket
import sys
from collections import defaultdict, deque
from collections.abc import Callable
from itertools import count
from typing import Any, cast

import uvloop
from msgspec import Raw, Struct, json, msgpack

POLL_S = 0.5  # the pause of a worker that has found no task

Sink = Callable[[object], None]
Entry = list[tuple[int, bytes]]  # requests, each with the number of its sink
Call = tuple[bytes, dict[str, object]]  # a verb and its document


class Part(Struct, gc=False):
    id: str = ""
    version: int = 0
    queue: str = ""
    value: Raw = Raw()
    result: Raw = Raw()


class Request(Struct):
    claimant: str = ""
    inserts: list[Part] = []
    changes: list[Part] = []
    deletes: list[Part] = []
    queues: list[str] = []
    modify: "Request | None" = None
    claim: "Request | None" = None


class Task(Struct, gc=False):
    id: str
    version: int
    queue: str
    at: int
    value: Raw
    claimant: str = ""
    claims: int = 0
    attempt: int = 0
    priority: int = 0
    err: str = ""
    origin: str = ""
    expired_leases: int = 0
    created: int = 0
    modified: int = 0


class Tasks(Struct):
    tasks: list[Task]


decode_request = json.Decoder(Request).decode
decode_tasks = json.Decoder(Tasks).decode


def split(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host, int(port)


class Store:
    def __init__(self) -> None:
        self._tasks: dict[str, Task] = {}
        self._ready: defaultdict[str, deque[Task]] = defaultdict(deque)
        self._ids = count()

    def apply(self, request: Request) -> object:
        if request.modify and request.claim:
            return {"modify": self.apply(request.modify), "claim": self.apply(request.claim)}
        if request.queues:
            if not (ready := self._ready[request.queues[0]]):
                return {"tasks": []}
            task = ready.popleft()
            task.version, task.claimant = task.version + 1, request.claimant
            return {"tasks": [task]}
        inserted = [
            Task(part.id or str(next(self._ids)), 0, part.queue, 0, part.value.copy())
            for part in request.inserts
        ]
        for task in inserted:
            self._tasks[task.id] = task
            self._ready[task.queue].append(task)
        for part in request.deletes:
            del self._tasks[part.id]
        for part in request.changes:
            self._tasks[part.id].value = part.result.copy()
        return {"inserted": inserted, "changed": [self._tasks[part.id] for part in request.changes]}


class Node:
    """Has one entry in flight at a time. A follower forwards its requests, and applies an entry when it arrives."""

    def __init__(self, port: int, *, is_leader: bool) -> None:
        self.is_leader = is_leader
        self.peers: list[asyncio.Transport] = []
        self.committed = 0
        self._loop = asyncio.get_running_loop()
        self._log = os.open(f"log{port}", os.O_WRONLY | os.O_CREAT)
        self._store = Store()
        self._numbers = count(port << 32)
        self._sinks: dict[int, Sink] = {}
        self._waiting: Entry = []
        self._in_flight: Entry = []

    def submit(self, body: bytes, sink: Sink) -> None:
        self._sinks[number := next(self._numbers)] = sink
        self.propose([(number, body)])

    def propose(self, requests: Entry) -> None:
        if not self._waiting and not self._in_flight:
            self._loop.call_soon(self._flush)
        self._waiting += requests

    def _flush(self) -> None:
        entry, self._waiting = self._waiting, []
        self._send(entry)
        if self.is_leader:
            self._append(entry)
            self._in_flight = entry
            if not self.peers:
                self.commit()

    def commit(self) -> None:
        entry, self._in_flight = self._in_flight, []
        self.committed += 1
        self._apply(entry)
        if self._waiting:
            self._loop.call_soon(self._flush)

    def follow(self, entry: Entry) -> None:
        self._append(entry)
        self._send([])  # the acknowledgement
        self._apply(entry)

    def _send(self, entry: Entry) -> None:
        for peer in self.peers:
            data = msgpack.encode(entry)
            peer.write(len(data).to_bytes(4) + data)

    def _append(self, entry: Entry) -> None:
        os.write(self._log, msgpack.encode(entry))
        os.fdatasync(self._log)

    def _apply(self, entry: Entry) -> None:
        for number, body in entry:
            reply = self._store.apply(decode_request(body))
            if sink := self._sinks.pop(number, None):
                sink(reply)


class Peer(asyncio.Protocol):
    def __init__(self, node: Node) -> None:
        self._node = node
        self._buffer = b""
        self._acknowledged = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._node.peers.append(cast(asyncio.Transport, transport))

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        while len(self._buffer) >= (end := 4 + int.from_bytes(self._buffer[:4])):
            entry, self._buffer = msgpack.decode(self._buffer[4:end]), self._buffer[end:]
            if not self._node.is_leader:
                self._node.follow(entry)
            elif entry:
                self._node.propose(entry)
            else:
                self._acknowledged += 1
                if self._acknowledged > self._node.committed:
                    self._node.commit()


class TextConnection(asyncio.Protocol):
    def __init__(self, node: Node) -> None:
        self._node = node
        self._loop = asyncio.get_running_loop()
        self._buffer = b""
        self._replies: list[bytes] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        *lines, self._buffer = (self._buffer + data).split(b"\n")
        for line in lines:
            self._node.submit(line.split(b" ", 4)[4], self._reply)

    def _reply(self, document: object) -> None:
        if not self._replies:
            self._loop.call_soon(self._flush)
        self._replies.append(b"0 ok 0 %b\n" % json.encode(document))

    def _flush(self) -> None:
        self._transport.write(b"".join(self._replies))
        self._replies.clear()


async def serve(http: str, text: str, peer: str, leader: str) -> None:
    from aiohttp import web

    loop = asyncio.get_running_loop()
    node = Node(split(peer)[1], is_leader=peer == leader)

    async def handle(request: web.BaseRequest) -> web.Response:
        reply = loop.create_future()
        node.submit(await request.read(), reply.set_result)
        return web.Response(body=json.encode(await reply), content_type="application/json")

    await loop.create_server(lambda: Peer(node), *split(peer))
    await loop.create_server(lambda: TextConnection(node), *split(text))
    await loop.create_server(web.Server(handle, access_log=None), *split(http))
    if not node.is_leader:
        await loop.create_connection(lambda: Peer(node), *split(leader))
    role = "leader" if node.is_leader else "follower"
    print(f"raftq ready http={http} text={text} role={role}", flush=True)
    await asyncio.Event().wait()


class Lines:
    """Reads lines from a descriptor. It waits in epoll, where the process gives up its turn."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._epoll = select.epoll()
        self._epoll.register(fd, select.EPOLLIN)

    def read(self, lines: int) -> list[bytes]:
        data = b""
        while lines:
            self._epoll.poll(maxevents=1)
            data += (piece := os.read(self._fd, 1 << 18))
            lines -= piece.count(b"\n")
        return data.split(b"\n")[:-1]


class Client:
    def __init__(self) -> None:
        self._socket = socket.create_connection(split(os.environ["BENCH_TEXT"]))
        self._replies = Lines(self._socket.fileno())
        self._progress = os.open("progress", os.O_WRONLY | os.O_APPEND)

    def _call(self, calls: list[Call]) -> bytes:
        """Send some calls at once, and return the last reply."""
        lines = []
        for verb, document in calls:
            body = json.encode({"claimant": "c", "idempotency_key": new_id(), **document})
            lines.append(b"0 call %b %d %b\n" % (verb, len(body), body))
        self._socket.sendall(b"".join(lines))
        return self._replies.read(len(calls))[-1].split(b" ", 3)[3]

    def obey(self, workload: str, path: str) -> None:
        orders, size = Lines(os.open(path, os.O_RDONLY)), 1_000 if workload == "batch" else 1
        value = {"text": "0123456789" * 100} if workload == "backlog" else {"enqueued_s": 0.0}
        part = {"queue": "/bench/job", "value": value, "kind": "job"}
        while True:
            callers, calls = map(int, orders.read(1)[0].split())
            for _ in range(calls):
                self._call([inserts(part, size) for _ in range(callers)])
            os.write(self._progress, bytes(callers * calls * size))

    def work(self) -> None:
        claim: Call = b"claim", {"queues": ["/bench/job"], "lease_ms": 30_000}
        calls = [claim]
        while True:
            while not (tasks := decode_tasks(self._call(calls)).tasks):
                calls = [claim]
                select.epoll().poll(POLL_S)
            (task,) = tasks
            result = {"value": json.decode(task.value)["text"]}
            os.write(self._progress, b".")
            change = {"id": task.id, "version": task.version, "complete": True, "result": result}
            calls = [(b"modify", {"changes": [change]}), claim]


def new_id() -> str:
    return os.urandom(10).hex()


def inserts(part: dict[str, Any], size: int) -> Call:
    return b"modify", {"inserts": [{"id": new_id(), **part} for _ in range(size)]}


if __name__ == "__main__":
    if sys.argv[1] == "node":
        uvloop.run(serve(*sys.argv[2:]))
    elif sys.argv[1] == "work":
        Client().work()
    else:
        Client().obey(*sys.argv[1:])
