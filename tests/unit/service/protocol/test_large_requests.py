"""Decoding holds the GIL even in a thread, so a node does not decode what is inside the values of a large request."""

import tracemalloc

import pytest
from msgspec import json
from tests.support.in_process.services import ask, raft

from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.service.protocol.large_values import decode_large
from raftq_cluster.service.refusals import Refusal

pytestmark = pytest.mark.asyncio
START = {"arguments": {"rows": [{"a": [1]}] * 20_000}, "job_header": {"meta": {}}}


@pytest.mark.parametrize(
    ("name", "fields"),
    [("start_workflow", START), ("signal_workflow", {"name": "n", "start": START})],
)
async def test_arguments_of_a_workflow_are_stored_without_being_decoded(name, fields):
    verb, body = VERBS[name], json.encode({"workflow": "/shop/order", "key": "k", **fields})
    async with raft() as service:
        tracemalloc.start()
        try:
            document = await decode_large(service, body, verb.request)
            size_bytes, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        _, reply = await call(service, verb, document, is_large=True)
        assert json.decode((await ask(service, "task", id=reply.id)).value) == START["arguments"]
    assert size_bytes < 5 * len(body)


async def test_request_that_is_large_without_its_values_is_refused():
    body = json.encode({"claimant": "x" * 5_000_000})
    async with raft() as service:
        with pytest.raises(Refusal, match="max_envelope_bytes"):
            await decode_large(service, body, VERBS["modify"].request)
