"""Build a node in the test's event loop, over one of the stores: memory, Raft (one or three nodes) or PostgreSQL.

    with stored_in("postgres"):
        async with running(ManualClock()) as node, listening(text_server(node.authenticator)) as server: ...

The suites under ``tests/conformance`` that start a node run once for each store. In the cluster of three nodes, the
node under test is a follower. Disks are in memory.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import Any, Final, Generic, NamedTuple, TypeVar

from raftq_cluster.auth.store import TokenStore
from raftq_cluster.backends.api import Backend, Sink
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.backends.raft.log_clock import LogClock
from raftq_cluster.codec.checks import check_segment
from raftq_cluster.codec.entries import decode_segment, encode_segment
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.operations import Operation
from raftq_cluster.observability.metrics import Metrics
from raftq_cluster.servers.http.server import HttpServer
from raftq_cluster.servers.server import Server
from raftq_cluster.servers.text.server import TextServer
from raftq_cluster.service.access.authentication import Authenticator
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.service import Service
from tests.support.in_process.initial_state import write_to_database, write_to_disk
from tests.support.in_process.shard_pair import asked_elsewhere
from tests.support.postgres.backends import postgres_backend
from tests.support.postgres.server import fresh_schema, shared_server
from tests.support.virtual.disk import VirtualDisk
from tests.support.virtual.raft_cluster import RaftCluster
from tests.support.virtual.raft_node import NS_PER_MS, SPILL_ALL, FakeClocks, RaftNode
from tests.support.waiting import until

S = TypeVar("S", bound=Server)

NODE_ID: Final = "n1"
START_MS: Final = 1_800_000_000_000
ANSWER_S: Final = 60.0  # a response timeout that is long enough for a busy machine
MEMORY: Final = "memory"
RAFT: Final = "raft"
CLUSTER: Final = "cluster"
POSTGRES: Final = "postgres"
# With this store, clients connect to a node that forwards their requests to another shard. Not every test supports it.
ELSEWHERE: Final = "elsewhere"
QUICK: Final = (MEMORY, POSTGRES)
STORES: Final = (MEMORY, RAFT, CLUSTER, POSTGRES)
_current = [MEMORY]


@contextmanager
def stored_in(store: str) -> Iterator[None]:
    """Use this store until the context exits."""
    _current.append(store)
    try:
        yield
    finally:
        _current.pop()


def current_store() -> str:
    """Return the current store."""
    return _current[-1]


class ManualClock:
    """A manual clock in milliseconds."""

    def __init__(self) -> None:
        self.now_ms = START_MS

    def __call__(self) -> int:
        return self.now_ms


class RunningNode(NamedTuple):
    """A started node without servers. With the store ``ELSEWHERE``, the authenticator is the forwarding node's."""

    backend: Backend
    service: Service
    authenticator: Authenticator


@asynccontextmanager
async def running(
    clock: Callable[[], int],
    *,
    limits: Limits | None = None,
    ids: Callable[[], str] | None = None,
    tokens: TokenStore | None = None,
    memory: Callable[[], Backend] | None = None,
    state: Machine | None = None,
) -> AsyncIterator[RunningNode]:
    """Run a node over the current store.

    ``memory`` replaces the default backend of the store ``MEMORY``. The store starts with ``state``, or else empty.
    """
    async with _opened_store(clock, memory, state) as backend:
        service = Service(backend, limits, ids)
        await service.start()
        async with _entry_service(service, clock) as entry_service:
            yield RunningNode(backend, service, Authenticator(entry_service, tokens))
        await service.stop()


def http_server(authenticator: Authenticator, **options: Any) -> HttpServer:
    return HttpServer(authenticator, "127.0.0.1", 0, metrics=Metrics("0"), **options)


def text_server(authenticator: Authenticator, **options: Any) -> TextServer:
    return TextServer(authenticator, "127.0.0.1", 0, **options)


@asynccontextmanager
async def listening(server: S, drain_s: float = 0) -> AsyncIterator[S]:
    await server.start()
    try:
        yield server
    finally:
        await server.stop(drain_s=drain_s)


@dataclass
class ServedNode(Generic[S]):
    """A server, the node behind it, and its clock."""

    server: S
    service: Service
    backend: Backend
    clock: ManualClock

    async def until_waiting(self, count: int = 1) -> None:
        """Wait until exactly ``count`` claims are waiting at this node."""
        await until(lambda: self.service.waiting() == count)

    async def until_served(self, count: int) -> None:
        """Wait until the server is serving exactly ``count`` connections."""
        await until(lambda: self.server.served == count)

    def pass_time(self, ms: int) -> None:
        """Advance the clock, and fire the timers that are due."""
        self.clock.now_ms += ms
        self.service.check_due()

    def sweep_connections(self, *, later_s: float) -> None:
        """Run the server's check for timed-out connections as if ``later_s`` seconds had passed."""
        self.server._limits.sweep(asyncio.get_running_loop().time() + later_s)


@asynccontextmanager
async def _entry_service(service: Service, clock: Callable[[], int]) -> AsyncIterator[Service]:
    """Yield the service that clients call: ``service``, or with ``ELSEWHERE`` another shard's that forwards to it."""
    if _current[-1] == ELSEWHERE:
        async with asked_elsewhere(service, clock) as other:
            yield other
    else:
        yield service


@asynccontextmanager
async def _opened_store(
    clock: Callable[[], int], memory: Callable[[], Backend] | None, state: Machine | None
) -> AsyncIterator[Backend]:
    """Yield an unstarted backend for the current store. ``memory``, if given, creates the in-memory backend."""
    store = _current[-1]
    if store == POSTGRES:
        async with fresh_schema(shared_server()) as database:
            if state is not None:
                await write_to_database(database, state)
            yield postgres_backend(database, spills_all=True, node_id=NODE_ID, clock=clock, seed=1)
    elif store == RAFT:
        disk = VirtualDisk()
        if state is not None:
            await write_to_disk(disk, NODE_ID, state)
        yield RaftNode(disk, clocks=_DerivedClocks(clock), node_id=NODE_ID, spill=SPILL_ALL).backend
    elif store == CLUSTER:
        assert state is None, "a cluster of three nodes starts empty"
        cluster = RaftCluster(clock=clock, spill=SPILL_ALL)
        yield await cluster.form_around(NODE_ID, 3)
        del cluster.backends[NODE_ID]  # the caller has already stopped this backend
        await cluster.close()
    elif memory is not None:
        yield memory()
    else:
        backend = _CheckingBackend(clock=clock, node_id=NODE_ID, seed=1)
        if state is not None:
            backend._machine = state
        yield backend


class _CheckingBackend(MemoryBackend):
    """A memory backend that validates each submission as a Raft leader validates those that followers forward."""

    def submit(self, operations: Sequence[Operation], sink: Sink) -> None:
        check_segment(decode_segment(encode_segment(operations)))
        super().submit(operations, sink)


class _DerivedClocks(FakeClocks):
    """Clocks that follow another clock."""

    def __init__(self, clock: Callable[[], int]) -> None:
        super().__init__()
        self._clock = clock

    def clock(self) -> LogClock:
        return LogClock(lambda: self._clock() * NS_PER_MS, lambda: self._clock() * NS_PER_MS)
