"""Fetch intact copies of damaged values from other members, and serve their requests for such copies.

A request has the id of a task or log chunk, and the length and CRC of the wanted value. A member returns its own copy
only if the length and CRC match. So a request cannot read arbitrary locations on the member's disk, and never gets a
value that was changed meanwhile.
"""

from collections.abc import Callable, Sequence
from struct import Struct
from typing import Final
from zlib import crc32

from raftq_cluster.backends.raft.engine.rpc import PeerRpc, RpcError
from raftq_cluster.backends.raft.values.reader import ValueReader
from raftq_cluster.backends.values.references import Reference
from raftq_cluster.backends.values.source import Loaded
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.stored_value import Stored
from raftq_cluster.core.transitions import stored_values

RPC_NAME: Final = "value"
TIMEOUT_S: Final = 2.0
_NOT_FOUND: Final = "not_found"
# A request starts with the CRC and the length of the wanted value, followed by the id of its task or log chunk.
_WANTED: Final = Struct("<II")


async def fetch_values(rpc: PeerRpc, peers: Sequence[str], wanted: Sequence[Reference]) -> Loaded:
    """Fetch the ``wanted`` values from ``peers``, and return the values that were found.

    A peer that fails to respond is not asked for further values.
    """
    fetched: Loaded = {}
    for peer in peers:
        for id_, stored in wanted:
            if stored in fetched:
                continue
            _, _, crc, size = stored.location()
            body = _WANTED.pack(crc, size) + id_.encode()
            try:
                fetched[stored] = await rpc.ask(peer, RPC_NAME, body, timeout_s=TIMEOUT_S)
            except RpcError as error:
                if error.code != _NOT_FOUND:
                    break
    return fetched


def serve_values(rpc: PeerRpc, reader: ValueReader, machine: Callable[[], Machine]) -> None:
    """Respond to the requests of ``fetch_values``."""

    async def respond(_peer: str, body: bytes) -> bytes:
        holder = stored_values.holder_of(machine(), body[_WANTED.size :].decode(errors="replace"))
        value = None if holder is None else holder.value
        if holder is not None and isinstance(value, Stored):
            value = (await reader.read([(holder.id, value)], may_repair=False)).get(value)
        if not isinstance(value, bytes) or _WANTED.unpack_from(body) != (crc32(value), len(value)):
            raise RpcError(_NOT_FOUND, "this node does not have the value")
        return value

    rpc.serve(RPC_NAME, respond)
