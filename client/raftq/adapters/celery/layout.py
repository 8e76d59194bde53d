"""Derive queue names, namespaces and a client from the URL and options of Celery's broker and result backend.

The URL is ``raftq://HOST:PORT[,HOST:PORT…][/PATH]``. The hosts select the client, and the path begins the names of all
queues and namespaces. With ``raftq://n1:7979/shop``, Celery's queue ``mail`` is ``/shop/mail``.
"""

import logging
import re
from collections.abc import Iterable
from functools import cache
from typing import Final, NamedTuple

from raftq.adapters.celery.names import quoted
from raftq.client.sync_client import Client
from raftq.transport.api import DefaultTimeout
from raftq.wire.durations import Duration

DEFAULT_PATH: Final = "celery"
# Default timeout of one call, including its retries. It is longer than a leader election. kombu may retry a failed call
# once more.
TIMEOUT_S: Final = DefaultTimeout(10.0)
# Splits "raftq://a:1,b:2/shop" into nodes and path. A node after a comma may repeat the scheme.
_URL_PATTERN: Final = re.compile(
    r"(?P<nodes>\w+://(?:[^/,]+(?:,(?:\w+://)?[^/,]+)*)?)/*(?P<path>.*?)/*"
)

warn_once: Final = cache(logging.getLogger("raftq.adapters").warning)


class Location(NamedTuple):
    """A cluster, and the path under which an application has its queues and docs.

    Where a name has ``gc=0``, the cluster deletes tasks as soon as they are ready, and docs that nobody holds. Where a
    namespace has ``raftq-``, an insert also needs the permission ``change``, so that producers cannot write there.
    """

    nodes: str | None
    """The URLs of the nodes, with the token if there is one. None means ``RAFTQ_URL``, or a node on this machine."""
    path: str

    def queue(self, name: str) -> str:
        """Return the raftq name of the queue that Celery calls ``name``."""
        return f"{self.path}/{quoted(name)}"

    def transient_queue(self, name: str) -> str:
        """Return the raftq name of an auto-delete or exclusive queue, which drops messages if no consumer waits."""
        return f"{self.path}/transient/gc=0/{quoted(name)}"

    @property
    def bindings(self) -> str:
        """The namespace of bindings. A binding is kombu's link from an exchange to a queue, stored as a doc."""
        return f"{self.path}/raftq-bindings"

    @property
    def transient_bindings(self) -> str:
        """The namespace of bindings that live as long as their consumers hold them."""
        return f"{self.bindings}/gc=0"

    @property
    def results(self) -> str:
        """The namespace of results that never expire. The others are in this namespace plus ``/gc=0``."""
        return f"{self.path}/raftq-results"

    @property
    def revoked(self) -> str:
        """The path of the namespace with the ids of revoked tasks."""
        return f"{self.path}/raftq-revoked"


def parse_location(url: str) -> Location:
    """Parse the URL of a broker or result backend. URLs separated by ``;`` are treated as nodes of one cluster."""
    nodes = []
    path = ""
    for part in url.split(";"):
        match = _URL_PATTERN.fullmatch(part.strip())
        if match is None:
            nodes.append(part)  # malformed: the client will reject it with a precise error
            continue
        nodes.append(match["nodes"])
        path = path or match["path"]
    has_nodes = any(not node.endswith("://") for node in nodes)  # "raftq://" names no host
    return Location(",".join(nodes) if has_nodes else None, f"/{path or DEFAULT_PATH}")


@cache
def shared_client(
    nodes: str | None, claimant: str | None = None, *, timeout: Duration = TIMEOUT_S
) -> Client:
    """Return this process's client for a cluster. All connections share it; a forked process reconnects."""
    return Client(nodes, claimant=claimant, timeout=timeout)


def warn_ignored(kind: str, names: Iterable[str] | None, known: Iterable[str] = ()) -> None:
    """Warn about the settings that are not ``known``, once in a process. They had an effect with the old broker."""
    for name in sorted({*(names or ())} - {*known}):
        warn_once(f"raftq ignores the {kind} {name}")
