"""Encode the list of workers that a node publishes each second.

Workers of one app serve the same queues, so each distinct set of queue names is encoded only once.
"""

from collections.abc import Sequence
from typing import Final

from msgspec import MsgspecError, msgpack

from raftq_cluster.backends.status import WorkerStatus

# The encoded form is ``(queue_sets, rows)``, with one row per worker. Instead of the worker's queue names, a row has an
# index into ``queue_sets``. The row of a worker with free slots counts from the end, with a negative index, because
# nodes of version 0.1 refuse a longer row.
_decode: Final = msgpack.Decoder(
    tuple[list[tuple[str, ...]], list[tuple[str, int, int, int, int]]]
).decode


def encode_workers(workers: Sequence[WorkerStatus]) -> bytes:
    """Return the workers as MessagePack."""
    sets = {queues: at for at, queues in enumerate(dict.fromkeys(it.queues for it in workers))}
    rows = [
        (name, since, seen_at, sets[queues] - (len(sets) if has_free_slots else 0), ended_at)
        for name, since, seen_at, queues, ended_at, has_free_slots in workers
    ]
    return msgpack.encode((list(sets), rows))


def decode_workers(data: bytes) -> tuple[WorkerStatus, ...]:
    """Decode the output of ``encode_workers``. Return () for an unknown format, as a newer raftq might send."""
    try:
        sets, rows = _decode(data)
        return tuple(
            WorkerStatus(name, since, seen_at, sets[position], ended_at, position < 0)
            for name, since, seen_at, position, ended_at in rows
        )
    except (MsgspecError, ValueError, IndexError):
        return ()
