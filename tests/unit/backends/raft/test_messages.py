"""Encoding and decoding of peer messages, and rejection of malformed frames."""

import json
from pathlib import Path
from typing import get_args

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import astuple

from raftq_cluster.backends.raft.messages import (
    AppendAck,
    AppendEntries,
    Message,
    StatusUpdate,
    decode,
    encode,
)
from raftq_cluster.backends.raft.transport.api import PeerError

VECTORS = json.loads(
    (Path(__file__).parents[3] / "vectors" / "raft_messages.json").read_text(encoding="utf-8")
)
KINDS: dict[str, type[Message]] = {kind.__name__: kind for kind in get_args(Message)}


def revived(value: object) -> object:
    """JSON has neither tuples nor bytes: lists are tuples, and ``{"hex": …}`` is bytes."""
    if isinstance(value, list):
        return tuple(map(revived, value))
    if isinstance(value, dict) and value.keys() == {"hex"}:
        return bytes.fromhex(value["hex"])
    return value


@pytest.mark.parametrize("vector", VECTORS, ids=[vector["kind"] for vector in VECTORS])
def test_message_encoding_matches_golden_vector(vector: dict[str, object]) -> None:
    message = KINDS[str(vector["kind"])](*map(revived, vector["fields"]))  # type: ignore[call-overload]
    frame = bytes.fromhex(str(vector["frame"]))
    assert encode(message) == frame
    assert decode(frame) == message
    assert type(decode(frame)) is type(message)


def test_message_vectors_cover_every_kind() -> None:
    assert {vector["kind"] for vector in VECTORS} == set(KINDS)


MALFORMED = {
    "nothing": b"",
    "not MessagePack": b"\xc1",
    "a pickle": b"\x80\x04\x95\x0b\x00\x00\x00\x00\x00\x00\x00\x8c\x02os\x94.",
    "something behind it": encode(AppendAck(1, 1, 1, 1)) + b"\x00",
    "a number": msgpack.packb(2),
    "no kind": msgpack.packb([]),
    "a kind that is text": msgpack.packb(["AppendAck", 1, 1, 1, 1]),
    "a kind that is a truth value": msgpack.packb([True, 1, 1, 1, 1, 1, 1, False, []]),
    "an unknown kind": msgpack.packb([99, 1]),
    "a field too few": msgpack.packb([2, 1, 1, 1]),
    "a field too many": msgpack.packb([2, 1, 1, 1, 1, 1]),
    "a negative number": msgpack.packb([2, 1, 1, 1, -1]),
    "a truth value for a number": msgpack.packb([2, 1, 1, 1, True]),
    "a fraction": msgpack.packb([2, 1, 1, 1, 1.0]),
    "rows that are none": msgpack.packb([1, 1, 1, 1, 1, 1, 1, True, [[1]]]),
    "a row of a negative number": msgpack.packb([1, 1, 1, 1, 1, 1, 1, True, [[-1, b"x"]]]),
    "an empty row": msgpack.packb([1, 1, 1, 1, 1, 1, 1, True, [[1, b""]]]),
    "text for bytes": msgpack.packb([1, 1, 1, 1, 1, 1, 1, True, [[1, "x"]]]),
    "a number for a truth value": msgpack.packb([1, 1, 1, 1, 1, 1, 1, 1, []]),
}


@pytest.mark.parametrize("frame", MALFORMED.values(), ids=MALFORMED)
def test_decode_raises_peer_error_on_invalid_frame(frame: bytes) -> None:
    with pytest.raises(PeerError):
        decode(frame)


numbers = st.integers(0, 2**64 - 1)
rows = st.lists(st.tuples(numbers, st.binary(min_size=1)), max_size=4).map(tuple)


@given(st.builds(AppendEntries, *[numbers] * 6, st.booleans(), rows))
def test_decode_round_trips_any_message(message: AppendEntries) -> None:
    assert decode(encode(message)) == message


@given(st.binary(max_size=200))
def test_decode_raises_only_peer_error_on_arbitrary_bytes(frame: bytes) -> None:
    try:
        message = decode(frame)
    except PeerError:
        return
    assert type(message) in KINDS.values()


plain = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.binary(),
    lambda inner: st.lists(inner, max_size=4),
    max_leaves=8,
)


@given(st.integers(0, 24), st.lists(plain, max_size=9))
def test_decode_validates_every_field(kind: int, fields: list[object]) -> None:
    try:
        message = decode(msgpack.packb([kind, *fields]))
    except PeerError:
        return
    counted = [field for field in astuple(message) if type(field) is int]
    assert all(number >= 0 for number in counted)
    assert not isinstance(message, StatusUpdate) or all(
        isinstance(name, str) for name in message.fields
    )
