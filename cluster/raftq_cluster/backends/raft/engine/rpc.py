"""Remote procedure calls between members, for operator commands that another node has to execute.

If no reply arrives in time, the outcome of a request is unknown. This module does not interpret request bodies.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.messages import RpcReply, RpcRequest

MAX_CALLS: Final = 64  # the most requests from other members that this node handles at once


class RpcError(Exception):
    """A request was refused, here or by another member, or got no response. ``code`` is one of ``raftq.wire.codes``.

    ``is_retryable`` tells ``join_handler`` that a later attempt may succeed, even if ``code`` normally means a
    permanent refusal. The flag is local: it is not included in replies to other members.
    """

    def __init__(self, code: str, detail: str, *, is_retryable: bool = False) -> None:
        super().__init__(detail)
        self.code = code
        self.detail = detail
        self.is_retryable = is_retryable


Handler = Callable[[str, bytes], Awaitable[bytes]]
"""Takes the caller's node id and the request body, and returns the reply body. May raise ``RpcError``.

Any other exception sends no reply, so the caller gets ``outcome_unknown``.
"""


class PeerRpc:
    """Sends requests to other members, and serves their requests with the handlers registered by ``serve``."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._handlers: dict[str, Handler] = {}
        # After a restart, a late reply to an old request must not match a new request. So request numbers begin at
        # ``engine.process``, a random number that is drawn at each start.
        self._last_number = engine.process
        self._pending_replies: dict[int, asyncio.Future[RpcReply]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        engine.on(RpcRequest, self._on_request)
        engine.on(RpcReply, self._on_reply)

    def serve(self, name: str, handler: Handler) -> None:
        """Register the handler for requests with this name."""
        self._handlers[name] = handler

    async def ask(self, peer: str, name: str, body: bytes, *, timeout_s: float) -> bytes:
        """Send a request to a member and return the body of its reply.

        Raises:
            RpcError: the member replied with an error, cannot be reached (code ``unavailable``), or did not reply
                within ``timeout_s`` (code ``outcome_unknown``).
        """
        self._last_number += 1
        number = self._last_number
        future = self._pending_replies[number] = asyncio.get_running_loop().create_future()
        try:
            if not self._engine.send(peer, RpcRequest(number, name, body)):
                raise RpcError("unavailable", f"node {peer} is not connected")
            async with asyncio.timeout(timeout_s):
                reply = await future
        except TimeoutError:
            detail = f"node {peer} did not respond within {timeout_s:g} s"
            raise RpcError("outcome_unknown", detail) from None
        finally:
            del self._pending_replies[number]
        if reply.code:
            raise RpcError(reply.code, reply.body.decode(errors="replace"))
        return bytes(reply.body)

    def close(self) -> None:
        """Cancel the handlers that are still running."""
        for task in self._tasks:
            task.cancel()

    def _on_request(self, peer: str, request: RpcRequest) -> None:
        if len(self._tasks) >= MAX_CALLS:
            self._engine.send(
                peer, RpcReply(request.number, "too_busy", b"too many calls are in progress")
            )
            return
        task = asyncio.create_task(self._respond(peer, request), name=f"raft call {request.name}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _respond(self, peer: str, request: RpcRequest) -> None:
        handler = self._handlers.get(request.name, _refuse_unknown_request)
        try:
            reply = RpcReply(request.number, "", await handler(peer, request.body))
        except RpcError as error:
            reply = RpcReply(request.number, error.code, error.detail.encode())
        self._engine.send(peer, reply)

    def _on_reply(self, _peer: str, reply: RpcReply) -> None:
        future = self._pending_replies.get(reply.number)
        if future is not None and not future.done():
            future.set_result(reply)


async def _refuse_unknown_request(_peer: str, _body: bytes) -> bytes:
    raise RpcError("invalid", "calls of this name are not known to this node")
