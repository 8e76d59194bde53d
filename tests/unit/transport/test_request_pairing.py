"""A modification and a claim that begin together share one HTTP request, and each still gets its own result."""

import asyncio
import json
from typing import Any

import pytest

from raftq.errors import ConnectionLost, DependencyError, ProtocolError, RaftqError, TooLarge
from raftq.transport.request_pairing import RequestPairing
from raftq.wire.formats import encode
from raftq_cluster.service.refusals import Refusal

pytestmark = pytest.mark.asyncio

MODIFY = b'{"deletes":[{"id":"t","version":1}],"idempotency_key":"m"}'
CLAIM = b'{"queues":["/a"],"wait_ms":9000,"idempotency_key":"c"}'
BOTH = b'{"modify":{"changed":[]},"claim":{"tasks":[]}}'


class Node:
    """Records requests. ``paired`` is the response to a pair."""

    def __init__(self, paired: bytes | RaftqError = BOTH) -> None:
        self.requests: list[tuple[str, Any]] = []
        self.pairing = RequestPairing(self._request)
        self.has_pair, self.may_respond = asyncio.Event(), asyncio.Event()
        self.may_respond.set()
        self._paired = paired

    async def _request(self, verb: str, body: bytes, _timeout_s: float) -> tuple[int, bytes]:
        self.requests.append((verb, json.loads(body)))
        if verb != "modify_and_claim":
            return 8, b"alone"
        self.has_pair.set()
        await self.may_respond.wait()
        if isinstance(self._paired, RaftqError):
            raise self._paired
        return 7, self._paired

    async def send_both(self, claim: bytes = CLAIM) -> list[Any]:
        calls = self.pairing.send("modify", MODIFY, 1), self.pairing.send("claim", claim, 1)
        return list(await asyncio.gather(*calls, return_exceptions=True))


async def test_pairing_sends_one_request_with_both_keys_and_no_wait() -> None:
    node = Node()
    assert await node.send_both() == [(7, b'{"changed":[]}'), (7, b'{"tasks":[]}')]
    claim = {"queues": ["/a"], "idempotency_key": "c"}
    assert node.requests == [("modify_and_claim", {"modify": json.loads(MODIFY), "claim": claim})]


async def test_pairing_lets_claim_without_partner_wait() -> None:
    node = Node()
    await node.pairing.send("claim", CLAIM, 1)
    await node.pairing.send("modify", MODIFY, 1)
    assert node.requests == [("claim", json.loads(CLAIM)), ("modify", json.loads(MODIFY))]


@pytest.mark.parametrize("claim", [b'{"queues":["/a"],"limit":0}', b'{"queues":[]}'])
async def test_pairing_sends_presence_claim_and_invalid_claim_alone(claim: bytes) -> None:
    assert await Node().send_both(claim) == [(8, b"alone")] * 2


async def test_pairing_raises_error_of_one_part_in_its_call_only() -> None:
    problem = Refusal("dependency", "1 of 1 parts failed").problem()
    node = Node(encode({"modify_error": problem, "claim": {"tasks": []}}))
    modified, claimed = await node.send_both()
    assert (type(modified), claimed) == (DependencyError, (7, b'{"tasks":[]}'))


async def test_pairing_sends_calls_alone_if_pair_is_rejected() -> None:
    assert await Node(TooLarge()).send_both() == [(8, b"alone")] * 2


@pytest.mark.parametrize("paired", [ConnectionLost(maybe_applied=True), b"{}", b"garbage"])
async def test_pairing_reports_lost_response_to_both_calls(paired: bytes | RaftqError) -> None:
    node = Node(paired)
    errors = await node.send_both()
    assert all(isinstance(it, ConnectionLost | ProtocolError) and it.maybe_applied for it in errors)
    assert len(node.requests) == 1


async def test_pairing_completes_modification_if_claim_is_cancelled() -> None:
    node = Node()
    node.may_respond.clear()
    claiming = asyncio.create_task(node.pairing.send("claim", CLAIM, 1))
    modifying = asyncio.create_task(node.pairing.send("modify", MODIFY, 1))
    await node.has_pair.wait()
    claiming.cancel()
    await asyncio.wait([claiming])
    node.may_respond.set()
    assert await modifying == (7, b'{"changed":[]}')
