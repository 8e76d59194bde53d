"""EntroQ's methods over gRPC: decode the protobuf request, call the handler, and encode its result as protobuf.

The handlers are the same as for REST and Connect. In protobuf, all numbers in a task's value are doubles, so integers
above 2^53 lose precision, as in EntroQ.
"""

import asyncio
import json
import logging
import struct
from base64 import b64encode
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar
from urllib.parse import quote

from msgspec import Raw

from raftq.wire.formats import encode
from raftq_cluster.core.operations import Target
from raftq_cluster.dialects.entroq import errors, protobuf, protojson
from raftq_cluster.dialects.entroq.handlers import METHODS, Call, DependencyRefused, list_task_rows
from raftq_cluster.dialects.entroq.requests import UnsupportedError
from raftq_cluster.dialects.entroq.responses import Json, tasks_json
from raftq_cluster.dialects.oversized import dead_letter
from raftq_cluster.service.refusals import Refusal

SERVICE: Final = "/api.EntroQ/"
HEALTH: Final = "/grpc.health.v1.Health/Check"
# Rows encoded per event loop iteration. Each takes about 20 microseconds.
ROWS_PER_CHUNK: Final = 100
# Larger messages are translated in a thread, because that can take milliseconds.
THREAD_THRESHOLD_BYTES: Final = 32 * 1024
MAX_CLAIM_BYTES: Final = 4 * 2**20  # the largest message that gRPC's clients receive by default
# Limits for the message and the details of an error, because clients and proxies reject long headers.
MAX_MESSAGE_CHARS: Final = 1_000
MAX_DETAILS_BYTES: Final = 2_048
# The two encoded responses to a health check.
_SERVING: Final = b"\x08\x01"
_NOT_SERVING: Final = b"\x08\x02"
_PREFIX: Final = struct.Struct(">?I")  # compressed or not, length
_SAFE_CHARS: Final = " !\"#$&'()*+,/:;<=>?@[\\]^`{|}"  # not percent-encoded in grpc-message

_LOG: Final = logging.getLogger(__name__)

T = TypeVar("T")
InThread: TypeAlias = Callable[[Callable[[], Any]], Awaitable[Any]]
"""Calls a function in a thread, within the client's quota (``ThreadScheduler``)."""


class Status(NamedTuple):
    """How a call ended."""

    code: errors.Code = errors.Code(0, 200, "ok")
    message: str = ""
    details: bytes = b""  # a google.rpc.Status

    def trailers(self) -> list[tuple[str, str]]:
        """Return the trailers that end the call."""
        fields = [("grpc-status", str(self.code.number))]
        if self.message:
            fields.append(("grpc-message", quote(self.message[:MAX_MESSAGE_CHARS], _SAFE_CHARS)))
        if self.details:
            fields.append(("grpc-status-details-bin", b64encode(self.details).decode()))
        return fields


async def run_method(
    call: Call, name: str, body: bytes, in_thread: InThread
) -> AsyncIterator[bytes]:
    """Run the method ``name``, and yield its framed response messages in pieces."""
    rpc = protobuf.rpcs().get(name)
    if rpc is None:
        raise UnsupportedError(f"there is no method {name[:80]!r}")
    request = await _offload_if_large(in_thread, protobuf.read, rpc.request, _unframe(body))
    if rpc.is_stream:  # ``StreamTasks`` is the only such method
        rows = await list_task_rows(call, protojson.TASKS.read(request))
        for start in range(0, len(rows), ROWS_PER_CHUNK):
            tasks = tasks_json(rows[start : start + ROWS_PER_CHUNK])
            yield b"".join(
                [
                    _frame(await _encode_response(in_thread, rpc.response, {"tasks": [task]}))
                    for task in tasks
                ]
            )
            await asyncio.sleep(0)
        return
    while True:
        document = await _run_handler(call, name, request)
        task = document.get("task") if name in ("Claim", "TryClaim") else None
        if not (task and await _is_certainly_too_large(in_thread, task["value"])):
            response = await _encode_response(in_thread, rpc.response, document)
            if not task or len(response) <= MAX_CLAIM_BYTES:
                break
        limit = f"the {MAX_CLAIM_BYTES} bytes that a gRPC client receives"
        target = Target(task["id"], task["version"])
        await dead_letter(call.service, target, task["queue"], task["claimantId"], limit)
    yield _frame(response)


async def _is_certainly_too_large(in_thread: InThread, value: object) -> bool:
    """Recognize a value with too many items for a claim, because converting millions of them would take seconds."""
    if not isinstance(value, Raw) or len(value) <= THREAD_THRESHOLD_BYTES:
        return False
    size_bytes: int = await in_thread(partial(protobuf.min_value_bytes, bytes(value)))
    return size_bytes > MAX_CLAIM_BYTES


async def _run_handler(call: Call, name: str, request: Any) -> Json:
    method = METHODS[name]
    try:
        return await method.handler(call, method.message_type.read(request))
    except Refusal as refusal:
        if name == "Claim" and refusal.code == "unavailable":
            # Report DEADLINE_EXCEEDED, because EntroQ's client retries after it. Any other error ends its workers.
            raise TimeoutError from None
        raise


def health_response(body: bytes, *, is_ready: bool) -> bytes:
    """Respond to a health check of the whole server, or of its one service."""
    names_this_service = protobuf.write("HealthCheckRequest", {"service": SERVICE.strip("/")})
    if _unframe(body) not in (b"", names_this_service):
        raise Refusal("not_found", "this server has one service, api.EntroQ")
    return _frame(_SERVING if is_ready else _NOT_SERVING)


def status_of(error: Exception) -> Status:
    """Return the gRPC status for the exception of a failed call."""
    # EntroQ's clients before 1.2.1 recognise a dependency error only by the code NOT_FOUND.
    if isinstance(error, DependencyRefused):
        packed = [protobuf.write("ModifyDep", detail) for detail in error.details]
        return _status_with_details(errors.NOT_FOUND, str(error), errors.MODIFY_DEP, packed)
    if isinstance(error, UnsupportedError):
        return Status(errors.UNIMPLEMENTED, str(error))
    if isinstance(error, TimeoutError):
        error = Refusal("request_timeout", "the deadline has passed")
    elif not isinstance(error, Refusal):
        _LOG.error("a gRPC call failed", exc_info=error)
        error = Refusal("internal", "the node has an internal error; its log has the details")
    code = errors.code_of(error)
    if error.code == "forbidden":  # the Go client shows the details, and not the message
        dep = protobuf.write("AuthzDep", {"actions": ["DETAIL"], "msg": error.detail})
        return _status_with_details(code, error.detail, "api.AuthzDep", [dep])
    return Status(code, error.detail)


def _status_with_details(
    code: errors.Code, message: str, type_: str, packed: list[bytes]
) -> Status:
    """Return a status with a google.rpc.Status of as many details as fit."""
    message = message[:MAX_MESSAGE_CHARS]
    status = protobuf.write("RpcStatus", {"code": code.number, "message": message})
    for detail in packed:
        typed = {"typeUrl": f"type.googleapis.com/{type_}", "value": detail}
        part = protobuf.write("RpcStatus", {"details": [typed]})  # concatenated messages are merged
        if len(status) + len(part) > MAX_DETAILS_BYTES:
            break
        status += part
    return Status(code, message, details=status)


async def _encode_response(in_thread: InThread, type_name: str, document: Json) -> bytes:
    """Encode a response a few rows at a time, so that other requests can run in between.

    The parts can be concatenated, because protobuf merges the repeated fields of concatenated messages.
    """
    packed = []
    for name, item in document.items():
        if not isinstance(item, list):
            packed.append(
                await _offload_if_large(
                    in_thread, _json_to_protobuf, type_name, encode({name: item})
                )
            )
            continue
        for start in range(0, len(item), ROWS_PER_CHUNK):
            if start:
                await asyncio.sleep(0)
            text = encode({name: item[start : start + ROWS_PER_CHUNK]})
            packed.append(await _offload_if_large(in_thread, _json_to_protobuf, type_name, text))
    return b"".join(packed)


def _json_to_protobuf(type_name: str, text: bytes) -> bytes:
    # Parse integers as floats, because a huge integer then becomes infinity instead of raising an error.
    return protobuf.write(type_name, json.loads(text, parse_int=float))


async def _offload_if_large(
    in_thread: InThread, function: Callable[[str, bytes], T], type_name: str, data: bytes
) -> T:
    """Call ``function``, in a thread if ``data`` is large, so that it does not block the event loop."""
    if len(data) > THREAD_THRESHOLD_BYTES:
        result: T = await in_thread(partial(function, type_name, data))
        return result
    return function(type_name, data)


def _frame(message: bytes) -> bytes:
    return _PREFIX.pack(False, len(message)) + message


def _unframe(body: bytes) -> bytes:
    if len(body) >= _PREFIX.size:
        is_compressed, length = _PREFIX.unpack_from(body)
        if is_compressed:
            raise UnsupportedError("compressed messages are not served")
        if len(body) == _PREFIX.size + length:
            return body[_PREFIX.size :]
    raise Refusal("bad_request", "the request must be exactly one message")
