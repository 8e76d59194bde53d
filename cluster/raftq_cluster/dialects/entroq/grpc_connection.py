"""One HTTP/2 connection of a gRPC client: its streams, deadlines, flow control, and quotas.

Each gRPC call is one stream, and is served by one asyncio task. ``h2`` keeps the protocol state. ``servers/http`` hands
over the connections that begin with the HTTP/2 preface. Source: RFC 9113; PROTOCOL-HTTP2.md of gRPC.
"""

import asyncio
import re
import time
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Final, cast

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import (
    ConnectionTerminated,
    DataReceived,
    RemoteSettingsChanged,
    RequestReceived,
    StreamEnded,
    StreamReset,
    WindowUpdated,
)
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes, Settings
from hyperframe.frame import GoAwayFrame

from raftq_cluster.core.outcomes import Refused
from raftq_cluster.dialects.entroq.grpc_methods import (
    HEALTH,
    SERVICE,
    Status,
    health_response,
    run_method,
    status_of,
)
from raftq_cluster.dialects.entroq.handlers import Call
from raftq_cluster.dialects.entroq.protobuf import rpcs
from raftq_cluster.dialects.entroq.requests import UnsupportedError
from raftq_cluster.dialects.entroq.retries import RetryingCaller
from raftq_cluster.observability.metrics import Metrics
from raftq_cluster.servers.admission import AdmissionControl
from raftq_cluster.servers.connection_limits import ConnectionLimits
from raftq_cluster.servers.http.admission import HEADER, parse_authorization
from raftq_cluster.servers.http.limits import Timeouts
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.quotas.tenants import NO_TOKEN, Reservation
from raftq_cluster.service.refusals import Refusal, over_limit

# The most concurrent streams on one connection. It is high, so that waiting claims leave capacity for the calls that
# finish tasks. It is not higher, because h2 counts all open streams whenever a new one opens.
MAX_STREAMS: Final = 2_000
MAX_ANONYMOUS_STREAMS: Final = 8  # concurrent health checks without a token on one connection
# The memory of a call without its headers and its message. If it were not charged, calls would cost
# their token nothing.
STREAM_BYTES: Final = 4 * 2**10
WINDOW_BYTES: Final = 2**20  # the flow-control window for data from the client
MAX_HEADERS_BYTES: Final = 16 * 2**10
# The interval between pings while calls are open, because proxies end a call that is silent for a minute.
PING_S: Final = 25.0
PROTOCOL_HEADER: Final = "entroq-protocol"
PROTOCOL_VERSION: Final = "1"

_NEVER: Final = float("inf")
_CONTENT_TYPE: Final = "application/grpc"
_RESPONSE_HEADERS: Final = [
    (":status", "200"),
    ("content-type", _CONTENT_TYPE),
    (PROTOCOL_HEADER, PROTOCOL_VERSION),
]
_TIMEOUT: Final = re.compile(r"([0-9]{1,8})([HMSmun])")
_UNIT_SECONDS: Final = {"H": 3_600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_CONFIG: Final = H2Configuration(
    client_side=False,
    header_encoding="latin-1",
    validate_outbound_headers=False,
    normalize_outbound_headers=False,
)


class _Stream:
    """The state of one gRPC call."""

    def __init__(
        self, headers: dict[str, str], service: ServiceApi, admission: AdmissionControl
    ) -> None:
        """Raise the ``Refusal`` ``too_busy`` if the token has no request memory left for the call."""
        quotas = admission.quotas
        self.headers = headers
        self.service = service
        self.is_anonymous = service is admission.anonymous
        # This call's part of the node's limits: request bytes in memory, and response bytes that are not sent yet.
        self.body_memory = Reservation(quotas.received, service.tenant)
        unread = quotas.unread_by(None if self.is_anonymous else service.tenant)
        self.response_memory = Reservation(unread, service.tenant)
        self.body = admission.new_body(service, self.body_memory)
        if not self.is_anonymous:
            self.body_memory.grow(STREAM_BYTES + sum(map(len, chain(headers, headers.values()))))
        self.is_complete = False  # the whole request has arrived
        self.refusal: Refusal | None = None
        self.request_done = asyncio.Event()  # set when the request is complete or refused
        self.headers_sent = False  # the response headers have been sent
        self.task: asyncio.Task[None]


class GrpcConnection(asyncio.Protocol):
    """Serves the gRPC calls of one HTTP/2 connection."""

    # Set by ``ConnectionLimits``. The tenant is the name of the client's token; None until the client has sent one.
    address: str
    tenant: str | None

    def __init__(
        self,
        admission: AdmissionControl,
        limits: ConnectionLimits[Timeouts],
        metrics: Metrics,
        caller: RetryingCaller,
    ) -> None:
        self._admission = admission
        self._limits = limits
        self._metrics = metrics
        self._caller = caller
        self._loop = asyncio.get_running_loop()
        # The bytes in the transport's write buffer while writing is paused.
        self._buffer_memory = Reservation(
            admission.quotas.unread_by(limits.initial_tenant), NO_TOKEN
        )
        self._h2 = H2Connection(_CONFIG)
        self._h2.local_settings = Settings(
            client=False,
            initial_values={
                SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES,
                SettingCodes.MAX_CONCURRENT_STREAMS: MAX_STREAMS,
                SettingCodes.MAX_HEADER_LIST_SIZE: MAX_HEADERS_BYTES,
            },
        )
        self._streams: dict[int, _Stream] = {}
        self._anonymous_streams = 0
        self._is_closing = False
        self._is_flush_scheduled = False
        self._can_write = True
        # Wakes blocked senders when sending may be possible again. It is replaced each time it is set.
        self._writable = asyncio.Event()
        self._token_deadline_s = _NEVER  # by when the client must send a valid token
        self._read_deadline_s = _NEVER  # by when the client must read, while writing is paused
        self._ping_at_s = self._loop.time() + PING_S

    @property
    def is_anonymous(self) -> bool:
        """Whether the client has yet to send a token; see ``net.anonymous_budget``."""
        return self.tenant is None

    # --- the connection -----------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Admit the connection and start HTTP/2, or abort it."""
        self._transport = cast("asyncio.Transport", transport)  # uvloop's is not a subclass
        if self._limits.admit(self, transport) is not None:
            # Abort before the HTTP/2 handshake, because after it the client would reconnect without backoff.
            self.abort()
            return
        self._h2.initiate_connection()
        self._h2.increment_flow_control_window(WINDOW_BYTES)
        if self.tenant is None:
            self._token_deadline_s = self._loop.time() + self._limits.timeouts.idle_s
        self._flush()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel all calls, and release the connection's quotas."""
        del exc
        for stream in self._streams.values():
            stream.task.cancel()
        self._buffer_memory.release()
        self._limits.unregister(self)
        # h2 keeps its own bound methods in this table, which is a cycle; see ``process_memory``.
        vars(self._h2).pop("_frame_dispatch_table", None)

    def data_received(self, data: bytes) -> None:
        try:
            events = self._h2.receive_data(data)
        except ProtocolError:
            self._flush()  # h2 has queued a GOAWAY frame with the error
            self._transport.close()
            return
        for event in events:
            match event:
                case RequestReceived():
                    self._start_call(event)
                case DataReceived():
                    self._on_data(event)
                case StreamEnded() if event.stream_id in self._streams:
                    self._streams[event.stream_id].is_complete = True
                    self._streams[event.stream_id].request_done.set()
                case StreamReset() if event.stream_id in self._streams:
                    # The client has cancelled the call. Cancel it here too, so that it claims no task.
                    self._streams[event.stream_id].task.cancel()
                case WindowUpdated() | RemoteSettingsChanged():
                    self._wake_senders()
                case ConnectionTerminated():
                    self._transport.close()
        self._flush_soon()

    def pause_writing(self) -> None:
        """Stop reading from a client that is not reading, because each of its frames can cause more output."""
        self._can_write = False
        self._transport.pause_reading()
        self._buffer_memory.set(self._transport.get_write_buffer_size())
        self._read_deadline_s = self._loop.time() + self._limits.timeouts.idle_s

    def resume_writing(self) -> None:
        self._can_write = True
        self._transport.resume_reading()
        self._buffer_memory.release()
        self._read_deadline_s = _NEVER
        self._wake_senders()

    # --- LimitedConnection --------------------------------------------------------------------

    def sweep(self, now_s: float) -> None:
        """Abort if the client is not reading or has sent no token in time.

        Otherwise keep waiting calls alive: send their response headers and a ping, so that proxies see a response.
        """
        if min(self._token_deadline_s, self._read_deadline_s) < now_s:
            self.abort()
        elif self._streams and self._ping_at_s < now_s and not self._transport.is_closing():
            self._ping_at_s = now_s + PING_S
            for id_, stream in self._streams.items():
                with suppress(ProtocolError):  # the stream may just have been closed
                    self._send_headers_once(id_, stream)
            self._h2.ping(bytes(8))
            self._flush()

    def end(self) -> None:
        """Send GOAWAY, and close once all calls have ended. The client reconnects for its next call."""
        if not self._is_closing:
            self._is_closing = True
            last_id = self._h2.highest_inbound_stream_id
            # Write the frame directly, because after its own GOAWAY h2 would refuse to send the pending responses.
            self._transport.write(GoAwayFrame(0, last_stream_id=last_id).serialize())
        if not self._streams:
            self._flush()
            self._transport.close()

    def turn_away(self) -> None:
        self.end()

    def abort(self) -> None:
        self._transport.abort()

    # --- writing to the transport -------------------------------------------------------------

    def _flush_soon(self) -> None:
        """Write at the end of this event loop iteration, together with the responses to other calls."""
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_scheduled = False
        data = self._h2.data_to_send()
        if data and not self._transport.is_closing():
            self._transport.write(data)

    def _wake_senders(self) -> None:
        self._writable.set()
        self._writable = asyncio.Event()

    # --- receiving ----------------------------------------------------------------------------

    def _start_call(self, event: RequestReceived) -> None:
        """Start a call. Authenticate it first, so that no message is buffered for a client without a valid token."""
        id_, headers = event.stream_id, dict(cast("list[tuple[str, str]]", event.headers))
        if self._is_closing:
            self._end_stream(id_, [], ErrorCodes.REFUSED_STREAM)  # the client can retry it
            return
        if not headers.get("content-type", "").startswith(_CONTENT_TYPE):
            self._end_stream(id_, [(":status", "415")])
            return
        try:
            stream = _Stream(headers, self._admit(headers), self._admission)
        except Refusal as refusal:
            self._end_stream(id_, _RESPONSE_HEADERS + status_of(refusal).trailers())
            return
        self._streams[id_] = stream
        self._anonymous_streams += stream.is_anonymous
        stream.task = self._loop.create_task(self._serve(id_, stream))
        stream.task.add_done_callback(lambda _: self._on_call_done(id_, stream))

    def _admit(self, headers: dict[str, str]) -> ServiceApi:
        """Return the service for a call's token. Only a health check needs none. Raises Refusal."""
        admission, authorization = self._admission, headers.get(HEADER.lower(), "")
        if headers.get(":path") == HEALTH and not authorization:
            if self._anonymous_streams >= MAX_ANONYMOUS_STREAMS:
                what = "too many health checks on this connection"
                raise over_limit("too_busy", what, "max_anonymous_streams", MAX_ANONYMOUS_STREAMS)
            return admission.anonymous
        secret = "" if admission.is_open else parse_authorization(authorization)
        return admission.admit(secret, self._assign_tenant).service

    def _assign_tenant(self, tenant: str) -> Refused | None:
        refused = self._limits.assign_tenant(self, tenant)
        if refused is None:
            self._buffer_memory.transfer_to(self._admission.quotas.unread, tenant)
            self._token_deadline_s = _NEVER
        return refused

    def _on_data(self, event: DataReceived) -> None:
        """Add data to a call's request. If that exceeds a limit, wake the call with a refusal."""
        self._h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        stream = self._streams.get(event.stream_id)
        if stream is None or stream.refusal is not None:
            return
        try:
            stream.body.append(event.data)
        except Refusal as refusal:
            stream.refusal = refusal
            stream.request_done.set()

    # --- sending ------------------------------------------------------------------------------

    async def _serve(self, id_: int, stream: _Stream) -> None:
        """Run a call, and end its stream with a status, whether it succeeds or fails."""
        started_s = time.perf_counter()
        path = stream.headers[":path"]
        status = Status()  # OK
        try:
            async with asyncio.timeout(_timeout_s(stream.headers)):
                await self._respond(id_, stream)
        except ProtocolError:  # the client has closed the connection or the stream
            return
        except Exception as error:  # noqa: BLE001 - every exception becomes a status here
            status = status_of(error)
        # If nothing was sent yet, the headers and the status go in one frame (gRPC's "Trailers-Only").
        headers = ([] if stream.headers_sent else _RESPONSE_HEADERS) + status.trailers()
        self._end_stream(id_, headers, reset=None if stream.is_complete else ErrorCodes.NO_ERROR)
        self._flush_soon()
        route = f"POST {path}" if path.removeprefix(SERVICE) in rpcs() else "unmatched"
        self._metrics.request(route, status.code.status, time.perf_counter() - started_s)

    def _on_call_done(self, id_: int, stream: _Stream) -> None:
        """Release the resources of a call whose task has ended, even if it was cancelled before it started."""
        del self._streams[id_]
        del stream.task  # a cancelled task refers to the stream; see ``process_memory``
        if self.tenant is None:
            self._admission.quotas.anonymous_budget.charge_request()
        self._anonymous_streams -= stream.is_anonymous
        stream.body_memory.release()
        stream.response_memory.release()
        if self._is_closing:
            self.end()

    async def _respond(self, id_: int, stream: _Stream) -> None:
        """Wait for the whole request, run its method, and send the response messages."""
        if not stream.request_done.is_set():
            async with asyncio.timeout(self._limits.timeouts.body_s):
                await stream.request_done.wait()
        if stream.refusal is not None:
            raise stream.refusal
        path, body = stream.headers[":path"], bytes(stream.body)
        if path == HEALTH:
            is_ready = stream.service.status().ready and not self._limits.is_draining
            await self._send(id_, stream, health_response(body, is_ready=is_ready))
            return
        if not path.startswith(SERVICE):
            raise UnsupportedError(f"there is no method {path[:80]!r}")
        version = stream.headers.get(PROTOCOL_HEADER, PROTOCOL_VERSION)
        if version != PROTOCOL_VERSION:
            raise UnsupportedError(
                f"over gRPC, this server serves protocol 1, not {version[:20]!r}"
            )
        call = Call(
            self._caller, stream.service, protocol=1, response_memory=stream.response_memory
        )
        in_thread = partial(self._admission.quotas.thread_scheduler.run, stream.service.tenant)
        async for chunk in run_method(call, path.removeprefix(SERVICE), body, in_thread):
            # Write the previous chunk now, so that a full write buffer pauses this stream.
            if stream.headers_sent:
                self._flush()
            await self._send(id_, stream, chunk)

    async def _send(self, id_: int, stream: _Stream, chunk: bytes) -> None:
        """Send ``chunk``, waiting whenever the flow-control window or the write buffer is full."""
        self._send_headers_once(id_, stream)
        remaining = memoryview(chunk)
        while remaining:
            window = self._h2.local_flow_control_window(id_) if self._can_write else 0
            if window <= 0:
                self._flush()
                # Never lower the count: a handler may have counted rows that stay in memory until the call ends.
                stream.response_memory.set(max(stream.response_memory.amount, len(remaining)))
                async with asyncio.timeout(self._limits.timeouts.idle_s):
                    await self._writable.wait()
                continue
            size = min(window, self._h2.max_outbound_frame_size)
            self._h2.send_data(id_, remaining[:size])
            remaining = remaining[size:]
            if remaining:
                self._flush()

    def _send_headers_once(self, id_: int, stream: _Stream) -> None:
        if not stream.headers_sent:
            stream.headers_sent = True
            self._h2.send_headers(id_, _RESPONSE_HEADERS)

    def _end_stream(
        self,
        id_: int,
        headers: list[tuple[str, str]],
        reset: ErrorCodes | None = ErrorCodes.NO_ERROR,
    ) -> None:
        """End a stream, unless the client already has. ``reset`` tells the client to stop sending its request."""
        with suppress(ProtocolError):
            if headers:
                self._h2.send_headers(id_, headers, end_stream=True)
            if reset is not None:
                self._h2.reset_stream(id_, reset)


def _timeout_s(headers: dict[str, str]) -> float | None:
    """Return the call's ``grpc-timeout`` in seconds, or None if it has none."""
    match = _TIMEOUT.fullmatch(headers.get("grpc-timeout", ""))
    return int(match[1]) * _UNIT_SECONDS[match[2]] if match else None
