"""The dialect compared with Amazon SQS: with its API model, and with its recorded responses.

A source is either ``REFERENCE``, the API reference in botocore 1.45.8, or the month in which the LocalStack project
recorded the response of the real service (localstack/localstack at 8b9a79f0, ``tests/aws/services/sqs``). ``UNDATED``
cases are from its tests that are marked as validated against AWS, but have no recording.
"""

import json
from pathlib import Path
from typing import Any, NamedTuple

import botocore.session
import pytest
from msgspec import inspect
from tests.support.protocols.sqs_peer import FORM, ask, form_of

from raftq_cluster.dialects.sqs.actions import ACTIONS

pytestmark = [pytest.mark.memory_only, pytest.mark.one_shard]

REFERENCE, UNDATED = "botocore 1.45.8", "LocalStack, undated"
OK, INVALID, MISSING = "200", "400 InvalidParameterValue", "400 MissingParameter"
NAME, VALUE = "400 InvalidAttributeName", "400 InvalidAttributeValue"
NOT_FOUND, PREFIX = "404 ResourceNotFoundException", "400 AWS.SimpleQueueService."
UNSUPPORTED = PREFIX + "UnsupportedOperation"
ARN = "arn:aws:sqs:r:0:"
QUEUE, FIFO = {"QueueUrl": "jobs"}, {"QueueUrl": "jobs.fifo"}
SEND = QUEUE | {"MessageBody": "x"}
IN_GROUP = {"MessageBody": "x", "MessageGroupId": "g"}


class Case(NamedTuple):
    """A request and Amazon's response. If raftq differs on purpose: its response, and the manual's words for that."""

    source: str
    action: str
    request: dict[str, Any]
    amazon: str
    raftq: str = ""
    documented: str = ""


def setting(queue=QUEUE, **attributes):
    return "SetQueueAttributes", queue | {"Attributes": attributes}


def creating(name="new", **attributes):
    return "CreateQueue", {"QueueName": name, "Attributes": attributes}


def sending(name, data_type="String", text="x"):
    attribute = {"DataType": data_type, "StringValue": text}
    return "SendMessage", SEND | {"MessageAttributes": {name: attribute}}


def batch(action, *ids, queue=QUEUE, **fields):
    return f"{action}Batch", queue | {"Entries": [{"Id": id_, **fields} for id_ in ids]}


ATTRIBUTE_RANGES = {
    "DelaySeconds": (0, 900), "KmsDataKeyReusePeriodSeconds": (60, 86_400), "MaximumMessageSize": (1_024, 2**20),
    "MessageRetentionPeriod": (60, 1_209_600), "ReceiveMessageWaitTimeSeconds": (0, 20),
    "VisibilityTimeout": (0, 43_200),
}  # fmt: skip
PARAMETER_RANGES = {
    ("ListDeadLetterSourceQueues", "MaxResults"): (1, 1_000), ("ListMessageMoveTasks", "MaxResults"): (1, 10),
    ("ListQueues", "MaxResults"): (1, 1_000), ("ReceiveMessage", "MaxNumberOfMessages"): (1, 10),
    ("ReceiveMessage", "VisibilityTimeout"): (0, 43_200), ("SendMessage", "DelaySeconds"): (0, 900),
}  # fmt: skip
RANGES = [
    Case(REFERENCE, *request(number), OK if lowest <= number <= highest else error)
    for (lowest, highest), error, request in (
        *[(span, VALUE, lambda n, name=name: setting({"QueueUrl": "other"}, **{name: str(n)}))
          for name, span in ATTRIBUTE_RANGES.items()],
        *[(span, INVALID, lambda n, key=key: (key[0], SEND | {"SourceArn": ARN + "jobs", key[1]: n}))
          for key, span in PARAMETER_RANGES.items()],
    )
    for number in (lowest - 1, lowest, highest, highest + 1)
]  # fmt: skip
OWN_POLICY = json.dumps({"deadLetterTargetArn": ARN + "other", "maxReceiveCount": 42})
CASES = [
    *RANGES,
    Case(UNDATED, "NoSuchAction", QUEUE, "400 InvalidAction"),
    Case("2024-04", "AddPermission", QUEUE, OK, UNSUPPORTED, "`AddPermission`"),
    # Queues.
    Case(REFERENCE, *creating("n" * 80), OK),
    Case(REFERENCE, *creating("n" * 81), INVALID),
    Case(REFERENCE, *creating(FifoQueue="true"), INVALID),
    Case("2024-04", *creating("jobs", DelaySeconds="2"), "400 QueueAlreadyExists"),
    Case("2024-05", *creating(FifoQueue="false"), NAME),
    Case("2024-05", *creating(ContentBasedDeduplication="false"), NAME),
    Case("2024-05", *creating(DeduplicationScope="queue"), NAME),
    Case("2024-05", *creating(FifoThroughputLimit="perQueue"), NAME),
    Case("2024-05", *setting(FifoQueue="true"), NAME),
    Case("2024-05", *setting(FifoQueue="false"), NAME),
    Case("2024-05", *setting(FIFO, FifoQueue="false"), VALUE),
    Case("2024-04", *setting(KmsMasterKeyId="k", SqsManagedSseEnabled="true"), NAME),
    Case("2024-08", *setting({"QueueUrl": "other"}, RedrivePolicy=OWN_POLICY),
        OK, INVALID, "its own dead-letter queue"),
    Case("2024-04", "GetQueueAttributes", {"QueueUrl": "none"}, PREFIX + "NonExistentQueue"),
    Case("2024-04", "GetQueueUrl", {"QueueName": "none"}, PREFIX + "NonExistentQueue"),
    Case(UNDATED, "GetQueueAttributes", QUEUE | {"AttributeNames": ["Colour"]}, NAME),
    Case(REFERENCE, "PurgeQueue", QUEUE, OK),
    Case("2024-04", "PurgeQueue", QUEUE, "403 AWS.SimpleQueueService.PurgeQueueInProgress", OK, "to purge again"),
    Case(REFERENCE, "DeleteQueue", {"QueueUrl": "other"}, OK),
    Case(UNDATED, *creating("other"), PREFIX + "QueueDeletedRecently", OK, "to recreate a queue"),
    # Messages.
    Case("2025-09", "SendMessage", SEND | {"MessageBody": ""}, MISSING),
    Case(REFERENCE, "SendMessage", SEND | {"MessageBody": "\x08"}, "400 InvalidMessageContents"),
    *[Case("2025-07", "SendMessage", SEND | {"MessageGroupId": id_}, INVALID) for id_ in ("", "a b", "a" * 129)],
    *[Case("2025-07", "SendMessage", FIFO | IN_GROUP | {"MessageDeduplicationId": id_}, INVALID)
      for id_ in ("", "a b", "a" * 129)],
    Case("2024-04", "SendMessage", FIFO | IN_GROUP, INVALID),
    Case("2024-04", "SendMessage", FIFO | {"MessageBody": "x", "MessageDeduplicationId": "d"}, MISSING),
    Case("2024-04", "SendMessage", FIFO | IN_GROUP | {"MessageDeduplicationId": "d", "DelaySeconds": 2}, INVALID),
    Case(UNDATED, *sending("größe.1"), OK),
    *[Case(UNDATED, *sending(name), INVALID) for name in ("aWs.a", "AMAZON.a", ".a", "a.", "a§", "a?", "a" * 257)],
    Case(REFERENCE, *sending("a..b"), INVALID),
    Case(UNDATED, *sending("a", "Number." + "n" * 256, "1"), INVALID),
    Case("2024-04", *sending("a", text=""), INVALID),
    *[Case("2025-02", "ReceiveMessage", QUEUE | {"WaitTimeSeconds": wait_s}, INVALID) for wait_s in (-1, 21)],
    Case("2024-04", "ReceiveMessage", QUEUE | {"MessageAttributeNames": ["AWS.", "..a"]}, OK),
    Case(UNDATED, "DeleteMessage", QUEUE | {"ReceiptHandle": "junk"}, "404 ReceiptHandleIsInvalid"),
    # Batches.
    Case("2024-04", *batch("SendMessage", "a", queue=FIFO, MessageBody="x", MessageDeduplicationId="d"), INVALID),
    Case("2024-04", *batch("SendMessage", "a", queue=FIFO, **IN_GROUP), INVALID),
    Case("2025-08", *batch("SendMessage", "a", "b", MessageBody="x" * (2**19 + 1)), PREFIX + "BatchRequestTooLong"),
    *[case for action in ("SendMessage", "DeleteMessage", "ChangeMessageVisibility") for case in (
        Case(REFERENCE, *batch(action), PREFIX + "EmptyBatchRequest"),
        Case(REFERENCE, *batch(action, "a", "a"), PREFIX + "BatchEntryIdsNotDistinct"),
        Case("2024-04", *batch(action, *"abcdefghijk"), PREFIX + "TooManyEntriesInBatchRequest"),
        Case("2024-04", *batch(action, ""), PREFIX + "InvalidBatchEntryId"),
        Case("2024-04", *batch(action, "a" * 81), PREFIX + "InvalidBatchEntryId"),
        Case("2024-04", *batch(action, "a:b"), PREFIX + "InvalidBatchEntryId", OK, "can contain punctuation"),
    )],
    # Message move tasks.
    Case("2024-04", "CancelMessageMoveTask", {"TaskHandle": "junk"}, INVALID),
    Case("2024-04", "StartMessageMoveTask", {"SourceArn": ARN + "jobs", "DestinationArn": ARN + "none"}, NOT_FOUND),
    Case(REFERENCE, "ListMessageMoveTasks", {"SourceArn": ARN + "none"}, NOT_FOUND),
    Case("2024-04", "StartMessageMoveTask", {"SourceArn": ARN + "jobs"}, INVALID, OK, "the source of a move"),
]  # fmt: skip
# What ``All`` returns for a new queue (2025-08, 2025-12), besides its ARN, counts and timestamps.
DEFAULTS = {
    "DelaySeconds": "0", "MaximumMessageSize": "1048576", "MessageRetentionPeriod": "345600",
    "ReceiveMessageWaitTimeSeconds": "0", "VisibilityTimeout": "30",
    "SqsManagedSseEnabled": "false",  # Amazon's is "true", but raftq does not encrypt
}  # fmt: skip
FIFO_DEFAULTS = DEFAULTS | {
    "FifoQueue": "true", "ContentBasedDeduplication": "false", "DeduplicationScope": "queue",
    "FifoThroughputLimit": "perQueue",
}  # fmt: skip


@pytest.fixture(scope="module")
def model():
    return botocore.session.get_session().get_service_model("sqs")


def unread_members(shape, declared):
    """Return the names of the members of a shape, at any depth, that a document does not declare."""
    if isinstance(declared, inspect.UnionType):
        declared = declared.types[0]
    if shape.type_name == "list":
        return unread_members(shape.member, declared.item_type)
    if shape.type_name == "map":
        return unread_members(shape.value, declared.value_type)
    if shape.type_name != "structure":
        return set()
    fields = {field.encode_name: field.type for field in declared.fields}
    nested = [
        unread_members(it, fields[name]) for name, it in shape.members.items() if name in fields
    ]
    return (shape.members.keys() - fields.keys()).union(*nested)


def test_actions_read_every_parameter_of_the_model(model):
    assert set(model.operation_names) ^ ACTIONS.keys() == {"AddPermission", "RemovePermission"}
    unread = [
        unread_members(
            model.operation_model(name).input_shape, inspect.type_info(action.decoder.type)
        )
        for name, action in ACTIONS.items()
    ]
    # raftq has one account, and the reference calls the two lists "not implemented".
    assert set().union(*unread) == {
        "QueueOwnerAWSAccountId",
        "StringListValues",
        "BinaryListValues",
    }


def test_manual_lists_each_deliberate_difference():
    page = (Path(__file__).parents[3] / "docs/sqs.md").read_text()
    differences = " ".join(page.partition("## Differences")[2].split())
    for case in CASES:
        assert not case.raftq or (case.documented and case.documented in differences), case


@pytest.mark.asyncio
@pytest.mark.parametrize("protocol", ["json", "query"])
async def test_response_has_status_and_code_of_amazon(sqs, protocol):
    for name in ("jobs", "jobs.fifo", "other"):
        await sqs.create(name)
    wrong = []
    async with sqs.node.peer() as peer:
        for case in CASES:
            if protocol == "json":
                answer = await ask(peer, case.action, case.request)
                code = answer.headers.get("x-amzn-query-error", "").partition(";")[0]
            else:
                answer = await peer.ask("POST", "/", FORM, body=form_of(case.action, case.request))
                error = answer.body.decode().partition("<Error>")[2]
                code = error.partition("<Code>")[2].partition("<")[0]
            if (response := f"{answer.status} {code}".strip()) != (case.raftq or case.amazon):
                wrong.append((response, str(case)[:300]))
    assert wrong == []


@pytest.mark.asyncio
@pytest.mark.parametrize(("name", "expected"), [("a", DEFAULTS), ("a.fifo", FIFO_DEFAULTS)])
async def test_new_queue_has_attributes_of_amazon(sqs, model, name, expected):
    url = await sqs.create(name, KmsDataKeyReusePeriodSeconds="300")
    names = model.shape_for("QueueAttributeName").enum
    shown = (await sqs.get_queue_attributes(QueueUrl=url, AttributeNames=names))["Attributes"]
    assert {
        name: value
        for name, value in shown.items()
        if not (name.startswith("Approximate") or name.endswith(("Timestamp", "Arn")))
    } == expected


@pytest.mark.asyncio
async def test_receive_attempt_id_is_ignored_by_standard_queue(sqs):
    """Source: REFERENCE."""
    url = await sqs.create("jobs")
    for body in "ab":
        await sqs.send_message(QueueUrl=url, MessageBody=body)
        (message,) = await sqs.receive(url, ReceiveRequestAttemptId="x")
        assert message["Body"] == body


@pytest.mark.asyncio
async def test_purge_forgets_deduplication_ids(sqs):
    """Source: UNDATED."""
    url = await sqs.create("jobs.fifo")
    await sqs.send_message(**FIFO, **IN_GROUP, MessageDeduplicationId="d")
    await sqs.purge_queue(**FIFO)
    for _ in range(2):
        await sqs.send_message(**FIFO, **IN_GROUP, MessageDeduplicationId="d")
    assert await sqs.bodies(url) == ["x"]
