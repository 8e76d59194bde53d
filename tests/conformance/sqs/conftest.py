"""An unmodified boto3 client of a node in the test's event loop."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import boto3
import pytest
import pytest_asyncio
from botocore.config import Config
from botocore.exceptions import ClientError
from tests.support.in_process.http_node import Node, serving
from tests.support.seeded.world import use_real_time

_SESSION = boto3.Session("key", "secret", region_name="eu-west-1")


class Sqs:
    """Has the client's methods as coroutines, which run them in a thread."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.origin = "http://{}:{}".format(*node.server.address)
        config = Config(retries={"mode": "standard"}, proxies={})
        self.client = _SESSION.client("sqs", endpoint_url=self.origin, config=config)

    def __getattr__(self, name: str) -> Any:
        return partial(asyncio.to_thread, getattr(self.client, name))

    async def create(self, name: str, **attributes: str) -> str:
        """Create a queue, and return its URL."""
        attributes |= {"FifoQueue": "true"} if name.endswith(".fifo") else {}
        return (await self.create_queue(QueueName=name, Attributes=attributes))["QueueUrl"]

    async def receive(self, url: str, **parameters: Any) -> list[dict[str, Any]]:
        """Return up to ten messages with all their attributes."""
        everything = {
            "AttributeNames": ["All"],
            "MessageAttributeNames": ["All"],
            "MaxNumberOfMessages": 10,
        }
        return (await self.receive_message(QueueUrl=url, **everything | parameters)).get(
            "Messages", []
        )

    async def bodies(self, url: str) -> list[str]:
        """Receive up to ten messages, and return their bodies."""
        return [message["Body"] for message in await self.receive(url)]

    async def error_of(self, method: str, **parameters: Any) -> str:
        """Return the code of the error that a call must raise."""
        with pytest.raises(ClientError) as raised:
            await getattr(self, method)(**parameters)
        return raised.value.response["Error"]["Code"]


@pytest_asyncio.fixture
async def sqs(store: str) -> AsyncIterator[Sqs]:
    del store  # it must be chosen before the node starts
    use_real_time()
    async with serving() as node:
        sqs = Sqs(node)
        yield sqs
        sqs.client.close()
