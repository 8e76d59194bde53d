"""Convert kombu's messages to values of tasks and back. Pure."""

import re
import time
from datetime import datetime
from typing import Any, Final, TypeAlias
from uuid import UUID

from kombu.exceptions import DecodeError, EncodeError
from kombu.utils import json as kombu_json
from msgspec import Raw, Struct, UnsetType, ValidationError, convert

from raftq.adapters.celery.names import function_header
from raftq.model.tasks import Insert, Task
from raftq.wire.durations import Duration

Message: TypeAlias = dict[str, Any]

MAX_PRIORITY: Final = 255  # as in AMQP
_IDS: Final = ("id", "root_id", "parent_id", "group")  # each can also be a UUID object
_GENERATED_NAME: Final = re.compile(r"(amq\.gen-)?[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class _TaskFields(Struct):
    """The fields that Celery's worker relies on: headers in Celery's protocol 2, fields of the body in protocol 1."""

    id: str | int
    task: str
    shadow: str | None = None
    root_id: str | int | None = None
    parent_id: str | int | None = None
    group: str | int | None = None
    group_index: int | None = None
    retries: int | None = None
    timelimit: tuple[float | None, float | None] | None = None
    replaced_task_nesting: int | None = None
    stamped_headers: list[str] | None = None
    stamps: dict[str, Any] | None = None


class _Links(Struct):
    """The tasks to run after a task. In protocol 2, they are the third item of the body."""

    callbacks: list[dict[str, Any]] | None = None
    errbacks: list[dict[str, Any]] | None = None
    chain: list[dict[str, Any]] | None = None
    chord: dict[str, Any] | None = None


def insert_of(queue: str, message: Message, expires: Duration | None = None) -> Insert:
    """Convert a message to a task. An ETA becomes the arrival time, so no worker has to hold the task until then."""
    value = Raw(kombu_json.dumps(message).encode())  # only kombu can serialize some header types
    headers = message.get("headers") or {}
    at = _arrival_ms(headers)
    if expires and at and at < time.time() * 1_000:
        at = None  # a past ETA does not shorten a message's lifetime
    return Insert(
        queue,
        value,
        at=at,
        priority=priority_of(message),
        expires=expires,
        headers=function_header(headers.get("task")),
    )


def priority_of(message: Message) -> int:
    """Return the priority of a message, from 0 to ``MAX_PRIORITY``."""
    return max(0, min(MAX_PRIORITY, int(message["properties"].get("priority") or 0)))


def is_rpc_reply(message: Message, queue: str) -> bool:
    """Return whether a message answers a request, in a queue with a generated name, as the results of ``rpc://`` do."""
    properties = message["properties"]
    is_reply = properties.get("correlation_id") and "reply_to" not in properties
    return bool(is_reply and _GENERATED_NAME.fullmatch(queue))


def message_of(task: Task, tag: str) -> Message:
    """Convert a task to a message with the delivery tag ``tag``.

    Raises:
        Exception: the value is not a message. It can be any exception, because kombu decodes some values to objects.
    """
    text = b"" if isinstance(task.value_json, UnsetType) else bytes(task.value_json)
    message: Message = kombu_json.loads(text or b"null")
    properties = message["properties"]
    properties["delivery_tag"] = tag
    properties["delivery_info"]["redelivered"] = task.claims > 1
    return message


def check_celery_task(headers: dict[str, Any], body: Any) -> None:
    """Validate a task message before Celery's worker sees it.

    Some wrong field types crash the worker. With others, it never acknowledges or rejects the message.

    Raises:
        DecodeError: the message is a task, but not in Celery's format.
    """
    is_protocol_2 = "task" in headers
    if not is_protocol_2 and not (isinstance(body, dict) and "task" in body):
        return  # an event or a command
    try:
        _check_fields(headers if is_protocol_2 else body)
        if is_protocol_2:
            args, kwargs, links = body
        else:
            args, kwargs, links = body.get("args", []), body.get("kwargs", {}), body
        convert((args, kwargs, links), tuple[list[Any], dict[str, Any], _Links | None])
    except (ValidationError, TypeError, ValueError) as error:
        raise DecodeError(f"this is not a Celery task: {error}") from error


def check_sent_task(headers: dict[str, Any]) -> None:
    """Raise ``EncodeError`` if Celery sends a task whose headers :func:`check_celery_task` would refuse."""
    if "task" in headers and "lang" in headers:  # other users of kombu may have a header "task" too
        try:
            _check_fields(kombu_json.loads(kombu_json.dumps(headers)))  # as the worker gets them
        except ValidationError as error:
            raise EncodeError(f"this is not a Celery task: {error}") from error


def _check_fields(fields: dict[str, Any]) -> None:
    ids = {name: str(fields[name]) for name in _IDS if isinstance(fields.get(name), UUID)}
    convert(fields | ids, _TaskFields)


def is_expired(task: Task, message: Message) -> bool:
    """Return whether a message that was just claimed has waited longer than its ``expiration`` allows.

    A Celery task with an ``expires`` header never counts as expired here. Celery's worker checks that header itself and
    stores a result. Without that result, the sender would wait forever.

    Raises:
        Exception: a field has an unexpected type. Any type of exception is possible.
    """
    if (message.get("headers") or {}).get("expires"):
        return False
    expiration_ms = message["properties"].get("expiration")
    waited_ms = task.modified - task.created  # the claim has just set ``modified``
    return bool(expiration_ms) and waited_ms > int(expiration_ms)


def _arrival_ms(headers: dict[str, Any]) -> int | None:
    """Return the ETA in ms since the epoch. Return None if it is missing, invalid or naive: Celery handles those."""
    try:
        eta = datetime.fromisoformat(headers.get("eta") or "")
    except (TypeError, ValueError):
        return None
    return None if eta.tzinfo is None else round(eta.timestamp() * 1_000)
