"""Find out which code still has a running worker.

Workers with equal declarations share one doc (``wire/live_code``), and each lists the app's docs every ``POLL_S``.
Nobody writes, unless the code of two docs *competes*, as during a deploy. Then one worker of each touches its doc in
every poll, and a competing doc that is unchanged in ``MAX_SILENT_POLLS`` polls in a row is deleted.

A worker counts its own successful polls, and not time, so that an outage of the cluster makes no code look dead. Code
does look dead if only its own workers are cut off, or their event loops are blocked. They then insert the doc again.
"""

from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from raftq.client.async_client import AsyncClient
from raftq.errors import DependencyError, Overloaded, PermissionDenied, RaftqError
from raftq.jobs.deploys.declarations import Declaration, digest_of_parts
from raftq.model.docs import Doc, DocInsert
from raftq.wire.live_code import KEY_END, KEY_START, Code, Declared, code_of

POLL_S: Final = 3.0
MAX_SILENT_POLLS: Final = 4
# Workers that exit after a few seconds cannot count polls. A starting worker takes code for dead if its doc was silent
# for this long, while earlier workers have touched the worker's own.
STALE_MS: Final = 240_000


class _Presence(NamedTuple):
    """Identifies a doc from its insert to its deletion."""

    id: str
    created: int


@dataclass(slots=True)
class _Watched:
    code: Code
    version: int
    silent_polls: int = 0


class LiveCode:
    """The running code of one app, as one worker sees it."""

    def __init__(self, namespace: str, own: Collection[Declaration]) -> None:
        self.namespace = namespace
        self._own = Code(declared={declaration.key: declaration.summary for declaration in own})
        self._id = digest_of_parts(self._own.declared)
        self._watched: dict[_Presence, _Watched] = {}
        # The ids and modification times of the silent docs that the token may not delete.
        self._gone = set[tuple[str, int]]()
        self._competing = set[_Presence]()  # at the last successful poll
        self._arrivals = Counter[str]()  # by id
        self._returned = set[tuple[str, str]]()  # keys and digests
        self._written_version: int | None = None  # of the own doc, after this worker's last touch
        self.is_announced = False
        """Whether the doc of this worker's code is stored."""

    async def running(self, client: AsyncClient) -> list[dict[str, Declared]]:
        """Return the declarations of all other code that may still run."""
        docs = await self._list(client, omit_values=False)
        return [_code_in(doc).declared for doc in docs.values() if doc.id != self._id]

    def has_returned(self, key: str, digest: str) -> bool:
        """Return whether this worker has seen the code with this declaration stop, and then start again."""
        return (key, digest) in self._returned

    async def poll(self, client: AsyncClient) -> bool:
        """Show that this code runs, and remove code that does not. Return whether a rival has started or stopped."""
        began_s = client.clock.monotonic()
        try:
            competing = await self._poll(client)
        except RaftqError:
            self._restart_count()
            raise
        if client.clock.monotonic() - began_s > POLL_S:
            self._restart_count()
        before, self._competing = self._competing, competing
        return competing != before

    def _restart_count(self) -> None:
        """Forget the silence so far, because the other workers may not have reached the cluster either."""
        for watched in self._watched.values():
            watched.silent_polls = 0

    async def _poll(self, client: AsyncClient) -> set[_Presence]:
        """Return the rivals that remain. If there are any, add the own doc, whose insert they have to notice."""
        is_first = not self._arrivals
        docs = await self._list(client, omit_values=not is_first)
        if not is_first and docs.keys() - self._watched.keys():
            docs = await self._list(client, omit_values=False)
        own = next((doc for doc in docs.values() if doc.id == self._id), None)
        if own is None:
            await self._insert(client)
        self.is_announced = True
        self._watch(docs)
        rivals = {
            presence: doc
            for presence, doc in docs.items()
            if doc is not own and self._own.competes_with(self._watched[presence].code)
        }
        if own is None:
            self._restart_count()  # the others have had no reason to touch their docs
        elif rivals:
            if is_first or self._watched[_presence_of(own)].silent_polls:
                await self._touch(client, own)
            for presence, doc in rivals.items():
                is_stale = is_first and own.modified - max(own.created, doc.modified) > STALE_MS
                if is_stale or self._watched[presence].silent_polls >= MAX_SILENT_POLLS:
                    await self._remove(client, doc)
        competing = rivals.keys() & self._watched.keys()
        return competing | {_presence_of(own)} if competing and own else competing

    def _watch(self, docs: dict[_Presence, Doc]) -> None:
        """Count the silent polls of each doc. Those that are new must have their values."""
        before, self._watched = self._watched, {}
        for presence, doc in docs.items():
            watched = before.get(presence) or self._note_arrival(doc)
            is_silent = presence in before and watched.version == doc.version
            silent_polls = watched.silent_polls + 1 if is_silent else 0
            self._watched[presence] = _Watched(watched.code, doc.version, silent_polls)

    def _note_arrival(self, doc: Doc) -> _Watched:
        code = _code_in(doc)
        digests = {(key, declared.digest) for key, declared in code.declared.items()}
        self._arrivals[doc.id] += 1
        if self._arrivals[doc.id] > 1:
            self._returned |= digests
        else:
            self._returned -= digests
        return _Watched(code, doc.version)

    async def _insert(self, client: AsyncClient) -> None:
        self.is_announced = False
        insert = DocInsert(self.namespace, KEY_START + self._id, self._value(client), id=self._id)
        with suppress(DependencyError):  # another worker was faster
            await client.modify(doc_inserts=[insert])

    async def _touch(self, client: AsyncClient, own: Doc) -> None:
        """Change the version of the own doc. Also write this worker's name into it, if there is room."""
        with suppress(DependencyError):  # another worker was faster
            value = UNSET if own.version == self._written_version else self._value(client)
            try:
                reply = await client.modify(doc_changes=[own.change(value=value)])
            except Overloaded:
                reply = await client.modify(doc_changes=[own.change()])
            self._written_version = reply.docs_changed[0].version
            self._watched[_presence_of(own)].version = self._written_version

    async def _remove(self, client: AsyncClient, doc: Doc) -> None:
        try:
            await client.modify(doc_deletes=[doc])
        except DependencyError:
            return  # the code has answered after all, or another worker was faster
        except PermissionDenied:
            self._gone.add((doc.id, doc.modified))
        del self._watched[_presence_of(doc)]

    def _value(self, client: AsyncClient) -> object:
        return msgspec.to_builtins(replace(self._own, worker=client.claimant))

    async def _list(self, client: AsyncClient, *, omit_values: bool) -> dict[_Presence, Doc]:
        docs = await client.docs.list(
            self.namespace, key_start=KEY_START, key_end=KEY_END, omit_values=omit_values
        )
        return {_presence_of(doc): doc for doc in docs if (doc.id, doc.modified) not in self._gone}


def _presence_of(doc: Doc) -> _Presence:
    return _Presence(doc.id, doc.created)


def _code_in(doc: Doc) -> Code:
    return code_of(doc.value_json or b"")
