"""Claims on many queues are cheap to log, and their caches change no outcome."""

import pytest

from raftq.wire.documents import ClaimRequest
from raftq_cluster.codec.entries import decode_segment, encode_segment
from raftq_cluster.core.permissions import CLAIM
from raftq_cluster.core.wide_claims import MAX_NARROW_QUEUES
from raftq_cluster.service.access.permissions import refusal
from raftq_cluster.service.protocol.requests import Refusal, claim_of

QUEUES = [f"/shop/{number}" for number in range(MAX_NARROW_QUEUES + 1)]


def claim_with(queue):
    return claim_of(None, ClaimRequest(queues=[*QUEUES, queue]))


def test_claim_of_checks_each_queue_each_time():
    for _ in range(2):
        assert claim_with(QUEUES[0]).queues == tuple(QUEUES)
        with pytest.raises(Refusal):
            claim_with("line\nbreak")


def test_refusal_depends_on_the_grants_and_on_each_queue():
    for _ in range(2):
        assert refusal([("*", CLAIM)], claim_with("/bank")) is None
        assert refusal([("/shop/*", CLAIM)], claim_with("/shop/more")) is None
        assert refusal([("/shop/*", CLAIM)], claim_with("/bank")).code == "forbidden"


@pytest.mark.asyncio
async def test_waiting_claim_is_logged_with_compressed_queues(node):
    queues = tuple(f"/shop/send_customer_notification_{number}" for number in range(500))
    waiter = node.wait(*queues)
    node.insert("x", queue=queues[7])
    assert waiter.ids == ["x"]
    logged = encode_segment(node.backend.claims()[-1:])
    # A job of an idle worker logs two such claims: one gets the job, and the other begins the next wait.
    assert len(logged) < 0.04 * len("".join(queues))
    assert decode_segment(logged)[0].queues == queues
