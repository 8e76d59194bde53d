"""A node's servers without sockets, on a frozen clock. A target feeds bytes to a connection, and reads its output.

Untrusted input must cause no internal error, so any logged error is a failure.
"""

import asyncio
import atexit
import logging
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from random import Random
from typing import Any

from aiohttp import web

from raftq_cluster import dialects
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.core.machine import Machine
from raftq_cluster.observability.metrics import Metrics
from raftq_cluster.servers.connection_limits import ConnectionLimits
from raftq_cluster.servers.http.application import Application
from raftq_cluster.servers.http.connection import Connection as HttpConnection
from raftq_cluster.servers.http.context import Context
from raftq_cluster.servers.http.limits import Timeouts as HttpTimeouts
from raftq_cluster.servers.http.responses import Responses
from raftq_cluster.servers.text.connection import AckTerminator, Connection
from raftq_cluster.servers.text.limits import Timeouts
from raftq_cluster.service.access.authentication import Authenticator
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.service import Service
from tests.support.in_process.node import START_MS
from tests.support.in_process.text_transport import FakeTransport

MAX_TURNS = 300  # the maximum number of event loop iterations to wait for a response


class ErrorLog(logging.Handler):
    """Collects the messages that are logged as errors."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        reason = record.exc_info[1] if record.exc_info else ""
        self.messages.append(f"{record.getMessage()} {reason!r}")


class NoSocket(FakeTransport):
    """A fake transport with the additional methods that aiohttp needs."""

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return ("peer", 1) if name == "peername" else super().get_extra_info(name, default)

    def pause_reading(self) -> None:
        self.is_reading_paused = True

    def resume_reading(self) -> None:
        self.is_reading_paused = False


class FuzzedNode:
    """An in-memory node, which is initially empty."""

    def __init__(self, limits: Limits | None) -> None:
        self._backend = MemoryBackend(lambda: START_MS, seed=1)
        self.service = Service(self._backend, limits)
        self.authenticator = Authenticator(self.service)
        self._limits = ConnectionLimits(10, Timeouts())
        self.http_server: web.Server | None = None

    def text(self, ack_terminator: AckTerminator = "line_end") -> tuple[Connection, FakeTransport]:
        """A new connection to the text port."""
        connection = Connection(self.authenticator, self._limits, ack_terminator)
        return connection, FakeTransport(connection)

    def reset(self) -> None:
        """Reset the node to an empty state."""
        self._backend._machine = Machine()
        self._backend._random = Random(1)

    def open_http(self) -> None:
        """Make the HTTP server."""
        timeouts = HttpTimeouts()
        self._responses = responses = Responses("n1", lambda: self.service.status().index)
        self._http_guard = ConnectionLimits(10, timeouts)
        context = Context(
            service=self.service, authenticator=self.authenticator, responses=responses,
            limits=self._http_guard,
            metrics=Metrics("0"),
        )  # fmt: skip
        application = Application(context, dialects.ALL.over_http)
        self.http_server = web.Server(application.dispatch, handler_cancellation=True)

    def http(self) -> tuple[HttpConnection, FakeTransport]:
        """A new connection to the HTTP port."""
        assert self.http_server is not None
        loop = asyncio.get_running_loop()
        connection = HttpConnection(
            self._http_guard, self.service.quotas, self._responses, self.http_server, loop=loop
        )
        return connection, NoSocket(connection)


async def settle(transport: FakeTransport) -> None:
    """Run the event loop until there is no more output."""
    idle_turns = 0
    for _ in range(MAX_TURNS):
        writes = len(transport.writes)
        await asyncio.sleep(0)
        idle_turns = idle_turns + 1 if len(transport.writes) == writes else 0
        if idle_turns > 12:
            return


@contextmanager
def no_errors_logged() -> Iterator[None]:
    """Assert that the block logs no error."""
    error_log = ErrorLog()
    logger = logging.getLogger()
    logger.addHandler(error_log)
    try:
        yield
    finally:
        logger.removeHandler(error_log)
    assert not error_log.messages, error_log.messages


@asynccontextmanager
async def served(limits: Limits | None = None) -> AsyncIterator[FuzzedNode]:
    """Yield a running node, and assert afterwards that no error was logged."""
    with no_errors_logged():
        node = FuzzedNode(limits)
        await node.service.start()
        yield node
        await node.service.stop()


class ReusedNode:
    """A node with an HTTP server that is reused across inputs, because creating it is slower than a request."""

    def __init__(self, limits: Limits) -> None:
        self._runner = asyncio.Runner()
        self._limits = limits
        self.node = self._runner.run(self._open())
        atexit.register(self.close)

    async def _open(self) -> FuzzedNode:
        node = FuzzedNode(self._limits)
        await node.service.start()
        node.open_http()
        return node

    def run(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Reset the node, run the coroutine, and assert that no error was logged."""
        self.node.reset()
        with no_errors_logged():
            self._runner.run(coroutine)

    def close(self) -> None:
        """Release all resources."""
        self._runner.run(self._close())
        self._runner.close()

    async def _close(self) -> None:
        assert self.node.http_server is not None
        await self.node.http_server.shutdown()
        await self.node.service.stop()
