"""Pack and unpack the chunks of a snapshot. Files and checksums are handled by ``backends/raft/storage``.

A chunk is one MessagePack array of records; see :mod:`raftq_cluster.core.snapshots.snapshot`. A *local* chunk
belongs to the snapshot file of a Raft node, and can hold references to that node's value files as extension values.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

import msgpack
import msgspec

from raftq_cluster.codec.errors import CodecError
from raftq_cluster.core.snapshots.snapshot import Record
from raftq_cluster.core.stored_value import START_BYTES, Stored

_REFERENCE: Final = 1  # the extension type of a ``Stored``
_REFERENCE_BYTES: Final = 16
_packb = msgpack.Packer(use_bin_type=True).pack


def encode_chunk(records: Sequence[Record]) -> bytes:
    """Pack records into a chunk. This takes about 0.4 µs per record."""
    packed: bytes = _packb(records)
    return packed


def decode_chunk(data: bytes) -> list[Record]:
    """Unpack a chunk.

    Raises:
        CodecError: the bytes are not a valid chunk.
    """
    return _decode(data, msgpack.ExtType)


def encode_local_chunk(records: Sequence[Record]) -> bytes:
    """Pack records that may have references. Thread-safe."""
    return msgspec.msgpack.encode(records, enc_hook=_pack_reference)


def decode_local_chunk(data: bytes) -> list[Record]:
    """Unpack a chunk that may have references, which are valid only on the node or database that has stored it.

    Raises:
        CodecError: the bytes are not a valid chunk.
    """
    return _decode(data, _unpack_reference)


def _pack_reference(stored: Stored) -> Any:
    data = stored.packed.to_bytes(_REFERENCE_BYTES, "little") + stored.start
    return msgspec.msgpack.Ext(_REFERENCE, data)


def _unpack_reference(code: int, data: bytes) -> Stored:
    if code != _REFERENCE or len(data) - _REFERENCE_BYTES not in (0, START_BYTES):
        raise ValueError("an unknown extension type")
    return Stored(int.from_bytes(data[:_REFERENCE_BYTES], "little"), data[_REFERENCE_BYTES:])


def _decode(data: bytes, ext_hook: Callable[[int, bytes], Any]) -> list[Record]:
    try:
        records = msgpack.unpackb(data, use_list=False, raw=False, ext_hook=ext_hook)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise CodecError(f"not MessagePack: {error}") from None
    if not isinstance(records, tuple):
        raise CodecError("a chunk is not a list of records")
    return list(records)
