"""Limit the connections to one port, for the HTTP and the text server.

If the node has a tokens file, a connection is unauthenticated until its client has sent a valid token. From then on the
connection counts against that token's quota. The token's name is called the connection's *tenant*. When the port's
limit is reached, an unauthenticated connection is closed to free a slot, so that clients without a token cannot lock
others out.

A periodic sweep checks the deadlines of all connections, so that no connection needs a timer of its own. While the
node cannot serve, the sweep also closes connections, so that clients reconnect to another node. A load balancer does
not move established connections by itself.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Hashable
from typing import Final, Generic, Protocol, TypeVar

from raftq_cluster import platforms
from raftq_cluster.core.outcomes import NotDone, Refused
from raftq_cluster.net.pending_connections import PendingConnections
from raftq_cluster.service.quotas.tenants import NO_TOKEN, Quota
from raftq_cluster.service.service import STOPPING

MAX_UNAUTHENTICATED: Final = 256
# How many refused connections can stay open to receive an error. Further ones are closed without an error.
MAX_REFUSED: Final = 64
WARNING_S: Final = 60.0  # how long the node shows a warning after it has refused a connection

# With these TCP keep-alive settings, the kernel detects a dead peer after about two minutes.
KEEPALIVE_IDLE_S: Final = 60
KEEPALIVE_INTERVAL_S: Final = 15
KEEPALIVE_PROBES: Final = 4

_log: Final = logging.getLogger(__name__)


class Timeouts(Protocol):
    """The part of a server's timeouts that :class:`ConnectionLimits` uses."""

    @property
    def sweep_s(self) -> float:
        """The interval between two checks of all connections' deadlines, in seconds."""
        ...


T = TypeVar("T", bound=Timeouts)


class LimitedConnection(Hashable, Protocol):
    """The interface of a connection. :class:`ConnectionLimits` sets its attributes ``address`` and ``tenant``."""

    address: str
    tenant: str | None
    """The name of the client's token, ``NO_TOKEN`` on a node without tokens, None while unauthenticated."""

    def sweep(self, now_s: float) -> None:
        """Close the connection if the client has missed a deadline."""
        ...

    def end(self) -> None:
        """Close the connection once all its requests are answered."""
        ...

    def turn_away(self) -> None:
        """Answer the pending requests and close the connection, so that the client reconnects to another node.

        This is called while the node cannot serve. A connection may stay open if the outage does not affect its client.
        """
        ...

    def abort(self) -> None:
        """Close the connection immediately."""
        ...


class ConnectionLimits(Generic[T]):
    """All connections of one server.

    Args:
        max_connections: how many connections are served at the same time.
        timeouts: the server's timeouts, which the connections read from this object.
        requires_token: whether clients need a token.
    """

    def __init__(self, max_connections: int, timeouts: T, *, requires_token: bool = False) -> None:
        self.timeouts = timeouts
        self.is_draining = False
        # Returns whether the node is unable to serve. ``Server`` replaces this default, which returns False.
        self.has_outage: Callable[[], bool] = bool
        self._warns_until_s = -math.inf
        self.all_closed = asyncio.Event()  # set while no connection is open
        self.all_closed.set()
        self.initial_tenant: Final = None if requires_token else NO_TOKEN
        """The tenant of a new connection: None (unauthenticated) if clients need a token, otherwise ``NO_TOKEN``."""
        self._slots = Quota("max_connections", max_connections, "too many connections")
        self._unauthenticated: PendingConnections[LimitedConnection] = PendingConnections()
        self._served: set[LimitedConnection] = set()
        self._refused: set[LimitedConnection] = set()
        self._timer: asyncio.TimerHandle | None = None

    @property
    def served(self) -> int:
        return len(self._served)

    @property
    def can_send_refusal(self) -> bool:
        """Whether the connection that :meth:`admit` has just refused may stay open to receive its error."""
        return len(self._refused) <= MAX_REFUSED

    def is_crowded(self) -> bool:
        """Return whether more than half of the allowed connections are in use."""
        return 2 * self.served > self._slots.total

    def warnings(self) -> list[str]:
        """Return a warning if a connection was recently refused because there were too many."""
        if time.monotonic() >= self._warns_until_s:
            return []
        return [
            f"connections were refused in the last minute: --max-connections is {self._slots.total}"
        ]

    def _note_refusal(self) -> None:
        is_new = not self.warnings()
        self._warns_until_s = time.monotonic() + WARNING_S
        if is_new:
            _log.warning("%s", *self.warnings())

    def admit(
        self, connection: LimitedConnection, transport: asyncio.BaseTransport
    ) -> Refused | NotDone | None:
        """Register a new connection. Return the reason to refuse it, or None if it is admitted."""
        self.all_closed.clear()
        _enable_keep_alive(transport)
        peer = transport.get_extra_info("peername")
        connection.address = peer[0] if peer else ""
        connection.tenant = None
        refused = STOPPING if self.is_draining else self._take_slot(connection)
        if refused is None:
            self._served.add(connection)
        else:
            self._refused.add(connection)
        if isinstance(refused, Refused):
            self._note_refusal()
        return refused

    def assign_tenant(self, connection: LimitedConnection, tenant: str | None) -> Refused | None:
        """Assign a connection to a tenant, after the client has sent a token. The tenant is None for an invalid token.

        Return a refusal if the token already has too many connections. The connection is then unauthenticated.
        """
        if connection.tenant == tenant or connection not in self._served:
            return None
        refused = None if tenant is None else self._slots.acquire(tenant)
        if tenant is not None and refused is None:
            self._release_slot(connection)
            connection.tenant = tenant
        elif connection.tenant is not None:
            # The new token was not accepted, so the connection also loses its previous token.
            self._release_slot(connection)
            connection.tenant = None
            self._add_unauthenticated(connection)
        if refused is not None:
            self._note_refusal()
        return refused

    def unregister(self, connection: LimitedConnection) -> None:
        """Forget a connection that is closed."""
        if connection in self._served:
            self._served.remove(connection)
            self._release_slot(connection)
        self._refused.discard(connection)
        if not self._served and not self._refused:
            self.all_closed.set()

    def sweep(self, now_s: float) -> None:
        """Check the deadlines of every connection.

        If this node cannot serve, close connections so that clients move on.
        """
        for connection in [*self._served, *self._refused]:
            connection.sweep(now_s)
        for connection in [*self._served] if self.has_outage() else ():
            connection.turn_away()

    def start_sweeps(self) -> None:
        """Check the deadlines of all connections now, and then every ``sweep_s`` seconds."""
        loop = asyncio.get_running_loop()
        # Schedule the next sweep first, so that an exception in this sweep does not stop all later ones.
        self._timer = loop.call_later(self.timeouts.sweep_s, self.start_sweeps)
        self.sweep(loop.time())

    def stop_sweeps(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def drain(self) -> None:
        """Refuse new connections, and close each open one once its requests are answered."""
        self.is_draining = True
        for connection in [*self._served, *self._refused]:
            connection.end()

    def abort(self) -> None:
        for connection in [*self._served, *self._refused]:
            connection.abort()

    def _take_slot(self, connection: LimitedConnection) -> Refused | None:
        """Count a new connection against the limit, closing an unauthenticated one if necessary."""
        if self.initial_tenant is not None:
            connection.tenant = NO_TOKEN
            return self._slots.acquire(NO_TOKEN)
        if self._slots.used + len(self._unauthenticated) >= self._slots.total:
            if not self._unauthenticated:
                return self._slots.refusal(NO_TOKEN)
            self._unauthenticated.pop().abort()
        self._add_unauthenticated(connection)
        return None

    def _add_unauthenticated(self, connection: LimitedConnection) -> None:
        self._unauthenticated.add(connection, connection.address)
        if len(self._unauthenticated) > MAX_UNAUTHENTICATED:
            self._unauthenticated.pop().abort()

    def _release_slot(self, connection: LimitedConnection) -> None:
        if connection.tenant is None:
            self._unauthenticated.remove(connection, connection.address)
        else:
            self._slots.release(connection.tenant)


def _enable_keep_alive(transport: asyncio.BaseTransport) -> None:
    """Enable TCP keep-alive, so that the kernel detects dead peers."""
    platforms.set_tcp_options(
        transport.get_extra_info("socket"),
        TCP_KEEPIDLE=KEEPALIVE_IDLE_S,
        TCP_KEEPINTVL=KEEPALIVE_INTERVAL_S,
        TCP_KEEPCNT=KEEPALIVE_PROBES,
    )
