"""Bytes of snapshots: what they are for ever, and that no others are taken for them."""

import json
from typing import Final

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.state_machine import golden

from raftq_cluster.codec.errors import CodecError
from raftq_cluster.codec.snapshots import decode_chunk, encode_chunk
from raftq_cluster.core.restore import restore
from raftq_cluster.core.snapshots.snapshot import VERSION

VECTORS: Final = json.loads(golden.SNAPSHOT.read_text(encoding="utf-8"))
CHUNK: Final = encode_chunk([golden.from_json(vector["record"]) for vector in VECTORS])


@pytest.mark.parametrize("vector", VECTORS)
def test_chunk_codec_round_trips_golden_vectors(vector: dict[str, str]) -> None:
    data = bytes.fromhex(vector["hex"])
    records = decode_chunk(data)
    assert records == [golden.from_json(vector["record"])]
    assert encode_chunk(records) == data


def test_snapshot_vectors_are_up_to_date() -> None:
    assert golden.SNAPSHOT.read_text(encoding="utf-8") == golden.snapshot_text()


def test_restore_round_trips_golden_snapshot() -> None:
    machine = restore(decode_chunk(bytes.fromhex(vector["hex"])) for vector in VECTORS)
    assert encode_chunk([record for chunk in machine.snapshot() for record in chunk]) == CHUNK
    assert decode_chunk(CHUNK)[0][1] == VERSION


def test_decode_chunk_rejects_truncation() -> None:
    for length in range(len(CHUNK)):
        with pytest.raises(CodecError):
            decode_chunk(CHUNK[:length])


@pytest.mark.parametrize("data", [b"", b"\x01", b"\xa1a", b"\x80", b"\xc0", CHUNK + b"\x00"])
def test_decode_chunk_rejects_non_list(data: bytes) -> None:
    with pytest.raises(CodecError):
        decode_chunk(data)


@given(st.integers(0, len(CHUNK) - 1), st.integers(0, 255))
def test_decode_chunk_rejects_or_decodes_single_byte_corruption(position: int, byte: int) -> None:
    try:
        records = decode_chunk(CHUNK[:position] + bytes([byte]) + CHUNK[position + 1 :])
    except CodecError:
        return
    assert isinstance(records, list)
