"""Documents in JSON: read strictly, written so that each reader understands them."""

import json
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq.wire import documents as wire
from raftq.wire.events import EventsReply, EventsRequest
from raftq.wire.formats import (
    MalformedError,
    decode,
    encode,
    value_text,
)
from raftq.wire.membership import ReplaceMemberRequest
from raftq.wire.queue_settings import ConfigureRequest, Settings

INSERT = {"queue": "/a"}


def malformed(body: bytes, type_: type[Any]) -> MalformedError:
    with pytest.raises(MalformedError) as caught:
        decode(body, type_)
    return caught.value


def test_decode_applies_defaults() -> None:
    body = encode({"queues": ["/a"]})
    for _ in range(2):  # the second time with the decoder of the first
        assert decode(body, wire.ClaimRequest) == wire.ClaimRequest(
            queues=["/a"], claimant="anonymous", lease_ms=30_000, wait_ms=0, limit=1
        )


@pytest.mark.parametrize(
    ("document", "field"),
    [
        ({"inserts": [INSERT, {"queue": ""}]}, "inserts[1].queue"),
        ({"inserts": [{}]}, "inserts[0]"),
        ({"changes": [{"id": "x", "version": -1}]}, "changes[0].version"),
        ({"changes": [{"id": "x", "version": 2**53 + 1}]}, "changes[0].version"),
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
def test_decode_names_invalid_field(document: dict[str, Any], field: str) -> None:
    error = malformed(encode(document), wire.ModifyRequest)
    assert (error.field, error.readable) == (field, True)
    assert str(error)


@pytest.mark.parametrize("by", ["n", "n4", "10.0.0.4:7678"])
def test_replace_member_request_accepts_any_name_or_address(by: str) -> None:
    document = encode({"id": "n3", "by": by})
    assert decode(document, ReplaceMemberRequest).by == by


def test_decode_rejects_and_names_unknown_field() -> None:
    error = malformed(encode({"insert": [INSERT]}), wire.ModifyRequest)
    assert error.readable
    assert str(error).endswith("unknown field `insert`; did you mean `inserts`?")
    error = malformed(encode({"inserts": [{**INSERT, "delay": 1}]}), wire.ModifyRequest)
    assert error.field == "inserts[0]"
    assert str(error).endswith("unknown field `delay`; did you mean `delay_ms`?")
    error = malformed(encode({"inserts": [{**INSERT, "colour": 1}]}), wire.ModifyRequest)
    assert "unknown field `colour`; expected one of: queue, id, at, delay_ms" in str(error)
    assert str(malformed(encode({"x": 1}), wire.TimeRequest)).endswith("field `x`")


@pytest.mark.parametrize("document", [[], None, 5, "text"])
def test_decode_rejects_non_object(document: Any) -> None:
    assert malformed(encode(document), wire.ModifyRequest).field == ""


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
    malformed(body, wire.ClaimRequest)


def test_decode_rejects_unbounded_nesting() -> None:
    depth = 1_000_000  # Python 3.15 limits C recursion by the stack's size: 8 MiB hold over 100,000 levels
    value = b"[" * depth + b"]" * depth
    body = b'{"inserts":[{"queue":"/a","value":' + value + b"}]}"
    try:
        document = decode(body, wire.ModifyRequest)
    except MalformedError:
        return
    value_of_insert = document.inserts[0].value
    assert isinstance(value_of_insert, msgspec.Raw)
    with pytest.raises(MalformedError):
        value_text(value_of_insert)


@given(st.binary(max_size=80))
def test_decode_raises_only_malformed_error_on_arbitrary_bytes(body: bytes) -> None:
    try:
        document = decode(body, wire.ModifyRequest)
    except MalformedError:
        return
    assert isinstance(document, wire.ModifyRequest)


@given(st.data())
def test_decode_raises_only_malformed_error_on_corrupted_document(data: st.DataObject) -> None:
    document = {
        "claimant": "é",
        "inserts": [{"queue": "/a", "value": {"n": [1, None]}, "delay_ms": 5}],
    }
    body = bytearray(encode(document))
    for position in data.draw(st.lists(st.integers(0, len(body) - 1), min_size=1, max_size=4)):
        body[position] = data.draw(st.integers(0, 255))
    try:
        read_back = decode(bytes(body), wire.ModifyRequest)
    except MalformedError:
        return
    assert isinstance(read_back, wire.ModifyRequest)


def test_encode_writes_bytes_as_base64() -> None:
    task = wire.Task(id="x", version=0, queue="/a", at=1, value_b64=b"\x00\xff")
    body = encode(task)
    assert b'"AP8="' in body
    assert decode(body, wire.Task).value_b64 == b"\x00\xff"


def test_decode_lists_valid_values_for_unknown_enum() -> None:
    error = malformed(b'{"pattern":"/a","order":"lifo"}', ConfigureRequest)
    assert str(error) == "unknown value 'lifo'; expected one of: fifo, priority, random, strict"
    error = malformed(b'{"kind":["done","eaten"]}', EventsRequest)
    assert error.field == "kind[1]"
    assert "; expected one of: arrived, changed" in str(error)


def test_decode_passes_on_unknown_word_in_response_of_newer_node() -> None:
    body = b'{"cursor":"","events":[{"cursor":"","at":0,"kind":"eaten"}]}'
    assert decode(body, EventsReply).events[0].kind == "eaten"


@pytest.mark.parametrize("text", [r"\ud83d", r"cut \ud83d here, and more", r"\ude00"])
def test_decode_reports_lone_surrogate(text: str) -> None:
    """JavaScript writes it when it has cut a text within an emoji."""
    body = b'{"queues":["%b"]}' % text.encode()
    assert "half of a surrogate pair" in str(malformed(body, wire.ClaimRequest))


def test_decode_reports_empty_document() -> None:
    assert str(malformed(b"", wire.ClaimRequest)) == "the document is empty"


def test_decode_rejects_and_names_invalid_base64() -> None:
    body = b'{"inserts":[{"queue":"/a","value_b64":"*"}]}'
    assert malformed(body, wire.ModifyRequest).field == "inserts[0].value_b64"


def test_decode_ignores_unknown_response_fields() -> None:
    assert decode(encode({"now": 5, "new": 1}), wire.TimeReply) == wire.TimeReply(now=5)


def test_encode_omits_unset_fields() -> None:
    document = json.loads(encode(Settings(pattern="*", paused=True)))
    assert document == {"pattern": "*", "paused": True}
    assert decode(encode(Settings(pattern="*")), Settings).order is msgspec.UNSET


@pytest.mark.parametrize(
    "text", [b"1e999", b'{"a": [1.50, 12345678901234567890123]}', b'"\\u00e9"']
)
def test_value_text_keeps_json_verbatim(text: bytes) -> None:
    assert value_text(msgspec.Raw(text)) == text


def test_decode_rejects_unknown_field_named_like_path() -> None:
    error = malformed(b'{"x - at `$.foo.bar":1}', wire.ModifyRequest)
    assert "unknown field" in str(error)


@pytest.mark.parametrize(
    ("body", "type_", "field"),
    [
        (b'{"inserts":[{"queue":"q","cost":{"T":1}}]}', wire.ModifyRequest, "inserts[0].cost"),
        (b'{"pattern":"q","unit":"T"}', ConfigureRequest, "unit"),
    ],
)
def test_invalid_unit_is_explained_with_its_field(body, type_, field):
    with pytest.raises(MalformedError, match="a unit has 1 to 32 characters") as raised:
        decode(body, type_)
    assert raised.value.field == field


@pytest.mark.parametrize(
    ("body", "type_", "message"),
    [
        ({"pattern": "/a", "burst": 0}, ConfigureRequest, "must be at least 1"),
        ({"pattern": "/a", "burst": 2**40}, ConfigureRequest, "must be at most 1,000,000,000"),
        ({"pattern": "/a", "lease_ms": 0}, ConfigureRequest, "must be at least 1 ms"),
        ({"pattern": "/a", "undo_ms": 2**40}, ConfigureRequest, "must be at most 34,560,000,000 ms (400d0h)"),
        ({"pattern": "/a", "burst": "1"}, ConfigureRequest, "must be a whole number, not a text"),
        ({"pattern": "/a", "paused": None}, ConfigureRequest, "must be true or false, not null"),
        ({"pattern": "/a", "rate": "1" * 17}, ConfigureRequest, "must have at most 16 characters"),
        ({"pattern": "/a", "budgets": ["/b"] * 99}, ConfigureRequest, f"must have at most {wire.MAX_BUDGETS} items"),
        ([], ConfigureRequest, "must be an object, not a list"),
        ({}, ConfigureRequest, "the field `pattern` is required"),
        ({"pattern": "/a", "bursts": 1}, ConfigureRequest, "unknown field `bursts`; did you mean `burst`?"),
        ({"header": "123"}, wire.TasksRequest, "must have the form NAME=VALUE"),
        ({"cursor": "x"}, wire.TasksRequest, "must be a cursor from an earlier response"),
        ({"after": "a b"}, wire.TasksRequest, "contains a character that is not allowed"),
    ],
)  # fmt: skip
def test_decode_words_each_constraint_for_users(body: object, type_: type, message: str) -> None:
    assert str(malformed(encode(body), type_)) == message
