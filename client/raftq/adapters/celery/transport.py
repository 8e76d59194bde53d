"""The kombu transport for raftq. All connections of a process share one client.

The client finds the nodes and retries calls. So a consumer never sees a lost connection, and keeps its tasks while the
cluster elects a new leader.

Messages arrive in the client's thread, while the consumer waits in another one. So :meth:`Transport.wake` writes a byte
to a socket pair, whose other end the consumer watches.
"""

import contextlib
import selectors
import socket
import sys
import time
from typing import Any, Final, NamedTuple

from kombu.transport import virtual

from raftq.adapters.celery.bindings import Bindings
from raftq.adapters.celery.channel import Channel
from raftq.adapters.celery.layout import TIMEOUT_S, parse_location, shared_client, warn_ignored
from raftq.adapters.celery.ordering import OPTIONS, Ordering
from raftq.adapters.celery.queue_expiry import QueueExpiry
from raftq.adapters.celery.revocations import load_revocations
from raftq.errors import ConnectionLost, MisuseError, Overloaded, Unavailable
from raftq.safe_text.passwords import without_secret
from raftq.wire.durations import duration_s

SCHEME: Final = "raftq"
# Use poll where the system has it, because select fails for a file descriptor above 1,023.
_Selector: Final = getattr(selectors, "PollSelector", selectors.SelectSelector)
# The transport options that kombu reads for its retries. It copies a retry policy into them, too.
_RETRY_OPTIONS: Final = (
    "max_retries", "interval_start", "interval_step", "interval_max", "connect_retries_timeout", "retry_errors",
    "errback", "callback",
)  # fmt: skip


def _check_options(connection: Any) -> None:
    options = connection.transport_options
    if prefix := options.get("global_keyprefix"):  # ignoring it would mix the tasks of applications
        raise MisuseError(
            "remove global_keyprefix from broker_transport_options, and give each application a path:"
            f" raftq://HOST:PORT/{prefix.strip(':_-.{}')}"
        )
    known = ("timeout", *Channel.from_transport_options, *OPTIONS, *_RETRY_OPTIONS)
    warn_ignored("transport option", options, known)
    if connection.ssl:
        warn_ignored("setting", ["broker_use_ssl: for TLS, use raftqs:// and RAFTQ_CA"])


def _enable_mingle() -> None:
    """Enable Celery's "mingle" step, in which a starting worker asks the other workers which tasks are revoked.

    Celery mingles only on a fixed set of transports. It creates the transport before it checks that set, so the
    transport's constructor can still add raftq to it.
    """
    mingle = sys.modules.get("celery.worker.consumer.mingle")
    if mingle is not None:
        mingle.Mingle.compatible_transports.add(SCHEME)


class _WakeupSockets(NamedTuple):
    reader: socket.socket
    writer: socket.socket


class Transport(virtual.Transport):
    """The transport that kombu creates for each connection. kombu calls that connection ``client``."""

    Channel = Channel
    can_parse_url = True
    driver_type = driver_name = SCHEME
    implements = virtual.Transport.implements.extend(
        asynchronous=True,
        batch_publish=True,
        exchange_type=frozenset({"direct", "topic", "fanout"}),
    )
    # kombu resends a message after these errors, which is safe because they mean that nothing was applied.
    # OutcomeUnknown must not be listed, otherwise a message could be published twice.
    connection_errors = (
        *virtual.Transport.connection_errors, ConnectionLost, Unavailable, Overloaded,
    )  # fmt: skip

    def __init__(self, client: Any, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        _check_options(client)
        self.ordering = Ordering(client.transport_options)
        _enable_mingle()
        # If the URL has several parts with ";" between them, kombu has split it into ``alt``.
        self.location = parse_location(";".join(client.alt) or client.hostname)
        timeout = client.transport_options.get("timeout", TIMEOUT_S)
        self.raftq_client = shared_client(self.location.nodes, timeout=timeout)
        self.timeout_s = duration_s(timeout)
        self.bindings = Bindings(self.location)
        self.queue_expiry = QueueExpiry(self.location)
        self.has_event_loop = False  # that of Celery's worker, unless it uses gevent or eventlet
        self.is_worker = False  # a worker's channels dead-letter malformed tasks
        self._sockets: _WakeupSockets | None = None  # a connection that only publishes has none

    def driver_version(self) -> str:
        """Return the version of raftq."""
        from importlib.metadata import version  # noqa: PLC0415 - rarely needed

        return version("raftq")

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        """Return the URL, by default without its token."""
        del mask
        return uri if include_password else without_secret(uri)

    def establish_connection(self) -> Any:
        """Open a connection. Raise if no node responds, because applications use this call to check their broker."""
        self.raftq_client.time()
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        """Close all channels."""
        super().close_connection(connection)
        for sock in self._sockets or ():
            sock.close()

    # --- messages that have arrived -------------------------------------------------------------

    def open_wakeup_socket(self) -> socket.socket:
        """Return the socket that :meth:`wake` makes readable. The first call must come before messages can arrive."""
        if self._sockets is None:
            self._sockets = _WakeupSockets(*socket.socketpair())
            for sock in self._sockets:
                sock.setblocking(False)
        return self._sockets.reader

    def wake(self) -> None:
        """Wake the consumer, because a channel has messages. Thread-safe."""
        if self._sockets is None:
            return
        with contextlib.suppress(OSError):  # a wake-up is already pending, or the socket is closed
            self._sockets.writer.send(b"\0")

    def become_worker(self) -> None:
        """Note that Celery's worker consumes from this connection, and load the revoked task ids. Idempotent."""
        if not self.is_worker:
            self.is_worker = True
            load_revocations(self.raftq_client, self.location)

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        """Let the worker's event loop deliver messages."""
        self.become_worker()
        self.has_event_loop = True
        loop.add_reader(self.open_wakeup_socket(), self.on_readable, connection, loop)

    def on_readable(self, connection: Any, loop: Any) -> None:
        """Deliver one message. The solo pool runs its task at once, and acknowledges it in the loop's next turn."""
        del connection, loop
        self._drain_wakeups()
        if self._deliver_next():
            self.wake()

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Deliver one message, for programs without an event loop.

        Raises:
            TimeoutError: no message arrived within ``timeout``.
        """
        del connection
        reader = self.open_wakeup_socket()
        deadline = None if timeout is None else time.monotonic() + timeout
        while not self._deliver_next():
            remaining_s = None if deadline is None else max(0.0, deadline - time.monotonic())
            with _Selector() as selector:
                selector.register(reader, selectors.EVENT_READ)
                if not selector.select(remaining_s):
                    raise TimeoutError
            self._drain_wakeups()

    def _deliver_next(self) -> bool:
        # Commands come first, so that a task does not overtake its own revocation.
        channels = sorted(self.channels, key=lambda channel: not channel.receives_commands)
        return any(channel.deliver_next() for channel in channels)

    def _drain_wakeups(self) -> None:
        assert self._sockets is not None
        with contextlib.suppress(BlockingIOError):
            self._sockets.reader.recv(4_096)
