"""The calls between the members of a cluster, each of which has its own store, and the repair of gaps with them."""

from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol

from msgspec import Struct, msgpack

from raftq_cluster.backends.api import BackendError
from raftq_cluster.history import copying, store
from raftq_cluster.history.coverage import Span
from raftq_cluster.history.database import Database

CALL: Final = "history"


class Peers(Protocol):
    """Calls between the members of a cluster."""

    def serve_peers(self, name: str, handler: Callable[[bytes], Awaitable[bytes]]) -> None:
        """Answer the calls with this name. The handler may raise ``BackendError``."""
        ...

    async def ask_peer(self, peer: str, name: str, body: bytes) -> bytes:
        """Call another member. Raises ``BackendError``."""
        ...


class _GetRows(Struct, tag="rows"):
    """Reply: see ``store.batch_for_peer``."""

    wanted: Span
    is_complete: bool


class _GetRestored(Struct, tag="restored"):
    """Reply: ``Coverage.restored``."""


class _GetPurged(Struct, tag="purged"):
    """Reply: the ids of those deletions whose records are gone from all files of the member."""

    ids: list[str]


async def answer(request: bytes, database: Database, purged: Collection[str]) -> bytes:
    """Return the reply to a call of another member."""
    call = msgpack.decode(request, type=_GetRows | _GetRestored | _GetPurged)
    if isinstance(call, _GetPurged):
        return msgpack.encode([id_ for id_ in call.ids if id_ in purged])
    if isinstance(call, _GetRestored):
        return msgpack.encode((await database.read(store.coverage())).restored)
    generator = store.batch_for_peer(call.wanted, is_complete=call.is_complete)
    return msgpack.encode(await database.read(generator))


async def learn_of_restore(database: Database, peers: Peers, member: str) -> None:
    """Open a gap for the rows of another cluster, if a member knows of a later restore than this store."""
    with suppress(BackendError):  # the next call asks another member
        await copying.expect_restored(database, await _ask(peers, member, _GetRestored(), Span))


async def fill_gaps(database: Database, peers: Peers, members: Sequence[str]) -> None:
    """Fill the gaps with what the members have. A member that has evicted rows is the last choice."""

    async def fetch(member: str, is_complete: bool, wanted: Span) -> store.Batch | None:
        try:
            batch: store.Batch | None = await _ask(
                peers, member, _GetRows(wanted, is_complete), store.Batch | None
            )
        except BackendError:
            return None  # another member may have the rows, or this one later
        return batch

    for is_complete in (True, False):
        for member in members:
            gaps = (await database.read(store.coverage())).gaps
            if not gaps:
                return
            for gap in reversed(gaps):
                async for batch in copying.batches(gap, partial(fetch, member, is_complete)):
                    await database.write(store.add(batch))


async def purged_by_all(peers: Peers, members: Sequence[str], ids: list[str]) -> list[str]:
    """Return those deletions that all these members have purged; none if one does not respond."""
    try:
        for member in members:
            ids = await _ask(peers, member, _GetPurged(ids), list[str]) if ids else []
    except BackendError:
        return []
    return ids


async def _ask(peers: Peers, member: str, call: Struct, reply_type: Any) -> Any:
    return msgpack.decode(await peers.ask_peer(member, CALL, msgpack.encode(call)), type=reply_type)
