"""Store values as docs that expire.

The docs are in a namespace that ends in ``gc=0``, where the cluster deletes every doc that has no lease. So a doc lives
as long as its lease. All processes use the same claimant name, so that each of them can write every doc.
"""

from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final

from raftq.client.async_client import AsyncClient
from raftq.errors import DependencyError
from raftq.model.docs import Doc, DocInsert
from raftq.model.tasks import Insert, Modified

CLAIMANT: Final = "expiring-docs"
MAX_IDS: Final = 500  # doc ids to read in one request


class ExpiringDocs:
    """Docs under ``path`` that expire ``lifetime_ms`` after they were written. A lifetime of 0 means never."""

    def __init__(self, path: str, lifetime_ms: int) -> None:
        self.namespace = f"{path}/gc=0" if lifetime_ms else path
        self.lifetime_ms = lifetime_ms

    def new(self, id_: str, value: object, *, key: str = "", secondary_key: str = "") -> DocInsert:
        """Return the insert for a new doc. Without ``key``, the doc's id is its key, so it has a lease of its own."""
        lease_s = self.lifetime_ms / 1_000
        return DocInsert(
            self.namespace, key or id_, value, secondary_key=secondary_key, id=id_, lease=lease_s
        )

    async def read(self, client: AsyncClient, ids: Sequence[str]) -> dict[str, Any]:
        """Return the values of the docs that exist, by id."""
        docs: list[Doc] = []
        for start in range(0, len(ids), MAX_IDS):
            chunk = ids[start : start + MAX_IDS]
            docs += await client.docs(self.namespace, id=chunk, limit=MAX_IDS)
        return {doc.id: doc.value for doc in docs}

    async def write(
        self,
        client: AsyncClient,
        id_: str,
        change: Callable[[Any], Any],
        inserts: Sequence[Insert] = (),
    ) -> None:
        """Replace a value with ``change(old)``, and retry on conflicts. ``old`` is None if there is no value yet.

        ``change`` is first called with None, before anything is read, and again after each conflict. As soon as it
        returns None, the call ends and writes nothing. ``inserts`` are tasks to insert atomically with the value. They
        must have no ids, because a conflict of theirs would be retried forever. If you repeat the call after an unknown
        outcome, ``change`` and ``inserts`` may be applied twice.
        """
        doc: Doc | None = None
        while True:
            value = change(None if doc is None else doc.value)
            if value is None or await self._put(client, id_, doc, value, inserts):
                return
            docs = await client.docs(self.namespace, id=id_)
            doc = docs[0] if docs else None

    async def insert(self, client: AsyncClient, insert: DocInsert) -> bool:
        """Insert a doc. Return False if a doc with its id already exists."""
        return await _succeeds(client.modify(claimant=CLAIMANT, doc_inserts=[insert]))

    async def delete(self, client: AsyncClient, id_: str) -> None:
        """Delete a doc if it exists."""
        while docs := await client.docs(self.namespace, id=id_, omit_values=True):
            if await _succeeds(client.modify(claimant=CLAIMANT, doc_deletes=docs)):
                return

    async def _put(
        self,
        client: AsyncClient,
        id_: str,
        doc: Doc | None,
        value: object,
        inserts: Sequence[Insert],
    ) -> bool:
        """Change ``doc``, or insert a new one if it is None. Return False on a conflict."""
        lease_s = self.lifetime_ms / 1_000
        request = client.modify(
            claimant=CLAIMANT,
            inserts=inserts,
            doc_inserts=[self.new(id_, value)] if doc is None else [],
            doc_changes=[] if doc is None else [doc.change(value=value, lease=lease_s)],
        )
        return await _succeeds(request)


async def _succeeds(request: Coroutine[Any, Any, Modified]) -> bool:
    """Await a modification. Return False if it was refused because of a conflict."""
    try:
        await request
    except DependencyError:
        return False
    return True
