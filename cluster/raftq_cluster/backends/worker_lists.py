"""Encode the list of workers that a node publishes each second.

Workers of one app serve the same queues, so each distinct set of queue names is encoded only once.
"""

from collections.abc import Sequence
from typing import Final

from msgspec import MsgspecError, Struct, msgpack
from msgspec.structs import astuple

from raftq_cluster.backends.status import WorkerStatus
from raftq_cluster.core.rules import PLAIN_WORKER_LISTS


class _Row(Struct, array_like=True):
    """One worker. The encoded list is ``(queue_sets, rows)``. A later version may add fields at the end."""

    name: str
    since: int
    last_seen_at: int
    position: int  # of the worker's queue names in ``queue_sets``
    ended_at: int
    # Before ``PLAIN_WORKER_LISTS``, a row lacks this field, and a negative ``position`` means True.
    has_free_slots: bool = False


_decode: Final = msgpack.Decoder(tuple[list[tuple[str, ...]], list[_Row]]).decode


def encode_workers(workers: Sequence[WorkerStatus], log_format: int) -> bytes:
    """Return the workers as MessagePack, in the form that all nodes of a cluster with ``log_format`` can read."""
    distinct = dict.fromkeys(worker.queues for worker in workers)
    positions = {queues: position for position, queues in enumerate(distinct)}
    rows: list[tuple[object, ...]] = []
    for name, since, seen_at, queues, ended_at, has_free_slots in workers:
        if log_format >= PLAIN_WORKER_LISTS.log_format:
            rows.append((name, since, seen_at, positions[queues], ended_at, has_free_slots))
        else:
            position = positions[queues] - (len(positions) if has_free_slots else 0)
            rows.append((name, since, seen_at, position, ended_at))
    return msgpack.encode((list(positions), rows))


def decode_workers(data: bytes) -> tuple[WorkerStatus, ...]:
    """Decode the output of ``encode_workers``. Return () for an unknown format, as a newer raftq might send."""
    try:
        sets, rows = _decode(data)
        return tuple(
            WorkerStatus(name, since, seen_at, sets[position], ended_at, is_free or position < 0)
            for name, since, seen_at, position, ended_at, is_free in map(astuple, rows)
        )
    except (MsgspecError, ValueError, IndexError):
        return ()
