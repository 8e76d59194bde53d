"""The SQS dialect in raw requests: what particular clients send, errors, and a cluster that cannot serve."""

import re
from base64 import b64decode, b64encode
from hashlib import md5
from itertools import product
from uuid import UUID

import msgspec
import pytest
from tests.support.auth.tokens import Tokens, secret_of
from tests.support.in_process import services
from tests.support.in_process.http_node import serving
from tests.support.protocols.sqs_peer import FORM, JSON, ask, credential, form_of, target

from raftq_cluster.auth.tokens import Cap
from raftq_cluster.core.outcomes import NotDone
from raftq_cluster.core.tables import idempotency
from raftq_cluster.dialects.attempts import SPENT_KEYS_BATCH
from raftq_cluster.dialects.sqs import calls, catalog, definitions
from raftq_cluster.dialects.sqs.actions import ACTIONS
from raftq_cluster.service.service import STOPPING

pytestmark = [pytest.mark.asyncio, pytest.mark.memory_only, pytest.mark.one_shard]

QUEUE = {"QueueUrl": "http://h/000000000000/jobs"}
SEND = QUEUE | {"MessageBody": "x"}
FIFO = {
    "QueueUrl": "jobs.fifo",
    "MessageBody": "x",
    "MessageGroupId": "g",
    "MessageDeduplicationId": "d",
}
INVALID = "InvalidParameterValue"
UNKNOWN, NO_LEADER = NotDone("outcome_unknown"), NotDone("unavailable")


def error_of(answer):
    return answer.document()["__type"].removeprefix("com.amazonaws.sqs#")


def texts(answer, element):
    return re.findall(f"<{element}>(.*?)</{element}>", answer.body.decode(), re.DOTALL)


def attribute(name="a", **value):
    return SEND | {"MessageAttributes": {name: value}}


def batch(*ids, body="x"):
    return QUEUE | {"Entries": [{"Id": id_, "MessageBody": body} for id_ in ids]}


def policy(name, count=1):
    text = f'{{"deadLetterTargetArn": "arn:aws:sqs:r:0:{name}", "maxReceiveCount": {count}}}'
    return QUEUE | {"Attributes": {"RedrivePolicy": text}}


def retention(seconds, **others):
    return QUEUE | {"Attributes": {"MessageRetentionPeriod": str(seconds), **others}}


ERRORS = [
    ("AddPermission", QUEUE, "UnsupportedOperation"),
    ("CancelMessageMoveTask", {"TaskHandle": str(UUID(int=1))}, "ResourceNotFoundException"),
    ("ChangeMessageVisibility", QUEUE | {"ReceiptHandle": "é", "VisibilityTimeout": 1}, "ReceiptHandleIsInvalid"),
    ("CreateQueue", {"QueueName": "a/b"}, INVALID),
    ("CreateQueue", {"QueueName": "a.fifo"}, INVALID),
    ("CreateQueue", {"QueueName": "a", "Attributes": {"Colour": "red"}}, "InvalidAttributeName"),
    ("CreateQueue", {"QueueName": "a", "Attributes": {"ContentBasedDeduplication": "true"}}, "InvalidAttributeName"),
    ("CreateQueue", {"QueueName": "a", "Attributes": {"DelaySeconds": "901"}}, "InvalidAttributeValue"),
    ("DeleteMessage", QUEUE, "MissingParameter"),
    ("DeleteMessage", QUEUE | {"ReceiptHandle": "kA=="}, "ReceiptHandleIsInvalid"),
    ("DeleteQueue", {"QueueUrl": "/raftq/shop/resize"}, "UnsupportedOperation"),
    ("GetQueueAttributes", QUEUE | {"AttributeNames": ["Colour"]}, "InvalidAttributeName"),
    ("ListQueues", {"MaxResults": 0}, INVALID),
    ("ReceiveMessage", QUEUE | {"MaxNumberOfMessages": 11}, INVALID),
    ("ReceiveMessage", QUEUE | {"AttributeNames": ["All"] * 101}, INVALID),
    ("ReceiveMessage", QUEUE | {"WaitTimeSeconds": 21}, INVALID),
    ("ReceiveMessage", QUEUE | {"VisibilityTimeout": "long"}, INVALID),
    ("SendMessage", {"MessageBody": "x"}, "MissingParameter"),
    ("SendMessage", QUEUE, "MissingParameter"),
    ("SendMessage", SEND | {"MessageBody": "\0"}, "InvalidMessageContents"),
    ("SendMessage", SEND | {"MessageBody": "x" * (2**20 + 1)}, INVALID),
    ("SendMessage", SEND | {"DelaySeconds": -1}, INVALID),
    ("SendMessage", SEND | {"MessageGroupId": "a b"}, INVALID),
    ("SendMessage", SEND | {"MessageDeduplicationId": "d"}, INVALID),
    ("SendMessage", attribute("AWS.a", DataType="String", StringValue="x"), INVALID),
    ("SendMessage", attribute(DataType="Text", StringValue="x"), INVALID),
    ("SendMessage", attribute(DataType="Number", StringValue="x"), INVALID),
    ("SendMessage", attribute(DataType="Binary", StringValue="x"), INVALID),
    ("SendMessage", attribute(DataType="String", StringValue="x" * 2**18), INVALID),
    ("SendMessage", FIFO | {"MessageGroupId": ""}, "MissingParameter"),
    ("SendMessage", FIFO | {"MessageDeduplicationId": ""}, INVALID),
    ("SendMessage", FIFO | {"DelaySeconds": 1}, INVALID),
    ("SendMessageBatch", batch(), "EmptyBatchRequest"),
    ("SendMessageBatch", batch(*"abcdefghijk"), "TooManyEntriesInBatchRequest"),
    ("SendMessageBatch", batch("a", "a"), "BatchEntryIdsNotDistinct"),
    ("SendMessageBatch", batch("a b"), "InvalidBatchEntryId"),
    ("SendMessageBatch", batch("a", "b", body="x" * 600_000), "BatchRequestTooLong"),
    ("SetQueueAttributes", policy("jobs"), INVALID),
    ("SetQueueAttributes", policy("missing"), INVALID),
    ("SetQueueAttributes", policy("jobs.fifo"), INVALID),
    ("SetQueueAttributes", policy("other", 0), "InvalidAttributeValue"),
    ("StartMessageMoveTask", {"SourceArn": "arn:aws:sqs:r:0:jobs", "MaxNumberOfMessagesPerSecond": 1},
     "UnsupportedOperation"),
    ("TagQueue", QUEUE | {"Tags": {str(number): "" for number in range(51)}}, INVALID),
]  # fmt: skip


async def test_invalid_request_gets_same_error_in_both_protocols(sqs):
    await sqs.create("jobs")
    await sqs.create("jobs.fifo")
    async with sqs.node.peer() as peer:
        for action, request, expected in ERRORS:
            answer = await ask(peer, action, request)
            assert error_of(answer) == expected, (action, str(request)[:200])
            as_form = await peer.ask("POST", "/", FORM, body=form_of(action, request))
            assert as_form.status == answer.status
            assert answer.headers["x-amzn-query-error"] == f"{texts(as_form, 'Code')[0]};Sender"
        for body in (b"{", b'{"MessageBody":"\xff"}', b'{"a":' + b"[" * 100_000):
            answer = await peer.ask("POST", "/", JSON, target("SendMessage"), body=body)
            assert error_of(answer) == "SerializationException"
        for body in (b"a=1&a.b=2", b"a=%ff", b"Attribute.1=x", b"&" * 1_000):
            assert texts(await peer.ask("POST", "/", FORM, body=body), "Code") == [
                "MalformedQueryString"
            ]
    assert sqs.node.service.load().tasks == 0


async def test_query_protocol_flattens_lists_and_maps(sqs):
    await sqs.create("jobs")
    binary = {"b": {"DataType": "Binary", "BinaryValue": "AP8="}}
    good = {"Id": "a", "MessageBody": "<a&b> =\r\né+%", "MessageAttributes": binary}
    async with sqs.node.peer() as peer:
        request = QUEUE | {"Entries": [good, {"Id": "b"}]}
        sent = await peer.ask("POST", "/", FORM, body=form_of("SendMessageBatch", request))
        assert texts(sent, "SendMessageBatchResultEntry")[0].startswith("<Id>a</Id>")
        assert texts(sent, "BatchResultErrorEntry")[0].startswith("<Id>b</Id><SenderFault>true<")
        request = QUEUE | {"MessageAttributeNames": ["All"]}
        received = await peer.ask("POST", "/", FORM, body=form_of("ReceiveMessage", request))
    assert texts(received, "Body") == ["&lt;a&amp;b&gt; =&#xD;\né+%"]
    value = "<DataType>Binary</DataType><BinaryValue>AP8=</BinaryValue>"
    assert texts(received, "MessageAttribute") == [f"<Name>b</Name><Value>{value}</Value>"]


async def test_doubtful_queue_url_is_refused(sqs):
    """The first is Laravel's placeholder, and the second ElasticMQ's form."""
    await sqs.create("jobs")
    for path in (
        "/your-account-id/jobs",
        "/queue/jobs",
        "/jobs",
        "/0/a/jobs",
        "/raftq/sqs/jobs",
        "/raftq/a*",
    ):
        code = await sqs.error_of("send_message", QueueUrl=sqs.origin + path, MessageBody="x")
        assert code == "AWS.SimpleQueueService.NonExistentQueue"
    await sqs.send_message(
        QueueUrl="https://sqs.eu-west-1.amazonaws.com/123456789012/jobs", MessageBody="x"
    )
    assert sqs.node.service.load().tasks == 1


async def test_send_returns_checksum_of_system_attributes(sqs):
    """Without it, aws-sdk-sqs 1.87 for Ruby raises ChecksumError."""
    url = await sqs.create("jobs")
    trace = {"AWSTraceHeader": {"DataType": "String", "StringValue": "Root=1"}}
    sent = await sqs.send_message(QueueUrl=url, MessageBody="x", MessageSystemAttributes=trace)
    encoded = b"\0\0\0\x0eAWSTraceHeader\0\0\0\x06String\x01\0\0\0\x06Root=1"
    assert sent["MD5OfMessageSystemAttributes"] == md5(encoded, usedforsecurity=False).hexdigest()
    (message,) = await sqs.receive(url)
    assert (message["Attributes"]["AWSTraceHeader"], "MessageAttributes" in message) == (
        "Root=1",
        False,
    )


async def test_request_is_accepted_on_path_of_every_queue(sqs):
    """Ruby posts to the queue's URL. In the query protocol, that replaces the parameter QueueUrl."""
    await sqs.create("jobs")
    async with sqs.node.peer() as peer:
        for path in ("/000000000000/jobs", "/1/jobs/", "/raftq/shop/resize", "/raftq/emails"):
            await peer.ask("POST", path, FORM, body=b"Action=SendMessage&MessageBody=x")
            received = await ask(peer, "ReceiveMessage", {"QueueUrl": f"http://h{path}"}, path=path)
            assert len(received.document()["Messages"]) == 1
        queues = (await peer.ask("GET", "/v1/queues")).document()["queues"]
    assert [queue["name"] for queue in queues] == ["/shop/resize", "/sqs/jobs", "emails"]


async def test_content_type_selects_protocol(sqs):
    """Amazon::SQS::Simple 2.07 for Perl sends a form with X-Amz-Target, and single items without a number."""
    await sqs.create("jobs")
    async with sqs.node.peer() as peer:
        for action, fields in (
            ("SetQueueAttributes", "Attribute.Name=DelaySeconds&Attribute.Value=7"),
            ("GetQueueAttributes", "AttributeName=DelaySeconds"),
        ):
            body = f"Action={action}&{fields}".encode()
            answer = await peer.ask("POST", "/0/jobs", FORM, target(action), body=body)
    assert texts(answer, "Attribute") == ["<Name>DelaySeconds</Name><Value>7</Value>"]


async def test_query_protocol_takes_parameters_from_url(sqs):
    """aiosqs 1.0.6 and boto 2.49 send GET. Source: the developer guide, "Making query API requests"."""
    signed = credential("key")
    async with sqs.node.peer() as peer:
        await peer.ask("GET", "/?Action=CreateQueue&QueueName=jobs", signed)
        await peer.ask("GET", "/0/jobs?Action=SendMessage&MessageBody=a+%26%C3%A9", signed)
        await peer.ask("POST", "/?Action=SendMessage&QueueUrl=jobs&MessageBody=b")
        await peer.ask("POST", "/0/jobs?Action=SendMessage", FORM, body=b"MessageBody=c")
        receive = "/0/jobs?Action=ReceiveMessage&MaxNumberOfMessages=9"
        assert texts(await peer.ask("GET", receive, signed), "Body") == ["a &amp;é", "b", "c"]
        assert texts(await peer.ask("GET", "/?Action=Other"), "Code") == ["InvalidAction"]
        assert (await peer.ask("GET", "/?other=1", ("Accept", "text/html"))).status == 302


@pytest.mark.parametrize(
    "headers",
    [(), (("Sec-Fetch-Site", "none"),), (("Authorization", "Basic QVdTOg=="),)],
    ids=["image over plain HTTP", "link in a mail", "link with a user name"],
)
async def test_link_changes_nothing_on_node_without_tokens(sqs, headers):
    await sqs.create("jobs")
    await sqs.send_message(**SEND)
    signature = "X-Amz-Credential=k/20260101/r/sqs/aws4_request&X-Amz-Security-Token=t"
    async with sqs.node.peer() as peer:
        for action, path in product(ACTIONS, ("/", "/0/jobs")):
            answer = await peer.ask("GET", f"{path}?Action={action}&{signature}", *headers)
            is_denied = texts(answer, "Code") == ["AccessDenied"]
            assert is_denied != action.startswith(("Get", "List")), action
        form = ("Origin", "http://elsewhere.example")
        for method, header in (("POST", form), ("GET", ("Sec-Fetch-Site", "cross-site"))):
            assert (await peer.ask(method, "/?Action=ListQueues", header)).status == 403
    assert await sqs.bodies(QUEUE["QueueUrl"]) == ["x"]


@pytest.mark.parametrize(
    "parameters",
    [
        "X-Amz-Credential={}/20260101/r/sqs/aws4_request",
        "X-Amz-Credential=other/20260101/r/sqs/aws4_request&X-Amz-Security-Token={}",
        "AWSAccessKeyId={}",
        "AWSAccessKeyId=other&SecurityToken={}",
    ],
)
async def test_presigned_url_carries_token(tmp_path, parameters):
    tokens = Tokens(tmp_path, admin=["all:*"])
    async with serving(tokens=tokens.store) as node, node.peer() as peer:
        for secret, status in (("wrong", 401), (secret_of("admin"), 200)):
            url = f"/?Action=CreateQueue&QueueName=jobs&{parameters.format(secret)}"
            assert (await peer.ask("GET", url)).status == status


async def test_send_takes_trace_header_from_request(sqs):
    """Source: AWS's response that LocalStack recorded in 2025-06. The system attribute takes precedence."""
    url = await sqs.create("jobs")
    explicit = {"AWSTraceHeader": {"DataType": "String", "StringValue": "Root=2"}}
    async with sqs.node.peer() as peer:
        for action, request, header in (
            ("SendMessage", SEND, "Root=1;Sampled=1"),
            ("SendMessageBatch", batch("a"), "Root=1"),
            ("SendMessage", SEND | {"MessageSystemAttributes": explicit}, "Root=1"),
            ("SendMessage", SEND, "x" * 2_000),
        ):
            await ask(peer, action, request, ("X-Amzn-Trace-Id", header))
    traces = [it["Attributes"].get("AWSTraceHeader") for it in await sqs.receive(url)]
    assert traces == ["Root=1;Sampled=1", "Root=1", "Root=2", None]


async def test_purge_of_fifo_queue_works_in_full_store(tmp_path):
    tokens = Tokens(tmp_path, admin=["all:*"])
    admin = credential(secret_of("admin"))
    async with serving(tokens=tokens.store) as node, node.peer() as peer:
        create = {"QueueName": "jobs.fifo", "Attributes": {"FifoQueue": "true"}}
        await ask(peer, "CreateQueue", create, admin)
        node.service.enable_quotas({"sqs": Cap(max_stored_bytes=1)})
        assert (await ask(peer, "SendMessage", FIFO, admin)).status == 429
        assert (await ask(peer, "PurgeQueue", {"QueueUrl": "jobs.fifo"}, admin)).status == 200


async def test_full_store_lets_operator_raise_retention_and_redrive(tmp_path):
    tokens = Tokens(tmp_path, admin=["all:*"])
    admin = credential(secret_of("admin"))
    move = {"SourceArn": "arn:aws:sqs:r:0:jobs", "DestinationArn": "arn:aws:sqs:r:0:other"}
    async with serving(tokens=tokens.store) as node, node.peer() as peer:
        for name in ("jobs", "other"):
            await ask(peer, "CreateQueue", retention(60) | {"QueueName": name}, admin)
        await ask(peer, "SendMessage", SEND, admin)
        node.service.enable_quotas({"sqs": Cap(max_stored_bytes=1)})
        assert (await ask(peer, "SetQueueAttributes", retention(86_400), admin)).status == 200
        node.pass_time(60_000)
        await ask(peer, "StartMessageMoveTask", move, admin)  # only its record needs room
        assert (await ask(peer, "ReceiveMessage", {"QueueUrl": "other"}, admin)).document()


async def test_refused_change_of_attributes_leaves_retention(tmp_path):
    tokens = Tokens(tmp_path, admin=["all:*"])
    admin = credential(secret_of("admin"))
    async with serving(tokens=tokens.store) as node, node.peer() as peer:
        await ask(peer, "CreateQueue", {"QueueName": "jobs"}, admin)
        await ask(peer, "SendMessage", SEND, admin)
        node.service.enable_quotas({"sqs": Cap(max_stored_bytes=1)})
        refused = await ask(peer, "SetQueueAttributes", retention(60, Policy="x" * 999), admin)
        assert error_of(refused) == "RequestThrottled"
        node.pass_time(60_000)
        assert (await ask(peer, "ReceiveMessage", QUEUE, admin)).document()


@pytest.mark.parametrize(
    ("setting", "origin"), [("", "https://localhost"), ("http://lb:80/", "http://lb:80")]
)
async def test_queue_url_has_configured_origin(setting, origin):
    async with serving(sqs_origin=setting) as node, node.peer() as peer:
        answer = await ask(
            peer, "CreateQueue", {"QueueName": "jobs"}, ("X-Forwarded-Proto", "https")
        )
    assert answer.document() == {"QueueUrl": f"{origin}/000000000000/jobs"}


async def test_token_cannot_reach_other_queue_through_dialect(tmp_path):
    tokens = Tokens(tmp_path, admin=["all:*"], team=["all:/sqs/mine"])
    admin = credential(secret_of("admin"))
    team = (credential("ignored"), ("X-Amz-Security-Token", secret_of("team")))
    async with serving(tokens=tokens.store) as node, node.peer() as peer:
        await ask(peer, "CreateQueue", {"QueueName": "jobs"}, admin)
        assert (await ask(peer, "CreateQueue", {"QueueName": "mine"}, *team)).status == 200
        await ask(peer, "SendMessage", SEND, admin)
        (message,) = (await ask(peer, "ReceiveMessage", QUEUE, admin)).document()["Messages"]
        receipt = msgspec.msgpack.decode(b64decode(message["ReceiptHandle"]))
        forged = ["/sqs/mine" if field == "/sqs/jobs" else field for field in receipt]
        request = {
            "QueueUrl": "mine",
            "ReceiptHandle": b64encode(msgspec.msgpack.encode(forged)).decode(),
        }
        for timeout in (0, 1):
            answer = await ask(
                peer, "ChangeMessageVisibility", request | {"VisibilityTimeout": timeout}, *team
            )
            assert error_of(answer) == INVALID
        await ask(peer, "DeleteMessage", request, *team)
        assert node.service.load().tasks == 1
        bearer = ("Authorization", f"Bearer {secret_of('team')}")
        assert (
            await peer.ask("GET", f"/v1/docs?namespace={catalog.NAMESPACE}", bearer)
        ).status == 403


async def test_change_visibility_cannot_release_task_that_is_not_in_flight(tmp_path):
    tokens = Tokens(tmp_path, admin=["all:*"], consumer=["claim:/sqs/jobs"])
    admin, consumer = credential(secret_of("admin")), credential(secret_of("consumer"))
    async with serving(tokens=tokens.store) as node, node.peer() as peer:
        await ask(peer, "CreateQueue", {"QueueName": "jobs"}, admin)
        sent = await ask(peer, "SendMessage", SEND | {"DelaySeconds": 900}, admin)
        id_ = sent.document()["MessageId"]
        reader = ("Authorization", f"Bearer {secret_of('admin')}")
        created = (await peer.ask("GET", f"/v1/tasks/{id_}", reader)).document()["created"]
        receipt = (id_, created, 0, 0, 0, "me", "/sqs/jobs", "0" * 32)
        handle = b64encode(msgspec.msgpack.encode(receipt)).decode()
        request = QUEUE | {"ReceiptHandle": handle, "VisibilityTimeout": 0}
        answer = await ask(peer, "ChangeMessageVisibility", request, consumer)
        assert answer.status == 200  # the handle is well formed, and counts as a repeated release
        assert (await ask(peer, "ReceiveMessage", QUEUE, consumer)).document() == {}


def fail_submissions(service, monkeypatch, *outcomes):
    """Let the next submissions end with these outcomes. One whose outcome is unknown is applied."""
    submit, pending = service.submit, list(outcomes)

    def failing(operations, sink):
        if not pending:
            return submit(operations, sink)
        if pending[0] == UNKNOWN:
            submit(operations, lambda *_: None)
        return sink(0, [pending.pop(0)] * len(operations))

    monkeypatch.setattr(service, "submit", failing)
    monkeypatch.setattr(calls, "BACKOFF_S", 0)


async def test_request_is_held_during_election(sqs, monkeypatch):
    async with sqs.node.peer() as peer:

        async def held(action, request):
            fail_submissions(sqs.node.service, monkeypatch, UNKNOWN, NO_LEADER)
            answer = await ask(peer, action, request)
            assert answer.status == 200
            return answer.document()

        await held("CreateQueue", {"QueueName": "jobs"})
        sent = await held("SendMessage", SEND)
        (message,) = (await held("ReceiveMessage", QUEUE | {"MaxNumberOfMessages": 10}))["Messages"]
        assert message["MessageId"] == sent["MessageId"]
        handle = QUEUE | {"ReceiptHandle": message["ReceiptHandle"]}
        await held("ChangeMessageVisibility", handle | {"VisibilityTimeout": 9})
        await held("DeleteMessage", handle)
    assert sqs.node.service.load().tasks == 0


@pytest.mark.parametrize(
    ("outcomes", "status", "retry_after"),
    [((STOPPING,), 503, "1000"), ((UNKNOWN, STOPPING), 504, None)],
)
async def test_stopping_node_reports_whether_send_may_be_stored(
    sqs, monkeypatch, outcomes, status, retry_after
):
    await sqs.create("jobs")
    fail_submissions(sqs.node.service, monkeypatch, *outcomes)
    async with sqs.node.peer() as peer:
        answer = await ask(peer, "SendMessageBatch", batch("a"))
    assert (answer.status, answer.headers.get("x-amz-retry-after")) == (status, retry_after)


async def test_full_key_table_throttles_whole_batch_and_replays_earlier_send(sqs, monkeypatch):
    await sqs.create("jobs")
    invocation = ("amz-sdk-invocation-id", "1")
    async with sqs.node.peer() as peer:
        first = await ask(peer, "SendMessage", SEND, invocation)
        monkeypatch.setattr(idempotency, "MAX_KEY_BYTES", sqs.node.service.load().key_bytes)
        refused = await ask(peer, "SendMessageBatch", batch("a", "b"))
        assert (refused.status, error_of(refused)) == (429, "RequestThrottled")
        assert (await ask(peer, "SendMessage", SEND, invocation)).body == first.body
        sqs.node.pass_time(idempotency.WINDOW_MS)
        assert (await ask(peer, "SendMessage", SEND, invocation)).body == first.body
    assert sqs.node.service.load().tasks == 1


async def test_refused_fifo_send_does_not_use_up_its_deduplication_id(sqs):
    # message-queue-toolkit 24.2.1: the id of a failed send is recorded, so its retry succeeds and sends nothing.
    url = await sqs.create("jobs.fifo")
    await services.ask(sqs.node.service, "configure", pattern="/sqs/jobs.fifo", max_tasks=1)
    second = FIFO | {"MessageBody": "second", "MessageDeduplicationId": "2"}
    async with sqs.node.peer() as peer:
        await ask(peer, "SendMessage", FIFO)
        assert error_of(await ask(peer, "SendMessage", second)) == "RequestThrottled"
        (first,) = await sqs.receive(url)
        await sqs.delete_message(QueueUrl=url, ReceiptHandle=first["ReceiptHandle"])
        assert (await ask(peer, "SendMessage", second)).status == 200
    assert await sqs.bodies(url) == ["second"]


async def test_fifo_message_does_not_overtake_one_that_quota_refuses(tmp_path):
    tokens = Tokens(tmp_path, admin=["all:*"])
    admin = credential(secret_of("admin"))
    entries = [
        {"Id": id_, "MessageBody": body, "MessageGroupId": group, "MessageDeduplicationId": id_}
        for id_, body, group in (("1", "x" * 9_000, "g"), ("2", "second", "g"), ("3", "other", "h"))
    ]
    queue = {"QueueUrl": "jobs.fifo"}
    async with serving(tokens=tokens.store) as node, node.peer() as peer:
        create = {"QueueName": "jobs.fifo", "Attributes": {"FifoQueue": "true"}}
        await ask(peer, "CreateQueue", create, admin)
        node.service.enable_quotas({"sqs": Cap(max_stored_bytes=5_000)})
        refused = await ask(peer, "SendMessageBatch", queue | {"Entries": entries}, admin)
        assert error_of(refused) == "RequestThrottled"
        received = await ask(peer, "ReceiveMessage", queue | {"MaxNumberOfMessages": 9}, admin)
        assert [message["Body"] for message in received.document()["Messages"]] == ["other"]


async def test_large_receive_is_throttled_while_responses_are_unread(sqs):
    await sqs.create("jobs")
    await sqs.send_message(**QUEUE, MessageBody="x" * 100_000)
    unread, invocation = sqs.node.service.quotas.unread, ("amz-sdk-invocation-id", "1")
    async with sqs.node.peer() as peer:
        unread.count("", unread.total)
        assert error_of(await ask(peer, "ReceiveMessage", QUEUE, invocation)) == "RequestThrottled"
        unread.count("", -unread.total)
        assert (await ask(peer, "ReceiveMessage", QUEUE, invocation)).document()["Messages"]


async def test_keys_that_no_retry_needs_are_deleted(sqs):
    await sqs.create("jobs")
    async with sqs.node.peer() as peer:
        for _ in range(SPENT_KEYS_BATCH // 2):
            await ask(peer, "SendMessage", SEND)
            (message,) = (await ask(peer, "ReceiveMessage", QUEUE)).document()["Messages"]
            await ask(peer, "DeleteMessage", QUEUE | {"ReceiptHandle": message["ReceiptHandle"]})
    assert sqs.node.service.load().keys == 0


async def test_purge_and_listing_span_pages(sqs, monkeypatch):
    monkeypatch.setattr(calls, "PAGE_TASKS", 2)
    monkeypatch.setattr(catalog, "PAGE_DOCS", 2)
    urls = [await sqs.create(name) for name in ("a", "a-1", "jobs")]
    assert (await sqs.list_queues())["QueueUrls"] == urls
    await sqs.send_message_batch(**batch(*"abcde"))
    await sqs.purge_queue(**QUEUE)
    assert sqs.node.service.load().tasks == 0


async def test_definition_cache_expires_and_drops_outdated_read():
    cache, queue = (
        definitions.DefinitionCache(),
        definitions.queue_of("/sqs/a", definitions.Definition()),
    )
    cache.put("/sqs/a", queue, cache.generation, 0)
    assert [cache.get("/sqs/a", now_s) for now_s in (0.5, 1.5, 1.6, 9, 9)] == [
        queue,
        None,
        queue,
        None,
        None,
    ]
    before = cache.generation
    cache.invalidate("/sqs/a")
    cache.put("/sqs/a", queue, before, 10)
    assert cache.get("/sqs/a", 10) is None
