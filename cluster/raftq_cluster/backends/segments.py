"""Pack submitted operations into segments of the log, so that a node never logs what it cannot read.

msgspec checks types and bounds when it decodes, but not when it encodes. So the node that receives operations decodes
its own bytes here. It then applies the decoded operations, which are exactly what every other node will apply. An
operation that does not encode or decode is refused, and the others of its call go on without it.
"""

from collections.abc import Sequence
from sys import maxsize
from typing import Final, TypeAlias

from raftq_cluster.backends.api import Sink
from raftq_cluster.backends.sinks import JoiningSink, call_sink
from raftq_cluster.codec.checks import check_operations
from raftq_cluster.codec.entries import decode_segment, encode_segment
from raftq_cluster.codec.errors import CodecError
from raftq_cluster.core.operations import Claim, Operation
from raftq_cluster.core.outcomes import Refused

# The size limit of an operation: a little more than the largest request body. ``backends/uploads`` splits such a large
# operation into parts for the log. It is sent in one piece only when it is forwarded to another shard.
MAX_OPERATION_BYTES: Final = 70 << 20
_TOO_LARGE: Final = Refused(
    "too_large",
    f"an operation may take at most {MAX_OPERATION_BYTES} bytes of the log",
    limit_name="max_operation_bytes",
    limit=MAX_OPERATION_BYTES,
)

Segment: TypeAlias = tuple[list[Operation], bytes]
"""Operations as they were decoded, and the bytes to log."""


def pack_segments(
    operations: Sequence[Operation],
    index: int,
    sink: Sink,
    max_operations: int = maxsize,
    max_bytes: int = maxsize,
) -> list[tuple[Segment, Sink]]:
    """Pack operations into segments, in order. Return each with the callback for its outcomes.

    Only a segment with a single operation can exceed ``max_bytes``. ``sink`` is called once, when all outcomes are
    known. If every operation is refused, that is at once, with the log index ``index``.
    """
    pieces = _split(operations, max_operations, max_bytes)
    if len(pieces) == 1 and not isinstance(pieces[0], Refused):
        return [(pieces[0], sink)]
    joining = JoiningSink(len(pieces), sink)
    segments = []
    for position, piece in enumerate(pieces):
        if isinstance(piece, Refused):
            call_sink(joining.sink_of(position), index, [piece])
        else:
            segments.append((piece, joining.sink_of(position)))
    return segments


def pack_one(operation: Operation) -> Segment | Refused:
    """Pack a single operation into a segment, or say why it cannot be logged."""
    (piece,) = _split([operation], 1, maxsize)
    return piece


def as_logged(claim: Claim) -> Claim | None:
    """Return a waiting claim as all nodes would decode it, for a backend to register. None means that they could not.

    An unregistered claim is submitted like any other once a task is ready, and is refused then.
    """
    segment = pack_one(claim)
    if isinstance(segment, Refused):
        return None
    (decoded,), _data = segment
    assert isinstance(decoded, Claim)
    return decoded


def _split(
    operations: Sequence[Operation], max_operations: int, max_bytes: int
) -> list[Segment | Refused]:
    """Split the operations in halves, until each piece is a valid segment or a single refused operation."""
    is_single = len(operations) == 1
    if len(operations) <= max_operations:
        try:
            data = encode_segment(operations)
            if len(data) <= (MAX_OPERATION_BYTES if is_single else max_bytes):
                decoded = decode_segment(data)
                check_operations(decoded)
                return [(decoded, data)]
            if is_single:
                return [_TOO_LARGE]
        except CodecError as error:
            if is_single:
                return [Refused("invalid", f"the operation cannot be stored: {error}")]
    half = len(operations) // 2
    first = _split(operations[:half], max_operations, max_bytes)
    return first + _split(operations[half:], max_operations, max_bytes)
