"""Delete records on every node, so that neither a peer nor a replayed log can bring them back.

A deletion is a doc in the replicated state. So a node learns of it however it catches up, by log or by snapshot. Before
a node answers a search, it applies all deletions of the current state to its store, and from then on the store refuses
the matching rows. The doc is deleted once every record that it could match has expired.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

from msgspec import DecodeError, Struct, json

from raftq.wire.history import Selection
from raftq_cluster.backends.api import Backend, BackendError
from raftq_cluster.backends.sinks import submitted
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import DocRow, NotDone, Refused
from raftq_cluster.core.queries import Docs
from raftq_cluster.history import store
from raftq_cluster.history.database import Database

NAMESPACE: Final = "history deletions"  # clients cannot name it, because of the space
MAX_DELETIONS: Final = 20_000  # that have not expired; one token gets half of them
_ALL: Final = Docs(NAMESPACE, (), None, "", "", limit=2 * MAX_DELETIONS, omit_values=False)


class _Order(Struct):
    """The value of a deletion's doc. The doc's creation time says which records it covers."""

    selection: Selection
    expires: int


class Deletions:
    """Writes deletions to the log, and applies those of the state to a store. Methods raise ``BackendError``."""

    def __init__(self, backend: Backend, database: Database) -> None:
        self._backend = backend
        self._database = database
        self._applying = asyncio.Lock()

    async def current(self, *, stale: bool = False) -> list[DocRow]:
        """Return the docs of all deletions. Unless ``stale`` is set, the node first catches up with the log."""
        docs: list[DocRow] = (await self._backend.read(_ALL, stale=stale)).value
        return docs

    async def add(self, id_: str, selection: Selection, expires: int, tenant: str) -> None:
        """Replicate a deletion. It bypasses the service, so that a full node accepts it too."""
        docs = await self.current()
        own = sum(doc.secondary_key == tenant for doc in docs)
        if own >= MAX_DELETIONS - len(docs):  # so each token leaves room for the others
            detail = f"{len(docs)} deletions are in force, {own} of them yours; retry when the oldest have expired"
            raise BackendError("too_busy", detail)
        value = json.encode(_Order(selection, expires))
        await self._transact(op.DocParts([op.DocInsert(NAMESPACE, id_, tenant, id_, value=value)]))

    async def apply(self, docs: Sequence[DocRow]) -> None:
        """Apply the deletions of these docs to the store, unless that has been done."""
        database = self._database
        async with self._applying:
            done = await database.read(store.completed_deletions()) if docs else ()
            for doc in docs:
                if doc.id in done or (order := _order_in(doc)) is None:
                    continue
                if order.expires <= self._backend.now_ms():  # it has no rows left to delete
                    continue
                deletion = store.Deletion(doc.id, doc.created, order.expires, order.selection)
                await database.write(store.register(deletion))
                cursor = await database.write(store.continue_deletion(deletion, None))
                while cursor is not None:
                    cursor = await database.write(store.continue_deletion(deletion, cursor))
                await database.compact()

    async def remove_expired(self, now_ms: int) -> None:
        """Delete some docs whose deletions have expired. Every node tries this, and the first one succeeds."""
        docs = await self.current(stale=True)
        expired = [
            op.DocTarget(NAMESPACE, doc.id, doc.version)
            for doc in docs
            if (order := _order_in(doc)) is None or order.expires <= now_ms
        ]
        if expired:
            try:
                await self._transact(op.DocParts(deletes=expired[:100]))
            except BackendError as error:
                if error.code != "dependency":
                    raise

    async def _transact(self, docs: op.DocParts) -> None:
        transact = op.Transact(op.TRANSACT, "", b"", "", (), (), (), (), (), (), docs)
        _, (outcome,) = await submitted(self._backend.submit, [transact])
        if isinstance(outcome, Refused | NotDone):
            raise BackendError(outcome.code, outcome.detail)


def _order_in(doc: DocRow) -> _Order | None:
    try:
        return json.decode(doc.value, type=_Order)
    except DecodeError:  # an imported file can contain any value
        return None
