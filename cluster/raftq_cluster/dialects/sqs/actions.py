"""The table of actions, the decoding of their parameters, and the rules that all batches share."""

from collections.abc import Awaitable, Callable, Sized
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from raftq_cluster.core.permissions import CLAIM, DELETE, INSERT
from raftq_cluster.dialects.sqs import (
    catalog,
    documents,
    query_protocol,
    queues,
    receiving,
    redrive,
    sending,
)
from raftq_cluster.dialects.sqs.calls import Call
from raftq_cluster.dialects.sqs.definitions import Queue
from raftq_cluster.dialects.sqs.documents import Batch, Entry, Reply
from raftq_cluster.dialects.sqs.errors import SqsError, quoted
from raftq_cluster.service.protocol.decoding import SkippedPart

MAX_ENTRIES: Final = 10
MAX_ENTRY_ID_CHARS: Final = 80
_UNSUPPORTED: Final = ("AddPermission", "RemovePermission")


class _Entries(msgspec.Struct, rename="pascal"):
    entries: list[SkippedPart] = []


_decode_entries: Final = msgspec.json.Decoder(_Entries).decode
_EntriesHandler: TypeAlias = Callable[[Call, Queue, list[Any]], Awaitable[list[Reply | SqsError]]]


class Action(NamedTuple):
    """The decoder of an action's parameters, and the function that runs it."""

    decoder: msgspec.json.Decoder[Any]
    run: Callable[[Call, Any], Awaitable[Reply]]


def _action(request: Any, run: Callable[[Call, Any], Awaitable[Reply]]) -> Action:
    return Action(msgspec.json.Decoder(request, strict=False), run)  # some clients quote numbers


def _message_actions(
    name: str, entry: Any, handler: _EntriesHandler, permission: int
) -> dict[str, Action]:
    """Return the action for one message, and the one for a batch."""

    async def single(call: Call, request: Entry) -> Reply:
        queue = await catalog.queue_at(call, request.queue_url, permission)
        (result,) = await handler(call, queue, [request])
        if isinstance(result, SqsError):
            raise result
        return result

    async def batch(call: Call, request: Batch[Entry]) -> Reply:
        queue = await catalog.queue_at(call, request.queue_url, permission)
        _check_entries(request.entries)
        reply: Reply = {"Successful": [], "Failed": []}
        results = await handler(call, queue, request.entries)
        for item, result in zip(request.entries, results, strict=True):
            if isinstance(result, SqsError):
                failure = {"SenderFault": True, "Code": result.code, "Message": result.message}
                reply["Failed"].append({"Id": item.id, **failure})
            else:
                reply["Successful"].append({"Id": item.id, **result})
        return reply

    return {name: _action(entry, single), f"{name}Batch": _action(Batch[entry], batch)}


def _check_count(entries: Sized) -> None:
    if len(entries) > MAX_ENTRIES:
        raise SqsError(
            "TooManyEntriesInBatchRequest", f"A batch can have at most {MAX_ENTRIES} entries."
        )


def _check_entries(entries: list[Entry]) -> None:
    if not entries:
        raise SqsError("EmptyBatchRequest", "A batch must have at least one entry.")
    _check_count(entries)
    ids = {entry.id for entry in entries}
    # SQS allows fewer characters. But clients use message ids here, and those can be any task's id.
    if not all(
        0 < len(id_) <= MAX_ENTRY_ID_CHARS and id_.isprintable() and " " not in id_ for id_ in ids
    ):
        raise SqsError(
            "InvalidBatchEntryId",
            f"An entry's id must have 1 to {MAX_ENTRY_ID_CHARS} characters and no spaces.",
        )
    if len(ids) < len(entries):
        raise SqsError("BatchEntryIdsNotDistinct", "Two entries of the batch have the same id.")


ACTIONS: Final[dict[str, Action]] = {
    **_message_actions("SendMessage", documents.Send, sending.send, INSERT),
    **_message_actions("DeleteMessage", documents.Settle, receiving.delete, DELETE),
    **_message_actions(
        "ChangeMessageVisibility", documents.Settle, receiving.change_visibility, CLAIM
    ),
    "ReceiveMessage": _action(documents.Receive, receiving.receive_message),
    "CreateQueue": _action(documents.Create, queues.create_queue),
    "DeleteQueue": _action(documents.QueueRequest, queues.delete_queue),
    "PurgeQueue": _action(documents.QueueRequest, queues.purge_queue),
    "GetQueueUrl": _action(documents.Create, queues.get_queue_url),
    "ListQueues": _action(documents.Listing, queues.list_queues),
    "ListDeadLetterSourceQueues": _action(documents.Listing, queues.list_dead_letter_source_queues),
    "GetQueueAttributes": _action(documents.QueueProperties, queues.get_queue_attributes),
    "SetQueueAttributes": _action(documents.QueueProperties, queues.set_queue_attributes),
    "ListQueueTags": _action(documents.QueueRequest, queues.list_queue_tags),
    "TagQueue": _action(documents.QueueProperties, queues.tag_queue),
    "UntagQueue": _action(documents.QueueProperties, queues.untag_queue),
    "StartMessageMoveTask": _action(documents.Move, redrive.start_message_move_task),
    "ListMessageMoveTasks": _action(documents.Move, redrive.list_message_move_tasks),
    "CancelMessageMoveTask": _action(documents.Move, redrive.cancel_message_move_task),
}


def parse(body: bytes, target: str, *, is_query: bool) -> tuple[str, Any]:
    """Return the name of a request's action, and its parameters. ``target`` is the header ``X-Amz-Target``.

    Raises:
        SqsError: the action is unknown, or the body is malformed.
    """
    form = query_protocol.parse(body) if is_query else {}
    name = form.get("Action") or target.rpartition(".")[2]
    if not name or not isinstance(name, str):
        raise SqsError("MissingAction", "This is the SQS API, and the request names no action.")
    action = ACTIONS.get(name)
    if action is None:
        code = "UnsupportedOperation" if name in _UNSUPPORTED else "InvalidAction"
        raise SqsError(code, f"raftq does not support the action {quoted(name)}.")
    try:
        if is_query:
            return name, msgspec.convert(form, action.decoder.type, strict=False)
        if name.endswith("Batch"):  # count first, because building many entries stalls the node
            _check_count(_decode_entries(body or b"{}").entries)
        return name, action.decoder.decode(body or b"{}")
    except msgspec.ValidationError as error:
        raise SqsError("InvalidParameterValue", str(error)) from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        raise SqsError("SerializationException", "The body is not valid JSON.") from None
