"""Run the nodes of one build, send requests to them without a client library, and read what they log."""

import json
import os
import socket
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Final

from raftq.transport.http import _target
from raftq.wire.verbs import SPECS
from tests.support.processes.cluster import WAIT_S, ClusterProcess, until
from tests.support.processes.node import REPOSITORY
from tests.workloads.generator import Document

START_MS: Final = 1_800_000_000_000
_PROGRAM: Final = "tests.e2e.differences.repeatable_raftqd"


def _parse(body: str | bytes) -> Document:
    """Parse a response, and number its batches from 0. Their ids count all inserts, which can differ between builds."""
    numbers: dict[int, int] = {}

    def renumber(item: Document) -> Document:
        if isinstance(item.get("batch"), int):
            item["batch"] = numbers.setdefault(item["batch"], len(numbers))
        return item

    document: Document = json.loads(body, object_hook=renumber)
    return document


class Build:
    """A standalone node, or a cluster whose follower gets the requests. ``stack`` ends the nodes."""

    def __init__(self, stack: ExitStack, folder: Path, nodes: int, env: Mapping[str, str]) -> None:
        folder.mkdir()
        self.protocol = "http"
        self._folder = folder
        self._trace = stack.enter_context((folder / "trace").open("w+"))
        self._lines: list[str] = []
        self._now_ms = START_MS
        self.set_step(0, START_MS)
        env = {"PYTHONPATH": f"{env['PYTHONPATH']}{os.pathsep}{REPOSITORY}"}
        cluster = stack.push(ClusterProcess(folder, nodes, env=env, program=_PROGRAM)).start()
        self._node = cluster[cluster.follower() if nodes > 1 else cluster.leader()]
        until(lambda: self.call("time", {})["ok"], "the node serves requests")

    def set_step(self, request: int, now_ms: int) -> None:
        """Set the nodes' time, and the number from which they derive new ids."""
        (self._folder / "next").write_text(f"{request} {now_ms}")
        (self._folder / "next").replace(self._folder / "step")
        if now_ms != self._now_ms:  # an entry fires the timers that are due, in all episodes
            self._now_ms = now_ms
            self.call("forget", {"keys": ["none"]})
        self.take_logged()

    def take_logged(self) -> tuple[str, int]:
        """Return the names and the total bytes of the operations that were logged since the last call."""
        rows = [line.split() for line in self._lines + self._trace.readlines()]
        self._lines = []
        return " ".join(name for name, _ in rows), sum(int(size) for _, size in rows)

    def call(self, verb: str, request: Document) -> Document:
        """Return ``ok``, ``status`` and ``body`` of the response. TaskQ's verbs take the rest of their ``line``."""
        body = json.dumps(request)
        if verb not in SPECS:
            return self._send_line(f"{verb} {request['line']}".strip())
        if self.protocol == "text":
            return self._send_line(f"call {verb} {len(body)} {body}")
        spec = SPECS[verb]
        with closing(HTTPConnection(*self._node.http, timeout=WAIT_S)) as connection:
            if spec.takes_body:
                connection.request(
                    spec.method, spec.path, body, {"Content-Type": "application/json"}
                )
            else:
                connection.request(spec.method, _target(spec, dict(request)))
            reply = connection.getresponse()
            head = {"status": reply.status, "headers": dict(reply.headers)}
            return {"ok": reply.status < 300, **head, "body": _parse(reply.read())}

    def _send_line(self, line: str) -> Document:
        with socket.create_connection(self._node.text, WAIT_S) as link, link.makefile("rb") as file:
            link.sendall(f"1 {line}\n".encode())
            head, brace, rest = file.readline().decode("latin-1").partition("{")
        words = head.split()[1:]
        is_ok = words[0] not in {"fail", "error"}
        if words[0] in {"ok", "fail"}:
            return {"ok": is_ok, "status": " ".join(words[:-1]), "body": _parse(brace + rest)}
        return {"ok": is_ok, "status": head + brace + rest, "body": {}}

    def wait(self, claim: Document, ending: tuple[str, Document] | None) -> Document:
        """Return the response to a claim that waits until the request ``ending``, or else until it times out."""
        if ending:
            with ThreadPoolExecutor(1) as pool:
                reply = pool.submit(self.call, "claim", claim | {"wait_ms": 30_000})
                until(lambda: self._has_waited() or reply.done(), "the claim waits")
                self.call(*ending)
                return reply.result()
        for wait_ms in (100, 1_000, 30_000):  # under load, it can time out before it waits
            self.take_logged()
            response = self.call("claim", claim | {"wait_ms": wait_ms})
            if self._has_waited():
                break
        return response

    def _has_waited(self) -> bool:
        self._lines += self._trace.readlines()
        return "waiting 0\n" in self._lines
