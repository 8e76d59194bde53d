"""One team's SQS queues do not affect the listings of another team."""

import pytest
from tests.support.auth.tokens import Tokens, secret_of
from tests.support.in_process.http_node import serving
from tests.support.protocols.sqs_peer import ask, credential

pytestmark = [pytest.mark.asyncio, pytest.mark.memory_only, pytest.mark.one_shard]

GRANTS = {"admin": ["all:*"], "blog": ["all:/sqs/blog-*"], "shop": ["all:/sqs/shop-*"]}
ADMIN, BLOG, SHOP = (credential(secret_of(name)) for name in GRANTS)


async def test_long_arn_is_refused_before_it_is_stored(tmp_path):
    policy = '{"deadLetterTargetArn":"arn:aws:sqs:%s:0:blog-dlq"}'
    attributes = {"RedrivePolicy": policy % ("r" * (10_242 - len(policy)))}
    async with serving(tokens=Tokens(tmp_path, **GRANTS).store) as node, node.peer() as peer:
        for name in ("blog-in", "blog-dlq"):
            await ask(peer, "CreateQueue", {"QueueName": name}, BLOG)
        for action, request in {
            "SetQueueAttributes": {"QueueUrl": "blog-in", "Attributes": attributes},
            "StartMessageMoveTask": {"SourceArn": f"arn:aws:sqs:{'r' * 100_000}:0:blog-dlq"},
        }.items():
            assert (await ask(peer, action, request, BLOG)).status == 400
        assert (await ask(peer, "DeleteQueue", {"QueueUrl": "blog-in"}, BLOG)).status == 200


async def test_listings_work_beside_invalid_definition(tmp_path):
    async with serving(tokens=Tokens(tmp_path, **GRANTS).store) as node, node.peer() as peer:
        await ask(peer, "CreateQueue", {"QueueName": "shop-in"}, SHOP)
        invalid = {"doc_inserts": [{"namespace": "/sqs", "key": "blog-in", "value": 1}]}
        bearer = ("Authorization", f"Bearer {secret_of('admin')}")
        assert (await peer.ask("POST", "/v1/modify", bearer, document=invalid)).status == 200
        for token, names in ((SHOP, ["shop-in"]), (ADMIN, ["blog-in", "shop-in"])):
            urls = (await ask(peer, "ListQueues", {}, token)).document().get("QueueUrls", ())
            assert [url.rpartition("/")[2] for url in urls] == names
            sources = await ask(peer, "ListDeadLetterSourceQueues", {"QueueUrl": "shop-in"}, token)
            assert sources.document() == {"queueUrls": []}
