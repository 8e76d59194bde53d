"""The definition of an SQS queue: its names, its attributes and their valid values, and a node's cache of definitions.

The SQS queue NAME is the raftq queue ``/sqs/NAME``. Its URL is ``ORIGIN/000000000000/NAME``. Any other raftq queue has
a URL below ``ORIGIN/raftq/``, and default attributes.
"""

import re
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final
from urllib.parse import unquote

import msgspec

from raftq.wire.names import SQS_PREFIX
from raftq_cluster.dialects.sqs.errors import SqsError, invalid, missing, quoted
from raftq_cluster.dialects.sqs.message_format import INVALID_CHARACTER
from raftq_cluster.service.checks.names import check_queue

PREFIX: Final = SQS_PREFIX
NATIVE_PATH: Final = "/raftq/"
ACCOUNT: Final = "000000000000"
MAX_MESSAGE_BYTES: Final = 2**20
MAX_DELAY_S: Final = 900
MAX_WAIT_S: Final = 20
MAX_VISIBILITY_S: Final = 43_200
RETENTION: Final = "MessageRetentionPeriod"
DEFAULT_RETENTION_S: Final = 345_600  # only reported, so that no default deletes a message
CACHE_S: Final = 1.0  # how long a change can take to reach another node; Amazon allows a minute
MAX_CACHED: Final = 1_000

NAME: Final = re.compile(r"[\w-]{1,80}|[\w-]{1,75}\.fifo", re.ASCII)
_MAX_URL_CHARS: Final = 1_024
_MAX_ATTRIBUTE_CHARS: Final = 10_240
_MAX_RECEIVE_COUNT: Final = 1_000
_URL: Final = re.compile(
    rf"(?:https?://[^/]*)?(?:/\d+/(?P<name>[^/]+)/?|{NATIVE_PATH}(?P<native>.+))|(?P<bare>[^/]+)"
)
# Attribute -> its default, lowest and highest value.
_NUMBERS: Final = {
    "DelaySeconds": (0, 0, MAX_DELAY_S),
    "KmsDataKeyReusePeriodSeconds": (300, 60, 86_400),
    "MaximumMessageSize": (MAX_MESSAGE_BYTES, 1_024, MAX_MESSAGE_BYTES),
    RETENTION: (DEFAULT_RETENTION_S, 60, 1_209_600),
    "ReceiveMessageWaitTimeSeconds": (0, 0, MAX_WAIT_S),
    "VisibilityTimeout": (30, 0, MAX_VISIBILITY_S),
}
# Attribute -> its values, the default first.
_FIFO_CHOICES: Final = {
    "FifoQueue": ("true",),
    "ContentBasedDeduplication": ("false", "true"),
    "DeduplicationScope": ("queue", "messageGroup"),
    "FifoThroughputLimit": ("perQueue", "perMessageGroupId"),
}
_CHOICES: Final = {"SqsManagedSseEnabled": ("false", "true")}
# The policies and the encryption attributes have no effect. They are stored, because Terraform reads them back.
SETTABLE: Final = frozenset(
    {*_NUMBERS, *_FIFO_CHOICES, *_CHOICES, "RedrivePolicy", "Policy", "RedriveAllowPolicy", "KmsMasterKeyId"}
)  # fmt: skip


class Definition(msgspec.Struct, frozen=True):
    """What is stored about an SQS queue. ``attributes`` has only those that a client has set."""

    created_ms: int = 0
    modified_ms: int = 0
    attributes: dict[str, str] = {}
    tags: dict[str, str] = {}
    moves: list[dict[str, Any]] = []  # the latest message move tasks, the newest first
    emptied_ms: int = 0  # when it was created or last purged; deduplication starts again then


class RedrivePolicy(msgspec.Struct, rename="camel"):
    """The value of the attribute of this name."""

    dead_letter_target_arn: str
    max_receive_count: int = 10


@dataclass(frozen=True, slots=True)
class Queue:
    """A queue with its attributes parsed. ``version`` is that of its definition's doc."""

    path: str  # the name of the raftq queue
    definition: Definition
    version: int
    attributes: dict[str, str]  # including the defaults
    is_fifo: bool
    dead_letter_path: str  # "" without a redrive policy
    max_receive_count: int

    def number(self, name: str) -> int:
        """Return a numeric attribute."""
        return int(self.attributes[name])


def queue_of(path: str, definition: Definition, version: int = 0) -> Queue:
    """Return the queue that a definition describes. Raises ``SqsError`` if the definition is invalid."""
    is_fifo = path.startswith(PREFIX) and path.endswith(".fifo")
    given = checked_attributes(definition.attributes, is_fifo=is_fifo)
    choices = _CHOICES | _FIFO_CHOICES if is_fifo else _CHOICES
    defaults = {name: str(values[0]) for name, values in (_NUMBERS | choices).items()}
    policy = redrive_policy(given)
    return Queue(
        path=path,
        definition=definition,
        version=version,
        attributes=defaults | {name: value for name, value in given.items() if value},
        is_fifo=is_fifo,
        dead_letter_path=path_of_arn(policy.dead_letter_target_arn) if policy else "",
        max_receive_count=policy.max_receive_count if policy else 0,
    )


def checked_attributes(given: dict[str, str], *, is_fifo: bool) -> dict[str, str]:
    """Return queue attributes in their canonical spelling. The value "" removes an attribute.

    Raises:
        SqsError: ``InvalidAttributeName``, ``InvalidAttributeValue``.
    """
    checked = {}
    for name, value in given.items():
        if name not in SETTABLE or (name in _FIFO_CHOICES and not is_fifo):
            raise SqsError("InvalidAttributeName", f"Unknown Attribute {quoted(name)}.")
        checked[name] = _checked_value(name, value)
    if policy := redrive_policy(checked):
        checked["RedrivePolicy"] = msgspec.json.encode(policy).decode()
    return checked


def _checked_value(name: str, value: str) -> str:
    if len(value) > _MAX_ATTRIBUTE_CHARS or INVALID_CHARACTER.search(value):
        raise _invalid_value(name, f"have at most {_MAX_ATTRIBUTE_CHARS} characters, all printable")
    if name in _NUMBERS:
        _, lowest, highest = _NUMBERS[name]
        if not (re.fullmatch("[0-9]{1,9}", value) and lowest <= int(value) <= highest):
            raise _invalid_value(name, f"be from {lowest} to {highest}")
        return str(int(value))
    choices = (_CHOICES | _FIFO_CHOICES).get(name, ())
    for choice in choices:
        if choice.lower() == value.lower():
            return choice
    if choices:
        raise _invalid_value(name, f"be {' or '.join(choices)}")
    return value


def redrive_policy(attributes: dict[str, str]) -> RedrivePolicy | None:
    """Return the redrive policy among attributes, if there is one. Raises ``InvalidAttributeValue``."""
    if not (text := attributes.get("RedrivePolicy")):
        return None
    try:
        policy = msgspec.json.decode(text, type=RedrivePolicy, strict=False)
    except (msgspec.DecodeError, RecursionError):
        raise _invalid_value(
            "RedrivePolicy", "have deadLetterTargetArn and maxReceiveCount"
        ) from None
    if not 1 <= policy.max_receive_count <= _MAX_RECEIVE_COUNT:
        raise _invalid_value(
            "RedrivePolicy", f"have a maxReceiveCount from 1 to {_MAX_RECEIVE_COUNT}"
        )
    return policy


def _invalid_value(name: str, must: str) -> SqsError:
    return SqsError("InvalidAttributeValue", f"The attribute {name} must {must}.")


def no_such_queue(reason: str = "") -> SqsError:
    """Return the error for a queue that does not exist."""
    return SqsError("QueueDoesNotExist", f"The specified queue does not exist.{reason}")


def path_of_name(name: str) -> str:
    """Return the raftq queue for the name of an SQS queue, or raise ``QueueDoesNotExist``."""
    if not NAME.fullmatch(name):
        raise no_such_queue() if name else missing("QueueName")
    return PREFIX + name


def path_of_arn(arn: str) -> str:
    """Return the raftq queue for an ARN, whatever its region and account, or raise ``InvalidParameterValue``."""
    head, _, name = arn.rpartition(":")
    if not (
        re.fullmatch(r"arn:[\w-]{1,64}:sqs:[\w-]{0,64}:\d{0,64}", head) and NAME.fullmatch(name)
    ):
        raise invalid(f"{quoted(arn)} is not the ARN of a queue.")
    return PREFIX + name


def arn_of(path: str, region: str) -> str:
    """Return the ARN of a raftq queue."""
    return f"arn:aws:sqs:{region}:{ACCOUNT}:{path.removeprefix(PREFIX)}"


def url_of(path: str, origin: str) -> str:
    """Return the URL of an SQS queue."""
    return f"{origin}/{ACCOUNT}/{path.removeprefix(PREFIX)}"


@lru_cache(maxsize=MAX_CACHED)
def path_of_url(url: str) -> str:
    """Return the raftq queue for a queue URL, whatever its host and account.

    Other forms are refused. Otherwise a placeholder such as ``/your-account-id/jobs`` would name a queue that accepts
    messages and has no consumer.

    Raises:
        SqsError: ``MissingParameter``, ``QueueDoesNotExist``.
        Refusal: ``invalid``, ``too_large``: it is not a valid name of a raftq queue.
    """
    if not url:
        raise missing("QueueUrl")
    match = _URL.fullmatch(url) if len(url) <= _MAX_URL_CHARS else None
    if match is None:
        raise no_such_queue(f" A queue URL ends in /{ACCOUNT}/NAME or {NATIVE_PATH}QUEUE.")
    if not match["native"]:
        return path_of_name(match["name"] or match["bare"])
    # "/raftq/shop/resize" is the queue "/shop/resize", and "/raftq/emails" the queue "emails".
    path = unquote(f"/{match['native']}" if "/" in match["native"] else match["native"])
    check_queue(path, "QueueUrl")
    if path.startswith(PREFIX) or "*" in path:  # it would be a pattern in ``with_permissions``
        raise no_such_queue(f" A name after {NATIVE_PATH} cannot begin with {PREFIX} or contain *.")
    return path


class DefinitionCache:
    """The queues that this node has read lately, so that a send or a receive needs no read."""

    def __init__(self) -> None:
        self._entries: dict[str, tuple[Queue, float]] = {}  # with the time of its expiry
        self.generation = 0
        """Counts this node's changes of definitions. A read that began before a change must not be cached."""

    def get(self, path: str, now_s: float) -> Queue | None:
        """Return a cached queue. When it expires, one caller gets None and must read it; the others need not wait."""
        entry = self._entries.get(path)
        if entry is None:
            return None
        queue, expires_s = entry
        if now_s < expires_s:
            return queue
        if now_s < expires_s + CACHE_S:  # the queue is busy
            self._entries[path] = (queue, now_s + CACHE_S)
        return None

    def put(self, path: str, queue: Queue | None, generation: int, now_s: float) -> None:
        """Store the result of a read that began in ``generation``."""
        self._entries.pop(path, None)
        if queue is not None and generation == self.generation:
            if len(self._entries) >= MAX_CACHED:
                del self._entries[next(iter(self._entries))]
            self._entries[path] = (queue, now_s + CACHE_S)

    def invalidate(self, path: str) -> None:
        """Drop a queue whose definition this node has changed."""
        self.generation += 1
        self._entries.pop(path, None)
