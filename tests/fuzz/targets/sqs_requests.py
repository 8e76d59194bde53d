"""Sequences of SQS actions: a request gets a reply or an SQS error, XML is well-formed, and both protocols agree.

The first byte chooses: any bytes as a body; or generated requests, in JSON to one node and as forms to another.
"""

import asyncio
import json
from collections.abc import Iterator
from hashlib import md5
from typing import Any, Final
from xml.parsers.expat import ParserCreate

import msgspec

from raftq_cluster.dialects.sqs import query_protocol
from raftq_cluster.dialects.sqs.actions import ACTIONS, parse
from raftq_cluster.dialects.sqs.calls import Call, Shared
from raftq_cluster.dialects.sqs.errors import SqsError, error_of
from raftq_cluster.service.refusals import Refusal
from tests.fuzz.served import FuzzedNode, served
from tests.fuzz.source import Source
from tests.support.protocols.sqs_peer import form_of

NAMES: Final = tuple(ACTIONS)
_ARNS: Final = ("arn:aws:sqs:r:0:a", "arn:aws:sqs:r:0:b", "arn:aws:sqs:r:0:f.fifo", "a")
_TEXTS: Final = ("x", "{}", "<&\r>", "é\U0001fae8", "\0", "a b", "y" * 128, "1e3")
_NUMBERS: Final = (1, 0, 10, 901, -1, 2**53)
_POLICY: Final = '{"deadLetterTargetArn":"arn:aws:sqs:r:0:b","maxReceiveCount":1}'
_QUEUE_ATTRIBUTES: Final = (
    {"RedrivePolicy": _POLICY}, {"VisibilityTimeout": "0"}, {"FifoQueue": "True"}, {"Policy": "<\r"},
    {"RedrivePolicy": ""}, {"RedrivePolicy": "[1"}, {"MessageRetentionPeriod": "60"}, {"DelaySeconds": "٣"},
)  # fmt: skip
_MESSAGE_ATTRIBUTES: Final = (
    {"a": {"DataType": "Binary.x", "BinaryValue": "AP8="}},
    {"AWSTraceHeader": {"DataType": "String", "StringValue": "<"}},
    {"a.b": {"DataType": "Number", "StringValue": "1e"}},
    {"a": {"DataType": "Binary", "BinaryValue": "?"}},
)
# The values of each parameter, the most useful first. No request may wait.
_VALUES: Final[dict[str, tuple[Any, ...]]] = {
    "QueueUrl": ("/0/a", "/0/f.fifo", "/0/b", "/raftq/n/q", "/raftq/%00", "c"),
    "QueueName": ("a", "c", "c.fifo", "/"),
    "SourceArn": _ARNS[1:],
    "DestinationArn": _ARNS,
    "Attributes": _QUEUE_ATTRIBUTES,
    "Tags": tuple({text: text} for text in _TEXTS),
    **dict.fromkeys(("MessageAttributes", "MessageSystemAttributes"), _MESSAGE_ATTRIBUTES),
    **dict.fromkeys(
        ("AttributeNames", "MessageAttributeNames", "TagKeys"), (["All"], ["a.*", "x"])
    ),
    **dict.fromkeys(
        ("DelaySeconds", "VisibilityTimeout", "MaxNumberOfMessages", "MaxResults"), _NUMBERS
    ),
    **dict.fromkeys(
        (
            "MessageBody",
            "MessageGroupId",
            "MessageDeduplicationId",
            "QueueNamePrefix",
            "NextToken",
            "Id",
        ),
        _TEXTS,
    ),
}
_PARAMETERS: Final = tuple(_VALUES)
_MAX_REQUESTS: Final = 12


class _Client:
    """A client of one node, in one protocol."""

    def __init__(self, node: FuzzedNode, *, is_query: bool) -> None:
        self._call = Call(Shared(), node.service, "", "fuzz", "http://n", "r", is_small=True)
        self._is_query = is_query
        self._handle = "none"

    async def prepare(self) -> None:
        for name in ("a", "b"):
            await self.ask("CreateQueue", {"QueueName": name})
        await self.ask("CreateQueue", {"QueueName": "f.fifo", "Attributes": {"FifoQueue": "true"}})

    async def ask(self, action: str, request: dict[str, Any]) -> str:
        """Send a request with the latest receipt handle."""
        request = request | {"ReceiptHandle": self._handle}
        if action.endswith("Batch"):
            request["Entries"] = [{"Id": "1", **request}, {"Id": "2", "MessageBody": "z"}]
        body = form_of(action, request) if self._is_query else json.dumps(request).encode()
        return await self.send(action, body)

    async def send(self, action: str, body: bytes) -> str:
        """Return the code of the error, or the bodies of the received messages."""
        try:
            action, document = parse(body, action, is_query=self._is_query)
            if hasattr(document, "wait_time_seconds"):
                document.wait_time_seconds = 0
            reply = await ACTIONS[action].run(self._call, document)
        except (SqsError, Refusal) as raised:
            error = error_of(raised) if isinstance(raised, Refusal) else raised
            assert error.status < 500, error
            ParserCreate().Parse(query_protocol.render_error(error, ""), True)
            return error.code
        msgspec.json.encode(reply)
        ParserCreate().Parse(query_protocol.render(action, reply, ""), True)
        messages = reply.get("Messages", ())
        for message in messages:
            assert (
                md5(message["Body"].encode(), usedforsecurity=False).hexdigest()
                == message["MD5OfBody"]
            )
            self._handle = message["ReceiptHandle"]
        return str([message["Body"] for message in messages])


def fuzz(data: bytes) -> None:
    """Run the requests."""
    source = Source(data)
    asyncio.run((_generated, _bytes)[source.below(2)](source))


async def _bytes(source: Source) -> None:
    async with served() as node:
        client = _Client(node, is_query=bool(source.below(2)))
        await client.prepare()
        await client.send(source.pick(NAMES), source.rest())


async def _generated(source: Source) -> None:
    async with served() as json_node, served() as form_node:
        json_client = _Client(json_node, is_query=False)
        form_client = _Client(form_node, is_query=True)
        await json_client.prepare()
        await form_client.prepare()
        for _ in range(_MAX_REQUESTS):
            if source.is_exhausted:
                return
            action = source.pick(NAMES)
            names = [
                "QueueUrl",
                "MessageBody",
                *(source.pick(_PARAMETERS) for _ in range(source.below(4))),
            ]
            request = {name: source.pick(_VALUES[name]) for name in names}
            if action == "CreateQueue":
                request.pop("Tags", None)  # only the query protocol has this spelling
            assert await json_client.ask(action, request) == await form_client.ask(
                action, request
            ), (
                action,
                request,
            )


def seeds() -> Iterator[bytes]:
    """Each action after a send and a receive, and one body in each protocol."""

    def request(action: str, *parameters: str) -> bytes:
        chosen = [_PARAMETERS.index(name) for name in parameters]
        return bytes((NAMES.index(action), len(chosen), *chosen, *[0] * (2 + len(chosen))))

    start = request("SendMessage", "MessageAttributes")
    start += request("ReceiveMessage", "AttributeNames", "MessageAttributeNames")
    for action in NAMES:
        special = {
            "Move": "SourceArn",
            "Tag": "Tags",
            "Set": "Attributes",
            "Visibility": "VisibilityTimeout",
        }
        parameter = next((name for part, name in special.items() if part in action), "QueueName")
        yield b"\0" + start + request(action, parameter)
    send = {
        "QueueUrl": "a",
        "Entries": [{"Id": "1", "MessageBody": "x", "MessageAttributes": _MESSAGE_ATTRIBUTES[0]}],
    }
    number = NAMES.index("SendMessageBatch")
    yield bytes((1, 0, number)) + json.dumps(send).encode()
    yield bytes((1, 1, number)) + form_of("SendMessageBatch", send)
