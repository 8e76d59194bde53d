"""Send text-protocol calls from the caller's thread, over sockets that belong to no event loop.

This is the fast path of the synchronous client. Each connection carries one call at a time. TLS, large requests and
retries are left to the event loop's connection in :mod:`raftq.transport.text`.
"""

import socket
from contextlib import suppress
from typing import Any, Final

from raftq.errors import ConnectionLost
from raftq.system.real_clock import monotonic
from raftq.transport.text_errors import is_outage
from raftq.wire.text import FramingError, Reply, ReplyParser, request, request_with_body

# The most blocking connections to one node. It is small, because they stay open and a node serves only 4,096.
MAX_CONNECTIONS: Final = 4
# The largest request on this path. It fits into the send buffer of a new socket, so sending does not block.
MAX_BODY_BYTES: Final = 16 * 1024
# The connect timeout. It can be short, because the event loop is already connected to the same address.
CONNECT_S: Final = 1.0
# After a failed connect, this path is skipped for this time, because the node may have too many connections.
PAUSE_S: Final = 5.0
# The request id of the greeting and of pings. No call has it, so a call skips the reply to a ping.
_NO_CALL_RID: Final = 0
_READ_BYTES: Final = 64 * 1024
_EARLY_S: Final = 0.02  # how early a socket timeout may fire: the clock of Windows has 16 ms steps
_MIN_TIMEOUT_S: Final = 0.01  # a timeout of 0 would make the socket non-blocking


class BlockingConnections:
    """A pool of connections to one node: one for each call in flight, up to ``MAX_CONNECTIONS``.

    Args:
        name: the node's address, for error messages.
        connected: a socket that is connected to the node's text port; only its peer address is used.
        secret: the client's token, or "".
        quiet_s: how long to wait for a reply before pinging the node.
        pong_s: how long to wait after the ping before closing the connection.

    Raises:
        OSError: the socket has lost its connection.
    """

    def __init__(
        self, name: str, connected: socket.socket, secret: str, quiet_s: float, pong_s: float
    ) -> None:
        self._name = name
        self._family = connected.family
        self._peer = connected.getpeername()
        self._hello = ("auth", secret) if secret else ("ping",)
        self._quiet_s = quiet_s
        self._pong_s = pong_s
        self._is_closed = False
        self._pause_until = 0.0
        # A stack of free slots; None is a slot without a connection. Threads and signal handlers share it without a
        # lock, because pop and append are atomic.
        self._slots: list[_BlockingConnection | None] = [None] * MAX_CONNECTIONS

    def request(self, verb: str, body: bytes, timeout_s: float) -> Reply | None:
        """Send a call and return the reply, or return None if the call cannot be sent on this path.

        Raises:
            ConnectionLost: the connection ended, the node was silent, or the timeout has passed.
        """
        deadline = monotonic() + timeout_s
        if not self._can_send(body):
            return None
        try:
            connection = self._slots.pop()
        except IndexError:  # all connections are busy
            return None
        try:
            connection = connection or self._connect(min(timeout_s, CONNECT_S))
            return None if connection is None else connection.request(verb, body, deadline)
        finally:
            self._slots.append(connection if connection and connection.is_open else None)
            if self._is_closed:  # close() has missed this connection while it was in use
                self.close()

    def close(self) -> None:
        """Close idle connections now, and the others when their calls return. Idempotent."""
        self._is_closed = True
        for _ in range(len(self._slots)):
            try:
                connection = self._slots.pop(0)
            except IndexError:  # another thread closes them, too
                return
            if connection is not None:
                connection.close()

    def _can_send(self, body: bytes) -> bool:
        is_paused = monotonic() < self._pause_until
        return len(body) <= MAX_BODY_BYTES and not self._is_closed and not is_paused

    def _connect(self, timeout_s: float) -> "_BlockingConnection | None":
        """Open a connection. Other calls skip this path meanwhile, and for ``PAUSE_S`` if it fails and returns None."""
        self._pause_until = monotonic() + PAUSE_S  # reset below on success
        try:
            sock = socket.socket(self._family, socket.SOCK_STREAM)
        except OSError:  # such as too many open files
            return None
        connection = _BlockingConnection(self._name, sock, self._quiet_s, self._pong_s)
        with suppress(ConnectionLost):
            if connection.open(self._peer, self._hello, timeout_s):
                self._pause_until = 0.0
                return connection
        return None


class _BlockingConnection:
    """One connection. Any exception closes it, because a request may be half sent or a reply half read."""

    def __init__(self, name: str, sock: socket.socket, quiet_s: float, pong_s: float) -> None:
        self.is_open = True
        self._name = name
        self._quiet_s = quiet_s
        self._pong_s = pong_s
        self._parser = ReplyParser()
        self._rid = _NO_CALL_RID  # of the request that awaits its reply; calls count from 1
        self._timeout_at = 0.0  # when the socket raises a TimeoutError
        self._timeout_s = -1.0  # the socket's timeout, once set; cached to save a system call
        self._socket = sock
        self._buffer = memoryview(bytearray(_READ_BYTES))

    def open(self, peer: Any, hello: tuple[str, ...], timeout_s: float) -> bool:
        """Connect and send ``hello``, an ``auth`` or a ``ping``. Return whether the node accepted it."""
        reply = self._exchange(
            request(_NO_CALL_RID, *hello), monotonic() + timeout_s, connect_to=peer
        )
        if reply.word not in {"authed", "pong"}:
            self.close()
        return self.is_open

    def request(self, verb: str, body: bytes, deadline: float) -> Reply:
        """Send a call, and wait for the reply until ``deadline``, by the monotonic clock."""
        self._rid += 1
        reply = self._exchange(request_with_body(self._rid, "call", verb, body), deadline)
        if is_outage(reply):
            self.close()
        return reply

    def close(self) -> None:
        self.is_open = False
        self._socket.close()

    def _exchange(self, data: bytes, deadline: float, *, connect_to: Any = None) -> Reply:
        """Send a request and read until its reply arrives. With ``connect_to``, connect to that address first."""
        try:
            if connect_to is None:
                self._set_timeout(deadline, self._quiet_s)
            else:
                self._connect(connect_to, deadline)
            self._socket.sendall(data)
            while True:
                for reply in self._parser.feed(self._receive(deadline)):
                    if reply.rid == self._rid:
                        return reply
        except BaseException as error:
            self.close()
            if isinstance(error, FramingError | EOFError) or self._is_socket_error(error):
                raise ConnectionLost(f"{self._name}: {error}", maybe_applied=True) from error
            raise

    def _connect(self, peer: Any, deadline: float) -> None:
        self._set_timeout(deadline, CONNECT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.connect(peer)

    def _receive(self, deadline: float) -> bytes:
        """Return the next received bytes. If none arrive for a while, ping the node and wait once more."""
        try:
            data = self._read(deadline, self._quiet_s)
        except TimeoutError as error:
            if monotonic() >= deadline or not self._is_socket_error(error):
                raise
            self._socket.sendall(request(_NO_CALL_RID, "ping"))
            data = self._read(deadline, self._pong_s)
        if not data:
            raise EOFError("the connection ended")
        return data

    def _read(self, deadline: float, timeout_s: float) -> bytes:
        self._set_timeout(deadline, timeout_s)
        # ``recv`` would allocate a large buffer and shrink it, which fragments the heap.
        return bytes(self._buffer[: self._socket.recv_into(self._buffer)])

    def _set_timeout(self, deadline: float, timeout_s: float) -> None:
        """Set the socket's timeout to ``timeout_s``, or to the time until ``deadline`` if that is shorter."""
        now = monotonic()
        timeout_s = max(_MIN_TIMEOUT_S, min(timeout_s, deadline - now))
        self._timeout_at = now + timeout_s
        if timeout_s != self._timeout_s:
            self._timeout_s = timeout_s
            self._socket.settimeout(timeout_s)

    def _is_socket_error(self, error: BaseException) -> bool:
        """Return whether the socket raised the error, and not a signal handler with its own TimeoutError."""
        # Neither TimeoutError has an ``errno``, so only the clock tells them apart.
        has_timed_out = monotonic() >= self._timeout_at - _EARLY_S
        return isinstance(error, OSError) and (error.errno is not None or has_timed_out)
