"""Send listings, which can be long, in chunks and only as fast as the client reads them."""

import asyncio

from aiohttp import web

from raftq.wire.documents import Reply
from raftq.wire.formats import MEDIA_TYPE
from raftq_cluster.servers.http.connection import abort_response, connection_of
from raftq_cluster.servers.http.context import Context
from raftq_cluster.servers.http.responses import STALE
from raftq_cluster.service.protocol.long_replies import drain_chunks, encoded


async def send_listing(
    context: Context,
    request: web.BaseRequest,
    index: int,
    reply: Reply,
    *,
    is_stale: bool,
) -> web.StreamResponse:
    """Send a listing of the state at the given log index. If ``is_stale`` is set, a header marks it as stale.

    Raises:
        Refusal: ``too_busy`` if ``reply`` does not fit into the memory quota for responses that have not been read yet.
        ConnectionResetError: the client did not read a chunk within the idle timeout.
    """
    headers = STALE if is_stale else {}
    # The encoded chunks count against the node's memory quota until they are written. If some are never written, the
    # connection releases their reservation when the request ends.
    memory = connection_of(request).response_memory
    try:
        chunks = await encoded(reply, memory)
        if len(chunks) == 1:
            return context.responses.raw(chunks[0], MEDIA_TYPE, index=index, headers=headers)
        size = sum(map(len, chunks))
        fields = {"X-Raftq-Index": str(index), "Content-Length": str(size), **headers}
        response = context.responses.streaming(MEDIA_TYPE, fields)
        await response.prepare(request)
        if request.method == "HEAD":
            return response
        for chunk in drain_chunks(chunks, memory):
            async with asyncio.timeout(context.limits.timeouts.idle_s):
                await response.write(chunk)
    except TimeoutError:
        raise abort_response(request) from None
    return response
