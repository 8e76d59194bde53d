"""A fake node for the text protocol, which records requests and responds as a test's script decides.

    async with scripted(lambda call: reply_ok(call, {"now": 1})) as node:
        client = AsyncClient(node.url)

A script is a function that takes a ``Call``. It returns the response's bytes or None for no response, or raises
``HangUp``.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

from raftq.wire.codes import CODES


class Call(NamedTuple):
    """One request that the node has received."""

    rid: int
    verb: str
    document: dict[str, Any]
    body: bytes


class HangUp(Exception):  # noqa: N818 - an instruction, not an error
    """Raised by a script to make the node send these final bytes and close the connection."""

    def __init__(self, final_response: bytes = b"") -> None:
        super().__init__()
        self.final_response = final_response


Script = Callable[[Call], bytes | None]


class ScriptedNode:
    """Serves connections with a script, and records the requests."""

    def __init__(self, script: Script) -> None:
        self.script = script
        self.calls: list[Call] = []
        self.connections = 0
        self.pings = 0
        self.cluster_requests = 0  # answered without the script
        self.cluster = cluster_document("c1")
        self._pinged = asyncio.Condition()
        self.pongs = True  # whether it responds to pings
        self.url = ""
        self.called = asyncio.Event()
        self._writers: list[asyncio.StreamWriter] = []

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one connection."""
        self.connections += 1
        self._writers.append(writer)
        try:
            while True:
                call = await _read_call(reader)
                if call.verb == "ping":
                    async with self._pinged:
                        self.pings += 1
                        self._pinged.notify_all()
                    writer.write(b"%d pong\n" % call.rid if self.pongs else b"")
                    continue
                if call.verb == "cluster":
                    self.cluster_requests += 1
                    writer.write(reply_ok(call, self.cluster))
                    continue
                self.calls.append(call)
                self.called.set()
                answer = self.script(call)
                if answer is not None:
                    writer.write(answer)
        except HangUp as order:
            writer.write(order.final_response)
        except (asyncio.IncompleteReadError, ConnectionError):
            return
        finally:
            writer.close()

    async def pinged(self, times: int) -> None:
        """Wait until it has received this many pings."""
        async with self._pinged:
            await self._pinged.wait_for(lambda: self.pings >= times)

    def say(self, words: bytes) -> None:
        """Send bytes on the newest connection."""
        self._writers[-1].write(words)

    def hang_up(self) -> None:
        """Close every connection."""
        for writer in self._writers:
            writer.transport.abort()


async def _read_call(reader: asyncio.StreamReader) -> Call:
    rid = (await reader.readuntil(b" "))[:-1]
    word = await reader.readexactly(4)
    if await reader.readexactly(1) == b"\n":
        return Call(int(rid), word.decode(), {}, b"")
    if word == b"auth":
        secret = (await reader.readuntil(b"\n"))[:-1]
        return Call(int(rid), f"auth {secret.decode()}", {}, b"")
    words = [rid, word, *[(await reader.readuntil(b" "))[:-1] for _ in range(2)]]
    body = await reader.readexactly(int(words[3]))
    await reader.readexactly(1)
    return Call(int(words[0]), words[2].decode(), json.loads(body), body)


def reply_ok(call: Call, document: Any) -> bytes:
    """Return the bytes of a successful response."""
    body = json.dumps(document).encode()
    return b"%d ok %d %b\n" % (call.rid, len(body), body)


def reply_fail(call: Call, code: str, **fields: Any) -> bytes:
    """Return the bytes of an error response."""
    known = CODES[code]
    problem = {
        "type": f"urn:raftq:problem:{code}",
        "title": known.title,
        "status": known.status,
        "detail": fields.pop("detail", known.title),
        "code": code,
        "retryable": known.retryable,
        **fields,
    }
    body = json.dumps(problem).encode()
    return b"%d fail %b %d %b\n" % (call.rid, code.encode(), len(body), body)


def task_document(id_: str = "t1", **fields: Any) -> dict[str, Any]:
    """Return the JSON document of a task."""
    return {"id": id_, "version": 0, "queue": "q", "at": 1, **fields}


def cluster_document(cluster_id: str) -> dict[str, Any]:
    """Return the status document of a single-node cluster."""
    return {
        "cluster_id": cluster_id, "node": "n1", "backend": "raft", "durability": "fdatasync",
        "term": 1, "leader": "n1", "index": 1, "members": [],
    }  # fmt: skip


def well_behaved(call: Call) -> bytes:
    """Return a minimal successful response to a call. This is the default script."""
    inserts = call.document.get("inserts", [])
    answers: dict[str, Any] = {
        "claim": {"tasks": [task_document(version=1, value=1)]},
        "modify": {"inserted": [task_document() for _ in inserts], "changed": []},
        "renew": {"renewed": [], "lost": []},
        "time": {"now": 7},
        "forget": {},
        "configure": {},
    }
    return reply_ok(call, answers[call.verb])


@asynccontextmanager
async def scripted(script: Script = well_behaved) -> AsyncIterator[ScriptedNode]:
    """Start a scripted node, and stop it on exit."""
    node = ScriptedNode(script)
    server = await asyncio.start_server(node.serve, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()[:2]
    node.url = f"raftq://{host}:{port}"
    try:
        yield node
    finally:
        server.close()
        node.hang_up()
        await server.wait_closed()
