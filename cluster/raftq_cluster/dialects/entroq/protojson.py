"""Read EntroQ's messages from protobuf-JSON strictly, and keep the bytes of task values.

The tables at the end give a reader and a default for each field of each message. A reader takes an item and its path
for error messages, and returns the field's value. The item is raw JSON, or it comes from a query string or from
protobuf as a string, a list or a dict.

Names may be camelCase or snake_case, an integer may be text, and null means the default. Source: protobuf's JSON
mapping.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeAlias

import msgspec
from msgspec import Raw

from raftq.wire.formats import MalformedError, value_text
from raftq_cluster.service.refusals import Refusal, over_limit

Message: TypeAlias = dict[str, Any]
Reader: TypeAlias = Callable[[Any, str], Any]

INT32_MAX: Final = 2**31 - 1
INT64_MAX: Final = 2**63 - 1
MAX_TEXTS: Final = 10_000  # the most strings in one list, such as ids or queues
MAX_PREFIXES: Final = 100  # the most prefixes; low because every name is compared with each one
# The most messages in one list. Reading one blocks the event loop for about 5 microseconds.
MAX_MESSAGES: Final = 2_000
MAX_FIELD_CHARS_SHOWN: Final = 80
_CAPITAL: Final = re.compile("[A-Z]")
_INTEGER: Final = re.compile(r"-?[0-9]{1,19}")
_object_decoder: Final = msgspec.json.Decoder(dict[str, Raw])
_array_decoder: Final = msgspec.json.Decoder(list[Raw])
_scalar_decoder: Final = msgspec.json.Decoder(str | int | float | bool | None)


class MessageType:
    """A message type, with a reader for each of its fields."""

    def __init__(self, **fields: tuple[Reader, Any]) -> None:
        self.fields = fields

    def read(self, raw: Any, path: str = "") -> Message:
        """Read a message from JSON text, or from a mapping such as a parsed query string.

        Raises:
            Refusal: ``invalid``: not an object, an unknown field, or a bad value.
        """
        items = (
            raw if isinstance(raw, Mapping) else _decode(_object_decoder, raw, path, "an object")
        )
        message: Message = {}
        for name, item in items.items():
            field = snake_case(name)
            if field not in self.fields:
                raise _invalid(f"{path}{name}", "there is no such field")
            if field in message:
                raise _invalid(f"{path}{name}", "given twice")
            reader, default = self.fields[field]
            message[field] = default if _is_null(item) else reader(item, f"{path}{name}")
        for field, (_, default) in self.fields.items():
            message.setdefault(field, default)
        return message


def snake_case(name: str) -> str:
    """Return a field name in snake_case, as the message tables spell it."""
    return _CAPITAL.sub(lambda match: "_" + match[0].lower(), name)


def text(item: Any, path: str) -> str:
    """Read a string."""
    value = _scalar(item, path)
    if not isinstance(value, str):
        raise _invalid(path, "not a string")
    return value


def int32(item: Any, path: str) -> int:
    """Read a 32-bit integer: a number, or text."""
    return _integer(item, path, INT32_MAX)


def int64(item: Any, path: str) -> int:
    """Read a 64-bit integer: a number, or text."""
    return _integer(item, path, INT64_MAX)


def version(item: Any, path: str) -> int:
    """Read the version of a task or doc. Refuse ``INT32_MAX`` too, because gRPC shows it for all higher versions."""
    if int64(item, path) >= INT32_MAX:
        raise _invalid(
            path, "too high for EntroQ's protocol, which has 32 bits; use raftq's own API"
        )
    return int32(item, path)


def flag(item: Any, path: str) -> bool:
    """Read a bool. In a query string it is text, but a JSON string such as ``"true"`` is refused."""
    value = _scalar(item, path)
    if isinstance(item, str) and item in {"true", "false"}:
        return item == "true"
    if not isinstance(value, bool):
        raise _invalid(path, "not a bool")
    return value


def json_value(item: Any, path: str) -> bytes:
    """Return a value as its original JSON text, so that its numbers keep all their digits."""
    try:
        return value_text(item)
    except MalformedError as error:
        raise _invalid(path, str(error)) from None


def list_reader(reader: Reader, max_items: int) -> Reader:
    """Make a reader of lists, which refuses (``too_large``) those of more than ``max_items``."""

    def read(item: Any, path: str) -> list[Any]:
        items: Sequence[Any] = (
            item if isinstance(item, list) else _decode(_array_decoder, item, path, "a list")
        )
        if len(items) > max_items:
            raise over_limit("too_large", f"{path}: {len(items)} items", "max_items", max_items)
        return [reader(entry, f"{path}[{position}]") for position, entry in enumerate(items)]

    return read


def message_reader(message_type: MessageType) -> Reader:
    """Make a reader of messages."""
    return lambda item, path: message_type.read(item, f"{path}.")


def _scalar(item: Any, path: str) -> Any:
    return item if isinstance(item, str) else _decode(_scalar_decoder, item, path, "a plain value")


def _integer(item: Any, path: str, maximum: int) -> int:
    value = _scalar(item, path)
    is_integer_text = isinstance(value, str) and _INTEGER.fullmatch(value)
    is_whole_float = isinstance(value, float) and value.is_integer()
    if is_integer_text or is_whole_float:
        value = int(value)
    if (
        isinstance(value, bool)
        or not isinstance(value, int)
        or not -maximum - 1 <= value <= maximum
    ):
        raise _invalid(path, "not an integer in the allowed range")
    return value


def _is_null(item: Any) -> bool:
    return isinstance(item, Raw) and bytes(item).strip() == b"null"


def _decode(decoder: Any, item: Any, path: str, expected: str) -> Any:
    try:
        return decoder.decode(item)
    except (msgspec.DecodeError, UnicodeDecodeError, TypeError, RecursionError):
        raise _invalid(path.removesuffix("."), f"not {expected}") from None


def _invalid(path: str, reason: str) -> Refusal:
    shown = path[:MAX_FIELD_CHARS_SHOWN]
    return Refusal("invalid", f"{shown or 'the request'}: {reason}", field=shown)


_TEXT: Final = (text, "")
_INT32: Final = (int32, 0)
_INT64: Final = (int64, 0)
_VERSION: Final = (version, 0)
_FLAG: Final = (flag, False)
_VALUE: Final = (json_value, None)
_TEXTS: Final[tuple[Reader, Any]] = (list_reader(text, MAX_TEXTS), [])


def _repeated(message_type: MessageType) -> tuple[Reader, Any]:
    return list_reader(message_reader(message_type), MAX_MESSAGES), []


def _optional(message_type: MessageType) -> tuple[Reader, Any]:
    return message_reader(message_type), None


TASK_ID: Final = MessageType(id=_TEXT, version=_VERSION, queue=_TEXT)
TASK_DATA: Final = MessageType(
    queue=_TEXT, at_ms=_INT64, by_ms=_INT64, value=_VALUE, id=_TEXT, attempt=_INT32, err=_TEXT
)
TASK_CHANGE: Final = MessageType(
    old_id=_optional(TASK_ID), new_data=_optional(TASK_DATA), mode=_TEXT
)
# ``key`` is None if it is missing, because the empty string is a valid key.
DOC_ID: Final = MessageType(
    namespace=_TEXT, id=_TEXT, key=(text, None), secondary_key=_TEXT, version=_VERSION
)
DOC_DATA: Final = MessageType(
    namespace=_TEXT, id=_TEXT, key=_TEXT, secondary_key=_TEXT, content=_VALUE, at_ms=_INT64,
    by_ms=_INT64, created_ms=_INT64, modified_ms=_INT64,
)  # fmt: skip
DOC_CHANGE: Final = MessageType(old_id=_optional(DOC_ID), new_data=_optional(DOC_DATA), mode=_TEXT)
DOC_QUERY: Final = MessageType(
    namespace=_TEXT, key_start=_TEXT, key_end=_TEXT, limit=_INT32, omit_values=_FLAG, ids=_TEXTS,
    key_exact=_TEXT,
)  # fmt: skip
SET_CLAIM: Final = MessageType(set=_optional(DOC_ID), omit_members=_FLAG)
DOC_CLAIM: Final = MessageType(
    namespace=_TEXT, claimant=_TEXT, key=_TEXT, duration_ms=_INT64, sets=_repeated(SET_CLAIM),
    at_ms=_INT64, task_to_match=_optional(TASK_ID),
)  # fmt: skip

TIME: Final = MessageType()
CLAIM: Final = MessageType(claimant_id=_TEXT, queues=_TEXTS, duration_ms=_INT64, poll_ms=_INT64)
MODIFY: Final = MessageType(
    claimant_id=_TEXT, inserts=_repeated(TASK_DATA), changes=_repeated(TASK_CHANGE),
    deletes=_repeated(TASK_ID), depends=_repeated(TASK_ID), doc_inserts=_repeated(DOC_DATA),
    doc_changes=_repeated(DOC_CHANGE), doc_deletes=_repeated(DOC_ID), doc_depends=_repeated(DOC_ID),
)  # fmt: skip
TASKS: Final = MessageType(
    claimant_id=_TEXT, queue=_TEXT, limit=_INT32, task_id=_TEXTS, omit_values=_FLAG
)
QUEUES: Final = MessageType(
    match_prefix=(list_reader(text, MAX_PREFIXES), []), match_exact=_TEXTS, limit=_INT32
)
DOCS: Final = MessageType(query=_optional(DOC_QUERY))
CLAIM_DOCS: Final = MessageType(claim_query=_optional(DOC_CLAIM))
