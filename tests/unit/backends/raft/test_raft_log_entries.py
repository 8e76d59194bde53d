"""The encoding of member lists."""

import msgpack
import pytest

from raftq_cluster.backends.raft.log_entries import (
    MAX_MEMBERS,
    PROPOSALS,
    Member,
    decode_format,
    decode_members,
    decode_proposals,
    decode_snapshot_meta,
    encode_members,
    encode_snapshot_meta,
    format_command,
    proposals_command,
)
from raftq_cluster.codec.errors import CodecError

ONE = Member("n1", "127.0.0.1:7678", True)


def test_decode_members_round_trips():
    members = (ONE, Member("n2", "", False))
    assert decode_members(encode_members(members)) == members


def test_encode_members_matches_golden_bytes():
    assert (
        encode_members([Member("n1", "h:1", True, "b1")]).hex()
        == "9201" + "91" + "95a26e31a3683a31c3a26231c2"
    )


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xc1",
        msgpack.packb(7),
        msgpack.packb([1]),
        msgpack.packb([1, 7]),
        msgpack.packb([1, [["n1"]]]),
        msgpack.packb([2, [ONE]]),
        msgpack.packb([1, []]),
        msgpack.packb([1, [ONE] * (MAX_MEMBERS + 1)]),
        msgpack.packb([1, [["n1", "h:1", 1, "", False]]]),
        msgpack.packb([1, [[["n1"], "h:1", True]]]),
        msgpack.packb([1, ["h:1"]]),
    ],
)
def test_decode_members_rejects_invalid_bytes(data):
    with pytest.raises(CodecError):
        decode_members(data)


def test_decode_proposals_keeps_segment_origins():
    command = proposals_command([(7, 1), (9, 2**40)], b"entry")
    assert (command[0], decode_proposals(command)) == (PROPOSALS, ([(7, 1), (9, 2**40)], b"entry"))


@pytest.mark.parametrize(
    "body", [b"", b"\xff", msgpack.packb(1), msgpack.packb(([1], b"e")), msgpack.packb(([], "e"))]
)
def test_decode_proposals_rejects_invalid_bytes(body):
    with pytest.raises(CodecError):
        decode_proposals(bytes((PROPOSALS,)) + body)


@pytest.mark.parametrize("number", [1, 2, 300])
def test_decode_format_round_trips(number):
    assert decode_format(format_command(number)) == number


@pytest.mark.parametrize(
    "body", [b"", b"\xc1", msgpack.packb("2"), msgpack.packb(0), msgpack.packb(True)]
)
def test_decode_format_rejects_invalid_number(body):
    with pytest.raises(CodecError, match="not the number of a format"):
        decode_format(b"\x12" + body)


@pytest.mark.parametrize("log_format", [1, 7])
def test_decode_snapshot_meta_round_trips(log_format):
    assert decode_snapshot_meta(encode_snapshot_meta((ONE,), log_format)) == ((ONE,), log_format)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xc1",
        b"\x90",
        msgpack.packb(7),
        msgpack.packb([1]),
        msgpack.packb([1, [], 2]),
        msgpack.packb([1, [["n1"]], 2]),
        msgpack.packb([1, [list(ONE)], 0]),
        msgpack.packb([2, [list(ONE)], 1]),
    ],
)
def test_decode_snapshot_meta_rejects_invalid_bytes(data):
    with pytest.raises(CodecError):
        decode_snapshot_meta(data)


@pytest.mark.parametrize(
    "fields", [([[7], 1], b"e"), ([7.5, 1], b"e"), ([True, 1], b"e"), ([7, 1], "e")]
)
def test_decode_proposals_rejects_non_numeric_origins(fields):
    with pytest.raises(CodecError):
        decode_proposals(bytes((PROPOSALS,)) + msgpack.packb(fields))


@pytest.mark.parametrize(("decode", "rest"), [(decode_members, []), (decode_snapshot_meta, [1])])
def test_member_list_of_later_version_is_not_reported_as_corruption(decode, rest):
    with pytest.raises(CodecError, match="of version 2 cannot be read"):
        decode(msgpack.packb([2, [[*ONE, "a new field"]], *rest]))
