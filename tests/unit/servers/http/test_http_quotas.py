"""Quotas keep one token from starving others over HTTP."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from tests.support.auth.tokens import Tokens, all_but
from tests.support.in_process.http_node import request, serving
from tests.support.in_process.node import ANSWER_S
from tests.support.waiting import until

from raftq_cluster.service.limits import Limits

pytestmark = pytest.mark.asyncio
GREEDY = ("Authorization", "Bearer rq_greedy")
HONEST = ("Authorization", "Bearer rq_honest")
VALUE = "x" * 1_000_000


@pytest.fixture
def tokens(tmp_path: Path) -> Tokens:
    return Tokens(tmp_path, greedy=all_but("admin"), honest=all_but("admin"))


async def test_connection_quota_applies_per_token(tokens: Tokens) -> None:
    limits = Limits(max_connections=4)
    async with serving(tokens=tokens.store, limits=limits) as node, AsyncExitStack() as stack:
        answers = []
        for _ in range(4):
            peer = await stack.enter_async_context(node.peer())
            answers.append(await peer.ask("GET", "/v1/time", GREEDY))
        assert [answer.status for answer in answers] == [200, 200, 200, 429]
        assert "the token greedy can take 3 of it" in answers[3].document()["detail"]
        async with node.peer() as honest:
            assert (await honest.ask("GET", "/v1/time", HONEST)).status == 200


async def test_unread_listings_count_against_limit_and_quota(tokens: Tokens) -> None:
    limits = Limits(max_sending_bytes=16_000_000)
    insert: dict[str, Any] = {"inserts": [{"queue": "/a", "value": VALUE}]}
    async with serving(tokens=tokens.store, limits=limits) as node, AsyncExitStack() as stack:
        honest = await stack.enter_async_context(node.peer())
        for _ in range(6):
            await honest.ask("POST", "/v1/modify", HONEST, document=insert)
        for _ in range(2):
            lazy = await stack.enter_async_context(node.peer())
            lazy.stop_reading()
            await lazy.send(request("GET", "/v1/tasks?queue=/a", [GREEDY]))
            async with asyncio.timeout(ANSWER_S):
                while not node.service.quotas.unread.used:
                    await asyncio.sleep(0)
        other = await stack.enter_async_context(node.peer())
        refused = await other.ask("GET", "/v1/tasks?queue=/a", GREEDY)
        assert (refused.status, refused.document()["limit_name"]) == (429, "max_sending_bytes")
        listed = await honest.ask("GET", "/v1/tasks?queue=/a", HONEST)
        assert len(listed.document()["tasks"]) == 6


@pytest.mark.slow
async def test_claim_response_waits_until_token_reads_pending_responses(tokens: Tokens) -> None:
    limits = Limits(max_sending_bytes=1_000_000)
    insert: dict[str, Any] = {"inserts": [{"queue": "/a", "value": VALUE}] * 4}
    async with serving(tokens=tokens.store, limits=limits) as node, AsyncExitStack() as stack:
        honest = await stack.enter_async_context(node.peer())
        for _ in range(4):
            await honest.ask("POST", "/v1/modify", HONEST, document=insert)
        lazy = await stack.enter_async_context(node.peer())
        lazy.stop_reading()
        claim = {"queues": ["/a"], "limit": 8}
        await lazy.send(request("POST", "/v1/claim", [GREEDY], document=claim))
        await until(lambda: not node.service.quotas.unread.has_capacity("greedy"))
        async with node.peer() as other:
            answering = asyncio.create_task(
                other.ask("POST", "/v1/claim", GREEDY, document={"queues": ["/a"]})
            )
            claimed = await honest.ask("POST", "/v1/claim", HONEST, document={"queues": ["/a"]})
            assert len(claimed.document()["tasks"]) == 1
            assert not answering.done()
            lazy.close()
            assert len((await answering).document()["tasks"]) == 1
