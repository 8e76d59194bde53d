"""Documents in JSON and MessagePack: read strictly, written so that each reader understands them."""

import json
import math
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq.wire import documents as wire
from raftq.wire.events import EventsReply, EventsRequest
from raftq.wire.formats import (
    MEDIA_TYPES,
    Format,
    MalformedError,
    decode,
    encode,
    sniff,
    value_from_json,
    value_to_json,
)
from raftq.wire.membership import ReplaceMemberRequest
from raftq.wire.queue_settings import ConfigureRequest, Settings

FORMATS: tuple[Format, ...] = ("json", "msgpack")
INSERT = {"queue": "/a"}


def written(document: Any, fmt: Format) -> bytes:
    return msgspec.json.encode(document) if fmt == "json" else msgspec.msgpack.encode(document)


def read(raw: msgspec.Raw) -> Any:
    return msgspec.msgpack.decode(bytes(raw))


def malformed(body: bytes, type_: type[Any], fmt: Format) -> MalformedError:
    with pytest.raises(MalformedError) as caught:
        decode(body, type_, fmt)
    return caught.value


@pytest.mark.parametrize("fmt", FORMATS)
def test_decode_applies_defaults(fmt: Format) -> None:
    body = written({"queues": ["/a"]}, fmt)
    for _ in range(2):  # the second time with the decoder of the first
        assert decode(body, wire.ClaimRequest, fmt) == wire.ClaimRequest(
            queues=["/a"], claimant="anonymous", lease_ms=30_000, wait_ms=0, limit=1
        )


@pytest.mark.parametrize("fmt", FORMATS)
def test_sniff_detects_format_by_first_byte(fmt: Format) -> None:
    assert sniff(written({"queues": ["/a"]}, fmt)) == fmt
    assert sniff(encode(wire.TimeReply(now=1), fmt)) == fmt


@pytest.mark.parametrize("body", [b"{}", b" {}", b"\n{}", b"\t{}", b"\r{}", b""])
def test_sniff_treats_whitespace_and_empty_body_as_json(body: bytes) -> None:
    assert sniff(body) == "json"


def test_media_types_cover_both_formats() -> None:
    assert MEDIA_TYPES == {"json": "application/json", "msgpack": "application/msgpack"}


@pytest.mark.parametrize("fmt", FORMATS)
@pytest.mark.parametrize(
    ("document", "field"),
    [
        ({"inserts": [INSERT, {"queue": ""}]}, "inserts[1].queue"),
        ({"inserts": [{}]}, "inserts[0]"),
        ({"changes": [{"id": "x", "version": -1}]}, "changes[0].version"),
        ({"changes": [{"id": "x", "version": 2**31}]}, "changes[0].version"),
        ({"changes": [{"id": "x", "version": 1.5}]}, "changes[0].version"),
        ({"changes": [{"id": "x", "version": "1"}]}, "changes[0].version"),
        ({"changes": [{"id": "x", "version": True}]}, "changes[0].version"),
        ({"deletes": [{"id": "x" * 65, "version": 0}]}, "deletes[0].id"),
        ({"deletes": {}}, "deletes"),
        ({"claimant": None}, "claimant"),
        ({"claimant": ""}, "claimant"),
        ({"dry_run": 1}, "dry_run"),
        ({"inserts": [{"queue": "/a", "at": -1}]}, "inserts[0].at"),
        ({"inserts": [{"queue": "/a", "at": 2**53 + 1}]}, "inserts[0].at"),
        ({"inserts": [{"queue": "/a", "priority": 2**31}]}, "inserts[0].priority"),
        ({"idempotency_key": "k" * 129}, "idempotency_key"),
    ],
)
def test_decode_names_invalid_field(document: dict[str, Any], field: str, fmt: Format) -> None:
    error = malformed(written(document, fmt), wire.ModifyRequest, fmt)
    assert (error.field, error.readable) == (field, True)
    assert str(error)


@pytest.mark.parametrize("by", ["n", "n4", "10.0.0.4:7678"])
def test_replace_member_request_accepts_any_name_or_address(by: str) -> None:
    document = written({"id": "n3", "by": by}, "json")
    assert decode(document, ReplaceMemberRequest, "json").by == by


@pytest.mark.parametrize("fmt", FORMATS)
def test_decode_rejects_and_names_unknown_field(fmt: Format) -> None:
    error = malformed(written({"insert": [INSERT]}, fmt), wire.ModifyRequest, fmt)
    assert error.readable
    assert "unknown field `insert`; expected one of: claimant, inserts, changes" in str(error)
    error = malformed(written({"inserts": [{**INSERT, "delay": 1}]}, fmt), wire.ModifyRequest, fmt)
    assert error.field == "inserts[0]"
    assert "unknown field `delay`; expected one of: queue, id, at, delay_ms" in str(error)
    assert str(malformed(written({"x": 1}, fmt), wire.TimeRequest, fmt)).endswith("field `x`")


@pytest.mark.parametrize("fmt", FORMATS)
@pytest.mark.parametrize("document", [[], None, 5, "text"])
def test_decode_rejects_non_object(document: Any, fmt: Format) -> None:
    assert malformed(written(document, fmt), wire.ModifyRequest, fmt).field == ""


@pytest.mark.parametrize(
    "body",
    [
        b"", b"{", b'{"queues":["/a"]', b'{"queues":["/a"]}x', b"{'queues':1}", b'{"queues":[NaN]}', b"nul",
        b'{"queues":["\xff"]}', b'{"queues":["\xed\xa0\x80"]}', b'{"queues":["\\ud800"]}',
        b'{"queues":["\\udc00"]}', b'{"queues":["\\ud800\\ud800"]}', b"\xef\xbb\xbf{}", b"[" * 100_000,
        b'{"x":' * 100_000,
    ],
)  # fmt: skip
def test_decode_rejects_invalid_json(body: bytes) -> None:
    malformed(body, wire.ClaimRequest, "json")


@pytest.mark.parametrize(
    "body",
    [
        b"", b"\x81", b"\xc1", b"\x80\x00", b"\x81\xa6queues\x91\xa2\xff\xfe",
        b"\x81\xa6queues\x91\xa3\xed\xa0\x80", b"\xdf\xff\xff\xff\xff", b"\x91" * 100_000,
        b"\x81\xa6queues" + b"\x91" * 100_000,
    ],
)  # fmt: skip
def test_decode_rejects_invalid_msgpack(body: bytes) -> None:
    malformed(body, wire.ClaimRequest, "msgpack")


@pytest.mark.parametrize("fmt", FORMATS)
def test_decode_rejects_unbounded_nesting(fmt: Format) -> None:
    depth = 1_000_000  # Python 3.15 limits C recursion by the stack's size: 8 MiB hold over 100,000 levels
    value = b"[" * depth + b"]" * depth if fmt == "json" else b"\x91" * depth + b"\x01"
    if fmt == "json":
        body = b'{"inserts":[{"queue":"/a","value":' + value + b"}]}"
    else:
        body = b"\x81\xa7inserts\x91\x82\xa5queue\xa2/a\xa5value" + value
    try:
        document = decode(body, wire.ModifyRequest, fmt)
    except MalformedError:
        return
    value_of_insert = document.inserts[0].value
    assert isinstance(value_of_insert, msgspec.Raw)
    with pytest.raises(MalformedError):
        value_to_json(value_of_insert, fmt)


@given(st.binary(max_size=80), st.sampled_from(FORMATS))
def test_decode_raises_only_malformed_error_on_arbitrary_bytes(body: bytes, fmt: Format) -> None:
    try:
        document = decode(body, wire.ModifyRequest, fmt)
    except MalformedError:
        return
    assert isinstance(document, wire.ModifyRequest)


@given(st.data(), st.sampled_from(FORMATS))
def test_decode_raises_only_malformed_error_on_corrupted_document(
    data: st.DataObject, fmt: Format
) -> None:
    document = {
        "claimant": "é",
        "inserts": [{"queue": "/a", "value": {"n": [1, None]}, "delay_ms": 5}],
    }
    body = bytearray(written(document, fmt))
    for position in data.draw(st.lists(st.integers(0, len(body) - 1), min_size=1, max_size=4)):
        body[position] = data.draw(st.integers(0, 255))
    try:
        read_back = decode(bytes(body), wire.ModifyRequest, fmt)
    except MalformedError:
        return
    assert isinstance(read_back, wire.ModifyRequest)


@pytest.mark.parametrize("fmt", FORMATS)
def test_encode_writes_bytes_as_base64_in_json_and_raw_in_msgpack(fmt: Format) -> None:
    task = wire.Task(id="x", version=0, queue="/a", at=1, value_b64=b"\x00\xff")
    body = encode(task, fmt)
    assert (b'"AP8="' in body) == (fmt == "json")
    assert decode(body, wire.Task, fmt).value_b64 == b"\x00\xff"


def test_decode_lists_valid_values_for_unknown_enum() -> None:
    error = malformed(b'{"pattern":"/a","order":"lifo"}', ConfigureRequest, "json")
    assert (
        str(error) == "Invalid enum value 'lifo'; expected one of: fifo, priority, random, strict"
    )
    error = malformed(b'{"kind":["done","eaten"]}', EventsRequest, "json")
    assert error.field == "kind[1]"
    assert "; expected one of: arrived, changed" in str(error)


def test_decode_reports_unknown_enum_in_response_of_newer_node() -> None:
    body = b'{"cursor":"","events":[{"cursor":"","at":0,"kind":"eaten"}]}'
    error = malformed(body, EventsReply, "json")
    assert (error.field, "; expected one of: arrived" in str(error)) == ("events[0].kind", True)


@pytest.mark.parametrize("text", [r"\ud83d", r"cut \ud83d here, and more", r"\ude00"])
def test_decode_reports_lone_surrogate(text: str) -> None:
    """JavaScript writes it when it has cut a text within an emoji."""
    body = b'{"queues":["%b"]}' % text.encode()
    assert "half of a surrogate pair" in str(malformed(body, wire.ClaimRequest, "json"))


def test_decode_reports_empty_document() -> None:
    assert str(malformed(b"", wire.ClaimRequest, "json")) == "the document is empty"


def test_decode_rejects_and_names_invalid_base64() -> None:
    body = b'{"inserts":[{"queue":"/a","value_b64":"*"}]}'
    assert malformed(body, wire.ModifyRequest, "json").field == "inserts[0].value_b64"


@pytest.mark.parametrize("fmt", FORMATS)
def test_decode_ignores_unknown_response_fields(fmt: Format) -> None:
    assert decode(written({"now": 5, "new": 1}, fmt), wire.TimeReply, fmt) == wire.TimeReply(now=5)


@pytest.mark.parametrize("fmt", FORMATS)
def test_encode_omits_unset_fields(fmt: Format) -> None:
    document = msgspec.msgpack.decode(encode(Settings(pattern="*", paused=True), "msgpack"))
    assert document == {"pattern": "*", "paused": True}
    assert decode(encode(Settings(pattern="*"), fmt), Settings, fmt).order is msgspec.UNSET


# --- values: JSON is stored, MessagePack is spoken ---------------------------------------------------


@pytest.mark.parametrize(
    "text", [b"1e999", b'{"a": [1.50, 12345678901234567890123]}', b'"\\u00e9"']
)
def test_value_to_json_keeps_json_verbatim(text: bytes) -> None:
    assert value_to_json(msgspec.Raw(text), "json") == text
    assert bytes(value_from_json(text, "json")) == text


JSON_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.text()
    | st.floats(allow_nan=False, allow_infinity=False),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=3), inner, max_size=4),
    max_leaves=12,
)  # fmt: skip


@given(JSON_VALUES)
def test_value_to_json_round_trips_msgpack(value: Any) -> None:
    packed = msgspec.Raw(msgspec.msgpack.encode(value))
    text = value_to_json(packed, "msgpack")
    assert json.loads(text) == value
    assert read(value_from_json(text, "msgpack")) == value


@pytest.mark.parametrize(
    ("text", "value"),
    [
        (b"18446744073709551615", 2**64 - 1),
        (b"18446744073709551616", 2.0**64),
        (b"-9223372036854775808", -(2**63)),
        (b"-9223372036854775809", -(2.0**63)),
        (b'{"a":[1,123456789012345678901234567890]}', {"a": [1, 123456789012345678901234567890.0]}),
        (b"1e999", math.inf),
        (b"[-1e999,2]", [-math.inf, 2]),
        (b"9" * 5_000, math.inf),
        (b"[0." + b"0" * 500 + b"1," + b"-" + b"9" * 5_000 + b"]", [0.0, -math.inf]),
        (b"00"[:1], 0),
    ],
)
def test_value_from_json_converts_out_of_range_numbers_to_float(text: bytes, value: Any) -> None:
    found = read(value_from_json(text, "msgpack"))
    assert found == value
    assert type(found) is type(value)


def test_decode_rejects_unknown_field_named_like_path() -> None:
    error = malformed(b'{"x - at `$.foo.bar":1}', wire.ModifyRequest, "json")
    assert "unknown field" in str(error)
