"""Send events, or the output of a task, as server-sent events. Source: the WHATWG's HTML standard, section 9.2.

A browser does not reconnect after a response with a status other than 200. So if the node cannot serve a stream at the
moment, it closes the connection instead. The browser reconnects, to any node, and continues after the last event that
it got.

Three kinds of event carry only a cursor: ``begin`` opens the stream, ``position`` is sent after some time without
events, and ``missed`` says that the node no longer has the events that come next.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec
from aiohttp import web

from raftq.wire.events import Event, EventsRequest
from raftq.wire.formats import encode
from raftq.wire.streams import StreamReply, StreamRequest, server_sent_event
from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.servers.http.connection import abort_response
from raftq_cluster.servers.http.context import Context
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.events.view import EVENTS_GONE, EventView, cursor_text
from raftq_cluster.service.refusals import Refusal

MEDIA_TYPE: Final = "text/event-stream"
RETRY_MS: Final = 1_000  # how long a client waits before it reconnects
# A ping is sent after this long without events, because some clients time out after five seconds without data.
PING_MS: Final = 4_000
# After this many pings in a row, the node sends the stream's cursor as an event id, if the cursor has moved. A client
# that reconnects resumes from the last id that it received. That id must be recent, because the node drops old events.
PINGS_BEFORE_POSITION: Final = 4
WRITE_TIMEOUT_S: Final = 10.0  # the timeout for one write; a slower client is disconnected
_CURSOR: Final = re.compile("[0-9]{1,18}-[0-9]{1,18}")
_POSITION: Final = re.compile("[0-9]{1,15}")
_HEADERS: Final = {"X-Accel-Buffering": "no"}  # otherwise nginx buffers the stream
# The kinds of events that are not about a task. They are sent with an ``event:`` field, so that a browser does not pass
# them to ``onmessage``.
_NAMED_KINDS: Final = frozenset({"counts"})
_BEFORE_OLDEST: Final = "0"  # the cursor before the oldest event that the node still has


def wants_stream(request: web.BaseRequest) -> bool:
    """Return whether the client accepts an event stream."""
    return MEDIA_TYPE in request.headers.get("Accept", "").lower()


async def stream_events(
    context: Context, request: web.BaseRequest, service: ServiceApi, document: EventsRequest
) -> web.StreamResponse:
    """Stream events until the client disconnects, its token expires or loses a permission, or the node stops."""
    last_id = request.headers.get("Last-Event-ID", "")
    if last_id and _CURSOR.fullmatch(last_id) is None:
        raise Refusal("invalid", "this is not an event id", field="Last-Event-ID")
    view = service.events()
    response = await _prepared(context, request)
    if request.method == "HEAD":
        return response
    stream = _Stream(response, cursor_text(view.start_cursor(last_id or document.after)))
    try:
        await stream.begin()
        while not context.limits.is_draining:
            async with service.while_authorized():
                text = await stream.next_text(view, document)
            # A view shows only the events that the token may read. Renew it, in case the token has gained permissions.
            view = service.events()
            await _write(response, text)
    except Refusal:
        pass  # end the stream; the client gets the error when it reconnects
    except TimeoutError:
        raise abort_response(request) from None
    await response.write_eof()
    return response


async def stream_output(
    context: Context, request: web.BaseRequest, service: ServiceApi, document: StreamRequest
) -> web.StreamResponse:
    """Stream the output of a task until its run is over.

    The stream also ends early for the same reasons as in :func:`stream_events`.
    """
    last_id = request.headers.get("Last-Event-ID", "")
    if last_id and _POSITION.fullmatch(last_id) is None:
        raise Refusal("invalid", "this is not an event id", field="Last-Event-ID")
    document = StreamRequest(id=document.id, after=int(last_id or document.after))
    # Read once before sending the headers, so that a refusal can still set the HTTP status.
    text, is_over = await _next_output(service, document)
    response = await _prepared(context, request)
    if request.method == "HEAD":
        return response
    document.wait_ms = PING_MS
    try:
        await _write(response, f"\nretry: {RETRY_MS}\n{text}")
        while not (is_over or context.limits.is_draining):
            text, is_over = await _next_output(service, document)
            await _write(response, text)
    except Refusal:
        pass  # end the stream; the client gets the error when it reconnects
    except TimeoutError:
        raise abort_response(request) from None
    await response.write_eof()
    return response


async def _next_output(service: ServiceApi, document: StreamRequest) -> tuple[str, bool]:
    """Read a task's next output, and advance ``document.after`` past it.

    Return the output as server-sent events, or a ping if there is no output. Also return whether the output has ended.
    """
    _, reply = await call(service, VERBS["stream"], document)
    assert isinstance(reply, StreamReply)
    document.after = reply.cursor
    is_over = bool(reply.events) and reply.events[-1].type == "end"
    return "".join(map(server_sent_event, reply.events)) or ": ping\n", is_over


STREAMS: Final[dict[str, Callable[..., Awaitable[web.StreamResponse]]]] = {
    "events": stream_events,
    "stream": stream_output,
}
"""The handler of each verb that streams."""


class _Stream:
    """The event stream of one client. ``cursor`` is the position in the node's events at which the stream starts."""

    def __init__(self, response: web.StreamResponse, cursor: str) -> None:
        self._response = response
        self._cursor = self._last_sent_id = cursor
        self._pings = 0

    async def begin(self) -> None:
        """Send the retry interval and a first event id.

        The leading line feed ends any partial line that a client library has kept from its previous connection.
        """
        await _write(self._response, f"\nretry: {RETRY_MS}\n{self._cursor_event('begin')}")

    async def next_text(self, view: EventView, document: EventsRequest) -> str:
        """Wait for the next events and return their text, or a ping after ``PING_MS``.

        Returning text instead of event objects lets those objects be freed before the write, which can take long with a
        slow client.
        """
        request = msgspec.structs.replace(document, after=self._cursor, wait_ms=PING_MS)
        try:
            reply = await view.read(request)
        except Refusal as refusal:
            if refusal.code != EVENTS_GONE:
                raise
            self._cursor = cursor_text(view.start_cursor(_BEFORE_OLDEST))
            return self._cursor_event("missed")
        self._cursor = reply.cursor
        if reply.events:
            self._last_sent_id = reply.events[-1].cursor
            self._pings = 0
            return "".join(map(_format_event, reply.events))
        if self._pings >= PINGS_BEFORE_POSITION and self._cursor != self._last_sent_id:
            return self._cursor_event("position")
        self._pings += 1
        return ": ping\n"

    def _cursor_event(self, name: str) -> str:
        self._last_sent_id = self._cursor
        self._pings = 0
        data = encode({"cursor": self._cursor}).decode()
        return f"event: {name}\nid: {self._cursor}\ndata: {data}\n\n"


async def _prepared(context: Context, request: web.BaseRequest) -> web.StreamResponse:
    response = context.responses.streaming(MEDIA_TYPE)
    response.headers.update(_HEADERS)
    await response.prepare(request)
    return response


async def _write(response: web.StreamResponse, text: str) -> None:
    """Write text to the stream. Raise ``TimeoutError`` if a slow client blocks the write for ``WRITE_TIMEOUT_S``."""
    async with asyncio.timeout(WRITE_TIMEOUT_S):
        await response.write(text.encode())


def _format_event(event: Event) -> str:
    name = f"event: {event.kind}\n" if event.kind in _NAMED_KINDS else ""
    return f"{name}id: {event.cursor}\ndata: {encode(event).decode()}\n\n"
