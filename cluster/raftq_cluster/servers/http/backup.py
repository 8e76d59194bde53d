"""Export and import over HTTP: the full state is streamed, with one chunk at a time in memory.

A client may be slow, but it is disconnected if it makes no progress within a timeout. An error in the middle of an
export can no longer change the status of the response. So the node aborts the response, or ends the file with the error
if the client has asked for that. Either way the file has no footer, and cannot be imported.
"""

import asyncio
import logging
import socket
import struct
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress
from typing import Final

from aiohttp import HttpVersion11, web

from raftq.wire.export_file import MEDIA_TYPE, error_frame
from raftq_cluster.servers.http.connection import abort_response
from raftq_cluster.servers.http.context import Context
from raftq_cluster.service import audit
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.refusals import Refusal

_LOG: Final = logging.getLogger(__name__)
CHUNK_BYTES: Final = 256 * 1024  # how much of an imported file is read at a time


async def backup(
    context: Context, request: web.BaseRequest, service: ServiceApi, flags: frozenset[str]
) -> web.StreamResponse:
    """Stream the whole state as a file."""
    chunks = _audited_export(service, flags)
    try:
        # Read the first chunk before sending the headers, so that a refusal can still set the HTTP status.
        first = await anext(chunks)
        response = context.responses.streaming(MEDIA_TYPE)
        await response.prepare(request)
        if request.method == "HEAD":
            return response
        _reset_on_close(request, is_on=True)
        await _write(context, request, response, first)
        is_backup = "stale" not in flags  # a stale export can be of any age, and has only one shard
        try:
            async for chunk in chunks:
                await _write(context, request, response, chunk)
        except Refusal as refusal:
            _LOG.warning("a backup was aborted: %s", refusal.detail)
            if "error_frame" not in flags:
                raise abort_response(request) from refusal
            await _write(context, request, response, error_frame(refusal.problem()))
            is_backup = False
        await response.write_eof()
        _reset_on_close(request, is_on=False)
        if is_backup:
            node = context.service
            context.metrics.record_export(node.cluster().cluster_id, node.now_ms())
    finally:
        await chunks.aclose()
    return response


async def _audited_export(service: ServiceApi, flags: frozenset[str]) -> AsyncGenerator[bytes]:
    with audit.Line(service, "backup", flags) as line:
        chunks = service.export(stale="stale" in flags)
        async with aclosing(chunks):  # type: ignore[type-var] # it is a generator
            async for chunk in chunks:
                line.has_begun = True
                yield chunk


def _reset_on_close(request: web.BaseRequest, *, is_on: bool) -> None:
    """Make the kernel reset an HTTP/1.0 connection when its socket is closed, also if the node is killed.

    HTTP/1.0, which some proxies use, has no chunked encoding. After an orderly close, the client would mistake a
    truncated backup for a complete one.
    """
    if request.version < HttpVersion11 and request.transport is not None:
        linger = struct.pack("ii", is_on, 0)
        with suppress(OSError):  # if the client has disconnected, there is nothing to reset
            connection = request.transport.get_extra_info("socket")
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)


async def _write(
    context: Context, request: web.BaseRequest, response: web.StreamResponse, chunk: bytes
) -> None:
    timeout_s = context.limits.timeouts.idle_s
    try:
        async with asyncio.timeout(timeout_s):
            await response.write(chunk)
    except TimeoutError:
        _LOG.warning("a backup was aborted: its client read nothing for %g s", timeout_s)
        raise abort_response(request) from None
    if context.limits.is_draining:
        _LOG.warning("a backup was aborted: the node is stopping")
        raise abort_response(request)


async def import_state(
    context: Context, request: web.BaseRequest, service: ServiceApi, flags: frozenset[str]
) -> web.StreamResponse:
    """Import the export file in the request body."""
    if request.headers.get("Content-Encoding", "identity").lower() != "identity":
        raise Refusal("unsupported_media_type", "bodies must not have a Content-Encoding")
    with audit.Line(service, "import_state", flags):
        reply = await service.import_state(
            _read_body(context, request), is_paused="paused" in flags, replaces="replace" in flags
        )
    return context.responses.document(context.service.status().index, reply)


async def _read_body(context: Context, request: web.BaseRequest) -> AsyncIterator[bytes]:
    timeout_s = context.limits.timeouts.body_s
    while True:
        try:
            async with asyncio.timeout(timeout_s):
                chunk = await request.content.read(CHUNK_BYTES)
        except TimeoutError:
            detail = f"no more of the file arrived within {timeout_s:g} s"
            raise Refusal("request_timeout", detail) from None
        if not chunk:
            return
        yield chunk


async def abandon_import(
    context: Context, _request: web.BaseRequest, service: ServiceApi, flags: frozenset[str]
) -> web.StreamResponse:
    """Delete the data that an unfinished import has left."""
    with audit.Line(service, "abandon_import", flags):
        reply = await service.abandon_import()
    return context.responses.document(context.service.status().index, reply)
