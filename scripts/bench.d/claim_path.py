"""Count the modules that a claim enters on a standalone node: the code that a reader must follow.

With --list, prints the names of the modules.
"""

import asyncio
import json
import sys
import tempfile
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import FrameType
from typing import TypeAlias

from raftq_cluster.config.settings import Address, Settings
from raftq_cluster.node import Node, NodeInfo
from raftq_cluster.observability import logs

ANY = Address("127.0.0.1", 0)
CLAIMS = 20  # only modules that all claims enter count, which excludes timers
PACKAGES = ("raftq", "raftq_cluster")
CLAIM = json.dumps({"queues": ["/q"], "claimant": "w"}).encode()
INSERTS = json.dumps({"inserts": [{"queue": "/q"}] * 2 * CLAIMS}).encode()

Streams: TypeAlias = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Ask: TypeAlias = Callable[[Streams, str, bytes], Awaitable[bytes]]


async def ask_text(streams: Streams, verb: str, body: bytes) -> bytes:
    reader, writer = streams
    writer.write(f"1 call {verb} {len(body)} ".encode() + body + b"\n")
    return await reader.readline()


async def ask_http(streams: Streams, verb: str, body: bytes) -> bytes:
    reader, writer = streams
    head = f"POST /v1/{verb} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
    writer.write(head.encode() + body)
    fields = (await reader.readuntil(b"\r\n\r\n")).lower()
    length = fields.partition(b"content-length: ")[2].partition(b"\r\n")[0]
    return await reader.readexactly(int(length))


async def modules_of(ask: Ask, address: Address) -> set[str]:
    """Return the modules that each of many claims enters."""
    streams = await asyncio.open_connection(*address)
    await ask(streams, "modify", INSERTS)
    entered: set[str] = set()

    def note(frame: FrameType, event: str, _argument: object) -> None:
        if event == "call":
            entered.add(frame.f_globals.get("__name__", ""))

    common: set[str] | None = None
    for _ in range(CLAIMS):
        entered.clear()
        threading.setprofile(note)
        sys.setprofile(note)
        answer = await ask(streams, "claim", CLAIM)
        sys.setprofile(None)
        threading.setprofile(None)
        assert b'"tasks":[{' in answer, answer
        common = set(entered) if common is None else common & entered
    streams[1].close()
    return {name for name in common or () if name.partition(".")[0] in PACKAGES}


async def main() -> None:
    stopping = asyncio.Event()
    ready: asyncio.Future[NodeInfo] = asyncio.get_running_loop().create_future()
    with tempfile.TemporaryDirectory() as folder:
        settings = Settings(data_dir=str(Path(folder, "data")), http=ANY, text=ANY, peer=ANY)
        running = asyncio.create_task(Node(settings, stopping).run(ready.set_result))
        facts = await ready
        found = {
            "text": await modules_of(ask_text, facts.text),
            "HTTP": await modules_of(ask_http, facts.http),
        }
        stopping.set()
        await running
    if "--list" in sys.argv:
        print("\n".join(sorted(set.union(*found.values()))))
        return
    print(json.dumps([
        {"name": f"modules that a claim enters, {name}", "value": len(modules), "unit": "modules",
         "better": "lower"}
        for name, modules in found.items()
    ]))  # fmt: skip


if __name__ == "__main__":
    logs.configure("warning")  # stdout is for the figures
    asyncio.run(main())
