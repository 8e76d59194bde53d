"""``scripts/e2e event-streams``: each client gets every event, once and in order, directly and through each proxy."""

import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from itertools import islice, product
from pathlib import Path
from typing import Final
from urllib.request import Request, urlopen

from raftq import Client, Insert
from tests.support.processes.cluster import ClusterProcess, until
from tests.support.processes.load_balancer import SharedAddress
from tests.support.processes.node import REPOSITORY
from tests.support.processes.proxies import Proxy

TOOLS: Final = REPOSITORY / ".venv-streams"
READERS: Final = Path(__file__).parent
CLIENTS: Final = {
    "chromium": (sys.executable, "reader.py"),
    "httpx-sse": (TOOLS / "bin/python", "reader.py"),
    "aiohttp-sse-client": (TOOLS / "bin/python", "reader.py"),
    "sseclient": (TOOLS / "bin/python", "reader.py"),
    "eventsource": ("node", "reader.mjs"),
    "eventsource-client": ("node", "reader.mjs"),
}
PROXIES: Final = ("nginx", "haproxy", "caddy")
SILENCE_S: Final = 6  # httpx gives up after 5 s without data
CUT_S: Final = 0.5
EVENTS: Final = "/v1/events?kind=inserted"


class Reader:
    """A client that reads events from an address."""

    def __init__(self, client: str, way: str, url: str, folder: Path, stack: ExitStack) -> None:
        self.name = f"{client}, {way}"
        self._output = folder / f"{client}-{way}"
        program, reader = CLIENTS[client]
        process = subprocess.Popen(
            [program, READERS / reader, client, url + EVENTS],
            cwd=REPOSITORY,
            stdout=stack.enter_context(self._output.open("w")),
            stderr=subprocess.STDOUT,
        )
        stack.callback(process.wait)
        stack.callback(process.kill)

    @property
    def lines(self) -> list[str]:
        """The ids of the events, a line for each start of a stream, and errors."""
        return self._output.read_text("utf-8").split("\n")

    def has(self, ids: list[str]) -> bool:
        """Return whether the client got these events, once each and in order."""
        return [line for line in self.lines if line not in {"", "begin"}] == ids


def happen(cluster: ClusterProcess, address: SharedAddress) -> list[str]:
    """Insert tasks while connections break; return their ids."""
    ids: list[str] = []

    def insert(id_: str) -> None:
        client.put_many([Insert("/mail", 1, id=id_)])
        ids.append(id_)

    with Client(cluster.text_url("n2", "n3")) as client:
        insert("first")
        address.cut_at = b"half"
        insert("half")
        time.sleep(CUT_S)
        address.cut_at = b""
        time.sleep(SILENCE_S)
        insert("after-silence")
        cluster.kill("n1")
        insert("n1-is-dead")
        cluster.start("n1")
        insert("n1-is-back")
    return ids


def begins_without_leader(cluster: ClusterProcess) -> bool:
    """Return whether a node begins a stream although it knows no leader: browsers give up after an error."""
    cluster.kill("n1", "n2")
    until(lambda: cluster.status("n3").get("leader") == "", "n3 knows no leader")
    request = Request(cluster["n3"].http_url + EVENTS, headers={"Accept": "text/event-stream"})
    with urlopen(request, timeout=60) as stream:
        return b"event: begin\n" in islice(stream, 5)


def main() -> int:
    """Run it, and say which clients were wrong."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftq-streams-")))
        cluster = stack.enter_context(ClusterProcess(folder, 3))
        address = stack.enter_context(SharedAddress(cluster["n1"].http))
        nodes = [node.http for node in cluster.nodes.values()]
        ways = {name: stack.enter_context(Proxy(name, folder, nodes)).url for name in PROXIES}
        ways["direct"] = address.url
        readers = [
            Reader(client, way, ways[way], folder, stack) for client, way in product(CLIENTS, ways)
        ]
        until(lambda: all(len(reader.lines) > 1 for reader in readers), "all clients are connected")
        ids = happen(cluster, address)
        try:
            until(lambda: all(reader.has(ids) for reader in readers), "all clients have all events")
        except AssertionError:
            for reader in readers:
                if not reader.has(ids):
                    sys.stderr.write("\n".join([f"WRONG: {reader.name}", *reader.lines]))
            return 1
        if not begins_without_leader(cluster):
            sys.stderr.write("WRONG: without a leader, no stream begins\n")
            return 1
    sys.stdout.write(f"{len(readers)} clients got all {len(ids)} events, once and in order\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
