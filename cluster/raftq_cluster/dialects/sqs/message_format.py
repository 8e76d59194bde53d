"""Store a message as a task, and read any task as a message.

The body is the task's value, byte for byte: JSON if it is valid JSON, so that a job can read it, and bytes otherwise.
The rest goes into the task's headers. The name of an attribute cannot contain a colon, so these cannot collide:

    NAME        the value of a message attribute; Base64 if it is binary
    NAME:type   its data type, unless that is "String"
    sqs:NAME    a system attribute
"""

import re
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from contextlib import suppress
from hashlib import md5
from typing import Final

import msgspec

from raftq.wire.formats import MalformedError, value_text
from raftq_cluster.core import operations as op
from raftq_cluster.dialects.sqs.documents import Attribute
from raftq_cluster.dialects.sqs.errors import SqsError, invalid, quoted

MAX_ATTRIBUTES: Final = 10
SYSTEM: Final = "sqs:"
TRACE_HEADER: Final = "AWSTraceHeader"  # the only system attribute that a sender can set
INVALID_CHARACTER: Final = re.compile("[^\t\n\r -\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
"""Matches a character that XML 1.0 does not allow. SQS refuses these in both protocols."""

_TYPE: Final = ":type"
_MAX_NAME_CHARS: Final = 256
_NAME: Final = re.compile(r"(?!(?i:aws|amazon)\.)[\w-]+(?:\.[\w-]+)*")  # any letters
_DATA_TYPE: Final = re.compile(r"(?:String|Number|Binary)(?:\.[ -~]{1,249})?")
_NUMBER: Final = re.compile(r"[-+]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][-+]?\d+)?", re.ASCII)
_decode_raw: Final = msgspec.json.Decoder(msgspec.Raw).decode


def checksum(data: bytes) -> str:
    """Return the MD5 digest with which SDKs verify a body."""
    return md5(data, usedforsecurity=False).hexdigest()


def encode_body(text: str) -> bytes:
    """Return a body in UTF-8, or raise ``InvalidMessageContents``."""
    if INVALID_CHARACTER.search(text):
        raise SqsError(
            "InvalidMessageContents", "The body has a character that XML does not allow."
        )
    return text.encode()


def kind_of(body: bytes) -> int:
    """Return how a body is stored: as ``JSON`` or as ``BYTES``."""
    try:
        value_text(_decode_raw(body))  # it limits the nesting
    except (msgspec.DecodeError, MalformedError, RecursionError):
        return op.BYTES
    return op.JSON


def body_of(value: bytes) -> str:
    """Return a task's value as a body. Only a task from another protocol can be empty or need Base64."""
    with suppress(UnicodeDecodeError):
        text = value.decode()
        if not INVALID_CHARACTER.search(text):
            return text or "null"
    return b64encode(value).decode()


def check_attributes(attributes: Mapping[str, Attribute]) -> None:
    """Raise ``InvalidParameterValue`` unless these are valid message attributes."""
    if len(attributes) > MAX_ATTRIBUTES:
        raise invalid(f"A message can have at most {MAX_ATTRIBUTES} attributes.")
    for name, attribute in attributes.items():
        if problem := _problem_of(name, attribute):
            raise invalid(f"The message attribute {quoted(name)} {problem}.")


def _problem_of(name: str, attribute: Attribute) -> str:
    data_type, text = attribute.data_type, attribute.string_value
    if len(name) > _MAX_NAME_CHARS or not _NAME.fullmatch(name):
        return "has an invalid name"
    if not _DATA_TYPE.fullmatch(data_type):
        return "must have the data type String, Number or Binary"
    if data_type.startswith("Binary"):
        return "" if attribute.binary_value and not text else "must have a BinaryValue"
    if not text or attribute.binary_value or INVALID_CHARACTER.search(text):
        return "must have a StringValue without control characters"
    is_valid = not data_type.startswith("Number") or _NUMBER.fullmatch(text)
    return "" if is_valid else "is not a number"


def _bytes_of(attribute: Attribute) -> bytes:
    return attribute.binary_value or (attribute.string_value or "").encode()


def attributes_size(attributes: Mapping[str, Attribute]) -> int:
    """Return how many bytes valid attributes add to the size of a message."""
    return sum(
        len(name.encode()) + len(attribute.data_type) + len(_bytes_of(attribute))
        for name, attribute in attributes.items()
    )


def attributes_checksum(attributes: Mapping[str, Attribute]) -> str:
    """Return the digest of valid attributes. Source: the SQS developer guide, "Message metadata"."""

    def prefixed(data: bytes) -> bytes:
        return len(data).to_bytes(4) + data

    parts = []
    for name in sorted(attributes):
        attribute = attributes[name]
        parts += [prefixed(name.encode()), prefixed(attribute.data_type.encode())]
        parts += [b"\2" if attribute.binary_value else b"\1", prefixed(_bytes_of(attribute))]
    return checksum(b"".join(parts))


def headers_of_attributes(attributes: Mapping[str, Attribute]) -> dict[str, str]:
    """Return the headers that store valid message attributes."""
    headers = {}
    for name, attribute in attributes.items():
        headers[name] = attribute.string_value or b64encode(_bytes_of(attribute)).decode()
        if attribute.data_type != "String":
            headers[name + _TYPE] = attribute.data_type
    return headers


def attributes_of(headers: Mapping[str, str], patterns: Sequence[str]) -> dict[str, Attribute]:
    """Return the attributes that match a name, ``All``, ``.*`` or ``PREFIX.*``. Skip headers that are no attributes."""
    names = set(patterns)
    prefixes = tuple(name.rstrip(".*") for name in names if name.endswith("*"))
    attributes = {}
    for name, text in headers.items():
        if not ("All" in names or name in names or name.startswith(prefixes)):
            continue
        attribute = Attribute(data_type=headers.get(name + _TYPE, "String"), string_value=text)
        if attribute.data_type.startswith("Binary"):
            with suppress(ValueError):
                attribute.binary_value, attribute.string_value = (
                    b64decode(text, validate=True),
                    None,
                )
        if not _problem_of(name, attribute):
            attributes[name] = attribute
    return attributes
