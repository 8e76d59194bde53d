"""The log formats of a simulated later version: all current formats, and a new one that this version cannot read."""

from collections.abc import Sequence
from typing import Final

from raftq_cluster.codec.errors import CodecError
from raftq_cluster.codec.formats import FORMATS, Format, Formats
from raftq_cluster.core.rules import NEWEST
from raftq_cluster.core.snapshots.snapshot import Record

LATER: Final = NEWEST + 1
_MARK: Final = b"\xc1of a later version"  # MessagePack never uses the byte 0xc1
_NEWEST: Final = FORMATS[NEWEST]


def _strip(data: bytes) -> bytes:
    if not bytes(data).startswith(_MARK):
        raise CodecError("not of the later format")
    return bytes(data)[len(_MARK) :]


def _encode_entry(now_ms: int, seed: int, segments: Sequence[bytes]) -> bytes:
    return _MARK + _NEWEST.encode_entry(now_ms, seed, segments)


def _encode_chunk(records: Sequence[Record]) -> bytes:
    return _MARK + _NEWEST.encode_chunk(records)


def is_later(data: bytes) -> bool:
    """Return whether these bytes of a log or snapshot contain data in the later format."""
    return _MARK in data


LATER_FORMATS: Final[Formats] = {
    **FORMATS,
    LATER: Format(
        _encode_entry,
        lambda data: _NEWEST.split_entry(_strip(data)),
        _encode_chunk,
        lambda data: _NEWEST.decode_chunk(_strip(data)),
        lambda records: _MARK + _NEWEST.encode_local_chunk(records),
        lambda data: _NEWEST.decode_local_chunk(_strip(data)),
    ),
}
