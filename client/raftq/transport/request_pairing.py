"""Send a modification and a claim as one HTTP request, if both begin in the same iteration of the event loop.

That is how a worker commits a task and claims the next. The text protocol puts both into one write, but HTTP/1.1 would
need two requests. Each call keeps its own idempotency key and gets its own result, so ``failover`` retries it alone.

A paired claim does not wait, because that would delay the response to the modification. If it finds no task, its caller
claims again, as after any wait that ends early.
"""

import asyncio
from collections.abc import Awaitable, Callable
from copy import copy
from typing import Final, TypeAlias

from msgspec import UNSET, Raw, Struct, UnsetType

from raftq.errors import ProtocolError, RaftqError, TooLarge, error_of, is_definitive
from raftq.wire.documents import ClaimRequest, ProblemDetails
from raftq.wire.formats import MalformedError, decode, encode

Response: TypeAlias = tuple[int, bytes]  # the log index and the body
# By verb, the result of its call. None means that the call was not applied, and must be sent alone.
_Results: TypeAlias = dict[str, Response | RaftqError | None]

_PARTNERS: Final = {"modify": "claim", "claim": "modify"}


class _Reply(Struct):
    """A ``ModifyAndClaimReply`` whose parts stay encoded."""

    modify: Raw | UnsetType = UNSET
    modify_error: ProblemDetails | UnsetType = UNSET
    claim: Raw | UnsetType = UNSET
    claim_error: ProblemDetails | UnsetType = UNSET


class _Call:
    __slots__ = ("body", "pair", "timeout_s")

    def __init__(self, body: bytes, timeout_s: float) -> None:
        self.body = body
        self.timeout_s = timeout_s
        self.pair: asyncio.Task[_Results] | None = None  # the request that it shares


class RequestPairing:
    """Pairs the calls of one channel. ``request`` sends one HTTP request, and behaves like ``Channel.send``."""

    def __init__(self, request: Callable[[str, bytes, float], Awaitable[Response]]) -> None:
        self._request = request
        self._unpaired: dict[str, _Call] = {}  # by verb, the call that waits for a partner
        self._pairs: set[asyncio.Task[_Results]] = set()

    async def send(self, verb: str, body: bytes, timeout_s: float) -> Response:
        """Try a call once, alone or in a pair; see :class:`~raftq.transport.api.Channel`."""
        call = _Call(body, timeout_s)
        if verb in _PARTNERS and verb not in self._unpaired:
            if verb == "modify":
                await self._pair_up(verb, call)
            elif (claim := _without_wait(body)) is not None:
                call.body = claim
                await self._pair_up(verb, call)
        # The shield keeps the cancellation of one call from aborting the other.
        result = None if call.pair is None else (await asyncio.shield(call.pair))[verb]
        if isinstance(result, RaftqError):
            raise result
        return result or await self._request(verb, body, timeout_s)

    async def close(self) -> None:
        """Wait for the requests in flight. Close their connections first."""
        await asyncio.gather(*self._pairs, return_exceptions=True)

    async def _pair_up(self, verb: str, call: _Call) -> None:
        """Set ``call.pair`` if a partner is waiting, or arrives in this iteration of the event loop."""
        partner = self._unpaired.pop(_PARTNERS[verb], None)
        if partner is not None:
            modify, claim = (call, partner) if verb == "modify" else (partner, call)
            call.pair = partner.pair = pair = asyncio.create_task(self._send_pair(modify, claim))
            self._pairs.add(pair)
            pair.add_done_callback(self._pairs.discard)
            return
        self._unpaired[verb] = call
        try:
            await asyncio.sleep(0)
        finally:
            if call.pair is None:
                del self._unpaired[verb]

    async def _send_pair(self, modify: _Call, claim: _Call) -> _Results:
        body = b'{"modify":%b,"claim":%b}' % (modify.body, claim.body)
        try:
            timeout_s = min(modify.timeout_s, claim.timeout_s)
            index, answer = await self._request("modify_and_claim", body, timeout_s)
            reply = decode(answer, _Reply)
        except MalformedError:
            index, reply = 0, _Reply()
        except RaftqError as error:
            # An invalid field concerns only one of the calls, and each alone may be small enough for a proxy.
            if is_definitive(error) or isinstance(error, TooLarge):
                return {"modify": None, "claim": None}
            return {"modify": error, "claim": copy(error)}
        return {
            "modify": _result(index, reply.modify, reply.modify_error),
            "claim": _result(index, reply.claim, reply.claim_error),
        }


def _without_wait(body: bytes) -> bytes | None:
    """Return a claim that does not wait. Return None if the claim is invalid, or its only purpose is to wait."""
    try:
        claim = decode(body, ClaimRequest)
    except MalformedError:
        return None
    claim.wait_ms = 0
    return encode(claim) if claim.limit else None


def _result(
    index: int, reply: Raw | UnsetType, problem: ProblemDetails | UnsetType
) -> Response | RaftqError:
    if problem is not UNSET:
        return error_of(problem)
    if reply is UNSET:
        return ProtocolError("the response cannot be decoded", maybe_applied=True)
    return index, bytes(reply)
