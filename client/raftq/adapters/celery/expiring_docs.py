"""Store values as docs that expire.

The docs are in a namespace that ends in ``gc=0``, where the cluster deletes every doc that has no lease. So a doc lives
as long as its lease. All processes use the same claimant name, so that each of them can write every doc.
"""

import math
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Final

from raftq.client.apis.docs import DocList
from raftq.client.async_client import AsyncClient, calls_of
from raftq.client.calls import read_in_halves
from raftq.errors import DependencyError
from raftq.model.docs import Doc, DocInsert
from raftq.model.tasks import Modified
from raftq.wire.docs import DocsRequest

CLAIMANT: Final = "expiring-docs"
MAX_IDS: Final = 500  # doc ids to read in one request
REPLACED_S: Final = 60  # how long a replaced value is kept for readers that follow all changes
KEPT_REPLACED: Final = 50  # after so many writes of a doc, all but that many replaced values go
MAX_WRITTEN: Final = 1_000  # ids of docs that are remembered to exist


class ExpiringDocs:
    """Docs under ``path`` that expire ``lifetime_ms`` after they were written. A lifetime of 0 means never."""

    def __init__(self, path: str, lifetime_ms: int) -> None:
        self.namespace = f"{path}/gc=0" if lifetime_ms else path
        self.lifetime_ms = lifetime_ms
        self._replaced = f"{path}/replaced/gc=0"
        self._written: set[str] = set()

    def new(self, id_: str, value: object, *, key: str = "", secondary_key: str = "") -> DocInsert:
        """Return the insert for a new doc. Without ``key``, the doc's id is its key, so it has a lease of its own."""
        lease_s = self.lifetime_ms / 1_000
        return DocInsert(
            self.namespace, key or id_, value, secondary_key=secondary_key, id=id_, lease=lease_s
        )

    async def read(self, client: AsyncClient, ids: Sequence[str]) -> dict[str, Any]:
        """Return the values of the docs that exist, by id."""

        async def read_some(some: Sequence[str]) -> list[Doc]:
            return await client.docs.list(self.namespace, id=some)

        docs: list[Doc] = []
        for start in range(0, len(ids), MAX_IDS):
            docs += await read_in_halves(read_some, ids[start : start + MAX_IDS])
        return {doc.id: doc.value for doc in docs}

    async def changed(
        self, client: AsyncClient, versions: Mapping[str, int], wait_s: float
    ) -> list[Doc]:
        """Return the docs that have other versions than these, by id. Wait up to ``wait_s`` for one."""

        async def read_some(ids: Sequence[str]) -> list[Doc]:
            own_wait_s = wait_s if len(ids) == len(versions) else 0  # halves follow a change
            request = DocsRequest(
                namespace=self.namespace,
                id=[*ids],
                known_version=[versions[id_] for id_ in ids],
                wait_ms=math.ceil(own_wait_s * 1_000),
            )
            return (await calls_of(client).reply("docs", request, DocList, own_wait_s)).docs

        return await read_in_halves(read_some, [*versions])

    async def replaced(self, client: AsyncClient, doc: Doc, after: int) -> list[Any]:
        """Return the values that a doc has had since the version ``after``, as far as they are kept."""
        if after + 1 >= doc.version:
            return []
        start, end = _version_key(doc.id, after + 1), _version_key(doc.id, doc.version)
        docs = await client.docs.list(self._replaced, key_start=start, key_end=end, limit=MAX_IDS)
        return [old.value for old in docs if old.created >= doc.created]  # not of a deleted doc

    async def write(
        self,
        client: AsyncClient,
        id_: str,
        change: Callable[[Any], Any],
        *,
        to_keep: Callable[[Any], Any] | None = None,
    ) -> None:
        """Replace a value with ``change(old)``, and retry on conflicts. ``old`` is None if there is no value yet.

        ``change`` may be called with None before anything is read, and is called again after each conflict. As
        soon as it returns None, the call ends and writes nothing. If you repeat the call after an unknown outcome,
        ``change`` may be applied twice.

        Unless it is None, ``to_keep(old)`` is kept for :meth:`replaced`. It must be small.
        """
        doc = await self._doc(client, id_) if id_ in self._written else None
        if len(self._written) >= MAX_WRITTEN:
            self._written.clear()
        self._written.add(id_)  # a refused insert costs the node a request, and memory for its key
        while (value := change(None if doc is None else doc.value)) is not None:
            if doc is None:
                new, changes = [self.new(id_, value)], []
            else:
                key, kept = _version_key(id_, doc.version), to_keep and to_keep(doc.value)
                new = (
                    [] if kept is None else [DocInsert(self._replaced, key, kept, lease=REPLACED_S)]
                )
                if to_keep and doc.version % KEPT_REPLACED == 0:
                    await self._delete_replaced(client, id_, doc.version - KEPT_REPLACED)
                changes = [doc.change(value=value, lease=self.lifetime_ms / 1_000)]
            request = client.modify(claimant=CLAIMANT, doc_inserts=new, doc_changes=changes)
            if await _succeeds(request):
                return
            doc = await self._doc(client, id_)

    async def _doc(self, client: AsyncClient, id_: str) -> Doc | None:
        docs = await client.docs.list(self.namespace, id=id_)
        return docs[0] if docs else None

    async def _delete_replaced(self, client: AsyncClient, id_: str, before: int) -> None:
        """Delete the replaced values before a version. If one expires meanwhile, the next call deletes the others."""
        start, end = _version_key(id_, 0), _version_key(id_, before)
        if before > 0 and (
            docs := await client.docs.list(
                self._replaced, key_start=start, key_end=end, limit=MAX_IDS, omit_values=True
            )
        ):
            await _succeeds(client.modify(claimant=CLAIMANT, doc_deletes=docs))

    async def insert(self, client: AsyncClient, insert: DocInsert) -> bool:
        """Insert a doc. Return False if a doc with its id already exists."""
        return await _succeeds(client.modify(claimant=CLAIMANT, doc_inserts=[insert]))

    async def delete(self, client: AsyncClient, id_: str) -> None:
        """Delete a doc if it exists."""
        while docs := await client.docs.list(self.namespace, id=id_, omit_values=True):
            if await _succeeds(client.modify(claimant=CLAIMANT, doc_deletes=docs)):
                return


def _version_key(id_: str, version: int) -> str:
    return f"{id_} {version:020d}"  # padded, because keys sort as text


async def _succeeds(request: Coroutine[Any, Any, Modified]) -> bool:
    """Await a modification. Return False if it was refused because of a conflict."""
    try:
        await request
    except DependencyError:
        return False
    return True
