"""Add deadlines and limits to aiohttp's connections.

aiohttp parses requests and sends responses. This module knows nothing about routes, and adds the following:

- Deadlines for a client to send its headers, and to read its response.
- Error responses in the form of problem documents (JSON).
- Counting the connection's buffers against the node's memory limits.
- Handing a connection that begins with HTTP/2 over to gRPC.
- Breaking the reference cycles that aiohttp leaves behind after errors; see ``process_memory``.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final, cast

from aiohttp import StreamReader, http_exceptions, web
from aiohttp.http import RawRequestMessage

from raftq_cluster.core.outcomes import Refused
from raftq_cluster.process_memory import drop_tracebacks
from raftq_cluster.servers.connection_limits import ConnectionLimits
from raftq_cluster.servers.http.limits import (
    MAX_HEADER_BYTES,
    MAX_HEADERS,
    MAX_REQUEST_LINE_BYTES,
    Timeouts,
)
from raftq_cluster.servers.http.responses import Responses
from raftq_cluster.service.quotas.tenants import NO_TOKEN, Quotas, Reservation
from raftq_cluster.service.refusals import INTERNAL, Refusal, over_limit, refusal_of
from raftq_cluster.service.service import STOPPING

# A parser's error message is truncated to this length, because it quotes the client's input.
MAX_MESSAGE_CHARS: Final = 200

_LOG = logging.getLogger(__name__)
_AIOHTTP_LOG = logging.getLogger("raftq.http.aiohttp")
_NEVER: Final = float("inf")
# The idle timeout that is passed to aiohttp. It is so long that it never fires. ``Connection.sweep`` closes idle
# connections instead, because it also detects clients that have stopped reading.
_AIOHTTP_IDLE_S: Final = 3_600.0

_HTTP2: Final = b"PRI * HTTP/2"  # the first bytes of every HTTP/2 connection

# The states of a connection.
IDLE: Final = 0  # between requests
RECEIVING: Final = 1  # part of the request line and headers has arrived
BUSY: Final = 2  # a request is being handled
# The node has refused the connection with an error response, and waits for the client to close it.
REFUSED: Final = 3


class Connection(web.RequestHandler):
    """One connection: aiohttp's protocol class with deadlines and limits.

    - ``ConnectionLimits`` calls ``sweep()`` periodically, and ``end()`` or ``abort()`` when the node stops.
    - ``Application`` calls ``request_started()`` and ``request_ended()`` for each request.
    - If the client speaks HTTP/2, the factory ``http2`` creates a protocol that takes over the connection.
    """

    # Set by ``ConnectionLimits``. The tenant is the name of the client's token; None until the client has sent one.
    address: str
    tenant: str | None

    __slots__ = (
        "_body",
        "_buffer_memory",
        "_has_responded",
        "_http2",
        "_limits",
        "_now_s",
        "_quotas",
        "_responses",
        "_unsent_bytes",
        "address",
        "body_memory",
        "deadline",
        "response_memory",
        "state",
        "tenant",
    )

    def __init__(
        self,
        limits: ConnectionLimits[Timeouts],
        quotas: Quotas,
        responses: Responses,
        server: web.Server,
        *,
        http2: Callable[[], asyncio.Protocol] | None = None,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        super().__init__(
            server,
            loop=loop,
            keepalive_timeout=_AIOHTTP_IDLE_S,
            tcp_keepalive=False,  # ``ConnectionLimits.admit`` enables it
            logger=_AIOHTTP_LOG,
            access_log=None,  # type: ignore[arg-type] # None disables the access log
            max_line_size=MAX_REQUEST_LINE_BYTES,
            max_headers=MAX_HEADERS,
            max_field_size=MAX_HEADER_BYTES,
            lingering_time=limits.timeouts.linger_s,
            auto_decompress=False,  # a small compressed body could expand beyond the limit
        )
        self._limits = limits
        self._now_s = loop.time
        self._quotas = quotas
        self._http2 = http2
        self._responses = responses
        # The bytes in the transport's write buffer while writing is paused.
        self._buffer_memory = Reservation(quotas.unread_by(limits.initial_tenant), NO_TOKEN)
        # The bytes of the current response and of its request's body. ``request_ended`` releases them.
        self.response_memory = Reservation(quotas.unread, NO_TOKEN)
        self.body_memory = Reservation(quotas.received, NO_TOKEN)
        self._body: StreamReader | None = None
        # The size of the write buffer when ``sweep`` last extended the deadline. Each response resets it to 0.
        self._unsent_bytes = 0
        self._has_responded = False
        self.state = IDLE
        self.deadline = _NEVER

    @property
    def is_anonymous(self) -> bool:
        """Whether the client has yet to send a token. Such clients share one CPU budget (``net.anonymous_budget``)."""
        return self.tenant is None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Admit the connection, or send an error and give the client a short time to read it."""
        # The cast is needed because uvloop's transport is not a subclass of ``asyncio.Transport``.
        transport = cast("asyncio.Transport", transport)
        refused = self._limits.admit(self, transport)
        if refused is None:
            self.deadline = self._now_s() + self._limits.timeouts.idle_s
            super().connection_made(transport)
            return
        self.state = REFUSED
        self.transport = transport
        self.deadline = self._now_s() + self._limits.timeouts.linger_s
        if not self._limits.can_send_refusal:
            transport.abort()
            return
        transport.write(self._responses.final_response(refusal_of(refused)))
        # A TLS connection cannot be half-closed, so close it completely.
        if not transport.can_write_eof():
            transport.close()
            return
        try:
            transport.write_eof()
        except OSError:  # the client has closed, but the event loop has not noticed yet
            transport.abort()

    def connection_lost(self, exc: BaseException | None) -> None:
        """Release the connection's slot and memory reservations. aiohttp cancels a request that is in progress."""
        self.deadline = _NEVER
        self._release_body()
        self.response_memory.release()
        self._buffer_memory.release()
        self._limits.unregister(self)
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        """Pass bytes to aiohttp's parser. The first byte of a request starts the deadline for its headers."""
        if self.state == IDLE and data:
            if data.startswith(_HTTP2) and self._http2 is not None:
                self._switch_to_http2(data, self._http2)
                return
            self.state = RECEIVING
            self.deadline = self._now_s() + self._limits.timeouts.head_s
        elif self.state == REFUSED:
            return
        super().data_received(data)
        # ``_messages`` is aiohttp's queue of ``(message, body)``. A message that is not a request is a parser error.
        if self._messages and not isinstance(message := self._messages[-1][0], RawRequestMessage):
            drop_tracebacks(message.exc)
            self._fail_unfinished_body()

    async def start(self) -> None:
        """Serve the connection's requests. When aiohttp's loop is cancelled, its frame refers to its own task."""
        try:
            await super().start()
        except asyncio.CancelledError as cancelled:
            drop_tracebacks(cancelled)
            raise

    def resume_reading(self, resume_parser: bool = True) -> None:
        """Resume only if paused. aiohttp calls this twice for each body, and would run its parser on no bytes."""
        if self._reading_paused:
            super().resume_reading(resume_parser)

    def _switch_to_http2(self, data: bytes, http2: Callable[[], asyncio.Protocol]) -> None:
        """Hand the connection over to the HTTP/2 protocol, together with the bytes already received."""
        transport, self.transport = self.transport, None
        assert transport is not None
        # End this protocol. It no longer has the transport, so the socket stays open.
        self.connection_lost(None)
        try:
            successor = http2()
        except ImportError:
            # The package h2 is not installed. Send an error that says how to install it, and close the connection.
            missing = Refusal("bad_request", "for gRPC, this node needs pip install 'raftq[grpc]'")
            transport.write(self._responses.final_response(missing))
            transport.close()
            return
        transport.set_protocol(successor)
        successor.connection_made(transport)
        successor.data_received(data)

    def pause_writing(self) -> None:
        """Count the bytes that the client has not read against the node's memory quota.

        If anonymous clients have used up their quota, abort an anonymous connection.
        """
        super().pause_writing()
        if self.transport is not None:
            self._buffer_memory.set(self.transport.get_write_buffer_size())
        if self.is_anonymous and not self._quotas.unread_unauthenticated.has_capacity(NO_TOKEN):
            self.abort()

    def resume_writing(self) -> None:
        """Stop counting unread bytes, because the peer reads again."""
        self._buffer_memory.release()
        super().resume_writing()

    def assign_tenant(self, tenant: str) -> Refused | None:
        """Count this connection and its memory against a tenant's quotas.

        Return a refusal if the tenant has too many connections.
        """
        if tenant == self.tenant:  # the usual case: the same token as in the previous request
            return None
        refused = self._limits.assign_tenant(self, tenant)
        if refused is None:
            self.body_memory.transfer_to(self._quotas.received, tenant)
            self.response_memory.transfer_to(self._quotas.unread, tenant)
            self._buffer_memory.transfer_to(self._quotas.unread, tenant)
        return refused

    def request_started(self, body: StreamReader) -> None:
        """Mark the connection as busy, and remove the client's deadline, because it is the node's turn to respond."""
        self.state = BUSY
        self.deadline = _NEVER
        self._body = body

    def request_ended(self) -> None:
        """Set the deadline by which the peer must have read the response or sent another request."""
        if self.tenant is None:
            self._quotas.anonymous_budget.charge_request()
        self.state = IDLE
        self._has_responded = True
        self._unsent_bytes = 0
        self._release_body()
        self.response_memory.release()
        self.deadline = self._now_s() + self._limits.timeouts.idle_s

    def _release_body(self) -> None:
        """Forget the request's body, which refers to this connection, and keeps the error that its reader got."""
        if self._body is not None:
            drop_tracebacks(self._body.exception())
            self._body = None
        self.body_memory.release()

    def end(self) -> None:
        """Close the connection because the node is stopping: now if it is idle, otherwise after its response."""
        if self.state in (IDLE, REFUSED):
            self.force_close()
        elif self.state == RECEIVING:
            # A stopping node refuses this request anyway, so wait only briefly for the rest of its headers.
            self.deadline = min(self.deadline, self._now_s() + self._limits.timeouts.linger_s)

    def turn_away(self) -> None:
        """Close the connection if it is an idle keep-alive connection, so that the client can try another node."""
        if self.state == IDLE and self._has_responded:
            self.force_close()

    def abort(self) -> None:
        if self.transport is not None:
            self.transport.abort()

    def sweep(self, now_s: float) -> None:
        """Close the connection if its deadline has passed, unless the client is still reading a response."""
        transport = self.transport
        if transport is None or self.deadline >= now_s:
            return
        unsent_bytes = transport.get_write_buffer_size()
        # Extend the deadline of a client with an unread response: unconditionally the first time, and after that only
        # if the client has read more of the response.
        if unsent_bytes and (not self._unsent_bytes or unsent_bytes < self._unsent_bytes):
            self._unsent_bytes = unsent_bytes
            self.deadline = now_s + self._limits.timeouts.idle_s
            return
        if self.state == RECEIVING:
            head_s = self._limits.timeouts.head_s
            late = Refusal("request_timeout", f"the request did not arrive within {head_s:g} s")
            why = refusal_of(STOPPING) if self._limits.is_draining else late
            transport.write(self._responses.final_response(why))
        # Abort, because a normal close would wait until the client has read the buffer.
        if unsent_bytes:
            transport.abort()
        self.force_close()

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Respond to a malformed request with a problem document, and close. Send nothing if the client is gone."""
        del request, status, message
        self.request_ended()
        if isinstance(exc, ConnectionError):
            # Close first, so that this response is not sent. If the error were raised again, aiohttp would keep it in
            # a cycle.
            self.force_close()
            return web.Response()
        response = self._responses.problem(_refusal_for_error(exc))
        response.force_close()
        return response

    def _fail_unfinished_body(self) -> None:
        """Fail the read of the current body after a parser error.

        aiohttp reports a parser error only after the current request has been handled. Without this check, the
        request's handler would keep waiting for the rest of the body.
        """
        body = self._body
        if body is not None and not body.is_eof():
            body.set_exception(web.RequestPayloadError())
            body.feed_eof()  # so that aiohttp does not wait for the rest of the body


def connection_of(request: web.BaseRequest) -> Connection:
    """Return the connection on which a request came."""
    connection = request.protocol
    assert isinstance(connection, Connection)
    return connection


def abort_response(request: web.BaseRequest) -> ConnectionResetError:
    """Abort the connection in the middle of a response, and return the exception for the caller to raise."""
    if request.transport is not None:
        request.transport.abort()
    return ConnectionResetError("the response was aborted")


def _refusal_for_error(error: BaseException | None) -> Refusal:
    """Return the refusal for an error of the HTTP parser. Log any other exception as an internal error."""
    if isinstance(error, http_exceptions.LineTooLong):
        what = "the request line or a header field is too long"
        return over_limit("too_large", what, "max_header_bytes", MAX_HEADER_BYTES)
    if isinstance(error, http_exceptions.HttpProcessingError):
        what = " ".join(error.message.split())[:MAX_MESSAGE_CHARS]
        return Refusal("bad_request", f"this is not an HTTP/1.1 request: {what}")
    _LOG.error("unhandled error while responding", exc_info=error)
    return INTERNAL
