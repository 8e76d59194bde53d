"""Real ``raftqd`` processes that form one cluster on loopback, for tests that need one.

    with ClusterProcess(tmp_path, 3) as cluster:
        cluster.kill(cluster.leader())     # SIGKILL, as a power cut would
        cluster.start("n1")                # comes back with its directory and its ports
        cluster.join("n4")                 # through any live node

A node keeps its ports across restarts. Instead of sleeping for a fixed time, tests poll with ``until``.
"""

import json
import signal
import time
import urllib.request
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Self

from free_ports import free_ports
from tests.support.processes.node import NodeFailedError, NodeProcess

WAIT_S: Final = 120.0  # long enough for a busy machine; an idle one needs about a second
_ASK_S: Final = 2.0  # the timeout of a status request, which a paused node never answers
_PAUSE_S: Final = 0.01
_PAUSE_MAX_S: Final = 0.1


def until(condition: Callable[[], bool], what: str = "the condition holds") -> None:
    """Poll until a condition holds. Use this only if there is no event to wait for.

    Raises:
        AssertionError: the wait timed out. The message includes ``what``.
    """
    began_s = time.monotonic()
    while not condition():
        waited_s = time.monotonic() - began_s
        assert waited_s < WAIT_S, f"timed out waiting until {what}"
        # Back off, because each poll costs the nodes CPU time.
        time.sleep(min(_PAUSE_S + waited_s / 10, _PAUSE_MAX_S))


class ClusterProcess:
    """The nodes n1, n2, …, each started with ``flags``. With a ``count`` of 1, the node is standalone."""

    form_a_cluster = True
    token = ""  # the bearer token that ``page`` sends, if the nodes require one

    def __init__(
        self,
        folder: Path,
        count: int,
        *flags: str,
        env: Mapping[str, str] | None = None,
        program: str = "raftq_cluster",
    ) -> None:
        self._folder = folder
        self._env = env
        self._program = program
        self._flags = flags
        self._ports = free_ports(3 * count)
        self._peers: dict[str, str] = {}
        self.nodes: dict[str, NodeProcess] = {}
        self._stopped: set[str] = set()
        ids = [f"n{number + 1}" for number in range(count)]
        members = ",".join(
            f"{id_}=127.0.0.1:{port}" for id_, port in zip(ids, self._ports[::3], strict=True)
        )
        together = ("--initial-cluster", members) if count > 1 and self.form_a_cluster else ()
        for id_ in ids:
            self._make(id_, *together)

    def _make(self, id_: str, *flags: str) -> NodeProcess:
        peer, text, http = (f"127.0.0.1:{self._ports.pop(0)}" for _ in range(3))
        self._peers[id_] = peer
        node = self.nodes[id_] = NodeProcess(
            self._folder / id_, *self._flags, "--node-id", id_, "--peer", peer,
            "--text", text, "--http", http, *flags, env=self._env, program=self._program,
        )  # fmt: skip
        return node

    def __getitem__(self, id_: str) -> NodeProcess:
        return self.nodes[id_]

    def start(self, *ids: str) -> Self:
        """Start nodes, all of them if none is named, and wait until they are ready."""
        with ThreadPoolExecutor(len(self.nodes)) as pool:
            started = [pool.submit(self.nodes[id_].start) for id_ in ids or self.nodes]
        for node in started:
            node.result()
        return self

    def refusal_of(self, id_: str) -> str:
        """Start a node that the others must refuse, wait until it has failed, and return its logs.

        If the others are slow to respond, the node may report readiness before it fails, because it waits only a few
        seconds for a leader.
        """
        node = self.nodes[id_]
        try:
            code: int | None = node.start().wait(WAIT_S)
        except NodeFailedError as error:
            code = error.code
        assert code, node.logs()
        return node.logs()

    def join(self, id_: str, through: str = "", *flags: str) -> NodeProcess:
        """Start a new node that asks to join, and wait until it is ready."""
        asked = [through] if through else self._answering()
        addresses = ",".join(self._peers[name] for name in asked)
        self._ports += free_ports(3)
        return self._make(id_, "--join", addresses, *flags).start()

    def rejoin(self, id_: str, through: tuple[str, int]) -> None:
        """Make a node join through this peer address at its next start, with its existing data directory."""
        node = self.nodes[id_]
        self.nodes[id_] = NodeProcess(node.data_dir, "--join", f"{through[0]}:{through[1]}")

    def kill(self, *ids: str) -> None:
        """Kill these nodes with SIGKILL, or all nodes if none is named."""
        nodes = [self.nodes[id_] for id_ in ids or self.nodes]
        for node in nodes:
            with suppress(ProcessLookupError, AssertionError):
                node.signal(signal.SIGKILL)
        for node in nodes:
            node.kill()
        self._stopped.difference_update(ids or self.nodes)

    def pause(self, *ids: str) -> None:
        """Pause nodes with SIGSTOP. Their connections stay open, but they do not respond."""
        for id_ in ids:
            self._stopped.add(id_)
            self.nodes[id_].signal(signal.SIGSTOP)

    def resume(self, *ids: str) -> None:
        """Resume paused nodes with SIGCONT."""
        for id_ in ids:
            self.nodes[id_].signal(signal.SIGCONT)
            self._stopped.discard(id_)

    def page(self, id_: str, path: str) -> str:
        """Send a GET request to a node, and return the response body.

        Raises:
            OSError: the request timed out or failed.
        """
        host, port = self.nodes[id_].http
        headers = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        request = urllib.request.Request(f"http://{host}:{port}{path}", headers=headers)
        with urllib.request.urlopen(request, timeout=_ASK_S) as answer:
            text: str = answer.read().decode()
            return text

    def status(self, id_: str) -> dict[str, Any]:
        """Return a node's ``/v1/cluster`` document, or an empty dict if the request fails."""
        try:
            document: dict[str, Any] = json.loads(self.page(id_, "/v1/cluster"))
        except (OSError, ValueError):
            return {}
        return document

    def answer_of(self, id_: str) -> dict[str, Any]:
        """Return a node's ``/v1/cluster`` document, retrying until the node responds."""
        document: dict[str, Any] = {}

        def has_answered() -> bool:
            document.update(self.status(id_))
            return bool(document)

        until(has_answered, f"{id_} answers")
        return document

    def leader(self) -> str:
        """Wait until a node reports that it is the leader; return its name."""
        found: list[str] = []

        def is_known() -> bool:
            found[:] = [id_ for id_ in self._answering() if self.status(id_).get("leader") == id_]
            return bool(found)

        until(is_known, "a node leads")
        return found[0]

    def follower(self) -> str:
        """A live node that is not the leader."""
        leader = self.leader()
        return next(id_ for id_ in self._answering() if id_ != leader)

    def _answering(self) -> Iterable[str]:
        return [
            id_ for id_ in self.nodes if id_ not in self._stopped and self.nodes[id_].is_running
        ]

    def roles(self) -> dict[str, str]:
        """``leader``, ``follower`` or ``learner`` of each member, as the leader knows them."""
        members = self.status(self.leader()).get("members", [])
        return {member["id"]: member["role"] for member in members}

    def text_url(self, *ids: str) -> str:
        """Return a client URL that lists these nodes in this order, or all nodes if none is named."""
        nodes = [self.nodes[id_] for id_ in ids or self.nodes]
        return "raftq://" + ",".join(node.facts["text"] for node in nodes)

    def peer(self, id_: str) -> tuple[str, int]:
        """Where a node listens to its peers."""
        host, _, port = self._peers[id_].rpartition(":")
        return host, int(port)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.kill()
