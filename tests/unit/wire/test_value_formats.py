"""A task's value survives the way from either format into JSON, or is refused."""

import json
from typing import Any

import msgspec
import pytest

from raftq.wire.formats import MAX_NESTING, MalformedError, value_to_json


def packed(value: Any) -> msgspec.Raw:
    return msgspec.Raw(msgspec.msgpack.encode(value))


@pytest.mark.parametrize(
    "value", [None, True, 0, -(2**63), 2**64 - 1, 1.5, "é\n", [], {}, [[{"a": [1]}]]]
)
def test_value_to_json_converts_msgpack_value(value: Any) -> None:
    assert json.loads(value_to_json(packed(value), "msgpack")) == value


@pytest.mark.parametrize(
    "value",
    [b"bytes", [b""], {"a": {"b": b"x"}}, {1: 2}, {b"k": 1}, float("inf"), [float("nan")],
     msgspec.msgpack.Ext(5, b"x")],
)  # fmt: skip
def test_value_to_json_rejects_msgpack_without_json_form(value: Any) -> None:
    with pytest.raises(MalformedError):
        value_to_json(packed(value), "msgpack")


def test_value_to_json_rejects_msgpack_timestamp() -> None:
    with pytest.raises(MalformedError):
        value_to_json(msgspec.Raw(b"\xd6\xff\x00\x00\x00\x01"), "msgpack")


@pytest.mark.parametrize(("opening", "closing"), [(b"[", b"]"), (b'{"a":', b"}")])
def test_value_to_json_enforces_json_nesting_limit(opening: bytes, closing: bytes) -> None:
    def nested(levels: int) -> msgspec.Raw:
        return msgspec.Raw(opening * levels + b"1" + closing * levels)

    assert value_to_json(nested(MAX_NESTING), "json") == bytes(nested(MAX_NESTING))
    with pytest.raises(MalformedError, match="deeply"):
        value_to_json(nested(MAX_NESTING + 1), "json")


def test_value_to_json_enforces_msgpack_nesting_limit() -> None:
    def nested(levels: int) -> msgspec.Raw:
        return msgspec.Raw(b"\x91" * levels + b"\x01")

    assert value_to_json(nested(MAX_NESTING), "msgpack") == b"[" * 200 + b"1" + b"]" * 200
    with pytest.raises(MalformedError, match="deeply"):
        value_to_json(nested(MAX_NESTING + 1), "msgpack")


@pytest.mark.parametrize(
    "text", [b"[" + b",".join([b"[]"] * 500) + b"]", json.dumps(["[{" * 300, '"[' * 300]).encode()]
)
def test_value_to_json_ignores_sibling_and_quoted_brackets(text: bytes) -> None:
    assert value_to_json(msgspec.Raw(text), "json") == text


def test_value_to_json_detects_nesting_despite_quoted_brackets() -> None:
    text = b'["]]",' * 300 + b"1" + b"]" * 300
    with pytest.raises(MalformedError, match="deeply"):
        value_to_json(msgspec.Raw(text), "json")


def test_value_to_json_counts_empty_msgpack_list_as_level() -> None:
    with pytest.raises(MalformedError, match="deeply"):
        value_to_json(msgspec.Raw(b"\x91" * MAX_NESTING + b"\x90"), "msgpack")
