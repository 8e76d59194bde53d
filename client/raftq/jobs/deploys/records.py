"""Read and update the records of an app's functions and shared limits, and so decide which code is current.

Workers preserve unknown fields of a record, which a later release of raftq may have written.
"""

import asyncio
import logging
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

import msgspec
from msgspec.structs import replace

from raftq.client.async_client import AsyncClient
from raftq.errors import DependencyError, Overloaded
from raftq.jobs.deploys.declarations import Declaration, FunctionRecord, SettingsInCode
from raftq.jobs.deploys.live_code import LiveCode
from raftq.jobs.deploys.versions import NO_VERSIONS, Check, CodeVersions
from raftq.jobs.held_jobs import MAX_TRIES, RETRY_PAUSE_S
from raftq.model.docs import Doc, DocInsert
from raftq.model.tasks import Modification
from raftq.wire.jobs import record_id
from raftq.wire.live_code import Declared

_log: Final = logging.getLogger("raftq.worker")


@dataclass(frozen=True, slots=True)
class Current:
    """The record of a declaration that is current, and the differing declarations of other code that still runs."""

    record: FunctionRecord
    rivals: Collection[Declared] = ()

    @property
    def has_rival(self) -> bool:
        """Whether other code may still need something that the current code has dropped."""
        return bool(self.rivals) or self._has_unknown_rival

    def is_needed(self, setting: str) -> bool:
        """Return whether other code that may still run has this limit."""
        return self._has_unknown_rival or any(setting in rival.limits for rival in self.rivals)

    @property
    def _has_unknown_rival(self) -> bool:
        return self.record.versions is not None and self.record.versions.unannounced_at > 0


Currents: TypeAlias = dict[Declaration, Current]


class Records:
    """The records of one app, as one worker updates them."""

    def __init__(self, live: LiveCode) -> None:
        self._live = live
        self._has_noted_origins = False

    async def update(
        self, client: AsyncClient, written: SettingsInCode, *, is_steady: bool
    ) -> Currents:
        """Update the records, and return those that this worker may configure, because its code is current.

        ``written`` maps each declaration to the queue settings that this worker has just stored. ``is_steady`` says
        whether the worker has run for a while.
        """
        for _ in range(MAX_TRIES):
            current, change = await self._plan(client, written, is_steady=is_steady)
            try:
                if change.doc_inserts or change.doc_changes:
                    await client.modify(
                        doc_inserts=change.doc_inserts, doc_changes=change.doc_changes
                    )
                self._has_noted_origins = True
            except DependencyError:
                # Another worker has written one of the records since it was read, so pause and try again.
                await asyncio.sleep(RETRY_PAUSE_S)
                continue
            except Overloaded as error:
                namespace = self._live.namespace
                _log.warning("the records of %s will be stored later: %s", namespace, error)
            break
        # If the records are not written, the next periodic check tries again. The limits must not wait for that.
        return current

    async def _plan(
        self, client: AsyncClient, written: SettingsInCode, *, is_steady: bool
    ) -> tuple[Currents, Modification]:
        """Read the records. Return the result of :meth:`update`, and the modification that updates them."""
        now_ms = await client.time()
        namespace = self._live.namespace
        docs = await read_records(client, namespace, [declaration.key for declaration in written])
        # Read this after the records, because code announces itself before it makes itself current.
        running = await self._live.running(client)
        records = {declaration: record_in(docs.get(declaration.key)) for declaration in written}
        is_new_release = any(
            _is_new(declaration, record) for declaration, record in records.items()
        )
        current, inserts, changes = {}, [], []
        for declaration, old in records.items():
            doc = docs.get(declaration.key)
            if declaration.record.external and doc is not None and not old.external:
                continue
            rivals = _rivals_of(declaration, running)
            versions = _versions_of(declaration, old)
            check = Check(
                digest=declaration.digest,
                now_ms=now_ms,
                running={rival.digest for rival in rivals},
                is_announced=self._live.is_announced,
                is_new_release=is_new_release,
                is_steady=is_steady,
                runs_function=not declaration.is_of_other_pool,
                has_current_returned=self._live.has_returned(declaration.key, versions.current),
            )
            record = self._updated(declaration, old, versions.after(check), written[declaration])
            if record.versions is not None and record.versions.current == declaration.digest:
                current[declaration] = Current(record, rivals)
            if doc is None:
                value, id_ = msgspec.to_builtins(record), record_id(declaration.key)
                inserts.append(DocInsert(namespace, key=declaration.key, value=value, id=id_))
            elif record != old:
                changes.append(doc.change(value=_with_unknown_fields(record, doc)))
        return current, Modification(doc_inserts=inserts, doc_changes=changes)

    def _updated(
        self,
        declaration: Declaration,
        old: FunctionRecord,
        versions: CodeVersions,
        written: dict[str, Any],
    ) -> FunctionRecord:
        stored = old.stored | written
        stored = {name: value for name, value in stored.items() if value is not None}
        record = replace(old, versions=versions, stored=stored)
        # Only once, because two releases can have different origins, and would overwrite each other forever.
        if declaration.origin is not None and not self._has_noted_origins:
            record = replace(record, origin=declaration.origin.after(old.origin))
        return declaration.replacing(record) if versions.current == declaration.digest else record


async def read_records(
    client: AsyncClient, namespace: str, keys: Collection[str]
) -> dict[str, Doc]:
    """Return the docs of those records that exist, by key."""
    by_id = {record_id(key): key for key in keys}
    return {by_id[doc.id]: doc for doc in await client.docs.list(namespace, id=by_id)}


def record_in(doc: Doc | None) -> FunctionRecord:
    """Decode a function's record. If the doc is missing or invalid, return a record with default values."""
    with suppress(msgspec.ValidationError):  # other programs can write invalid docs
        if doc is not None:
            return msgspec.convert(doc.value, FunctionRecord)
    return FunctionRecord()


def _versions_of(declaration: Declaration, record: FunctionRecord) -> CodeVersions:
    """Return the versions with which a declaration competes. An implementation ignores those of stubs."""
    is_same_kind = record.external == declaration.record.external
    return record.versions if record.versions and is_same_kind else NO_VERSIONS


def _is_new(declaration: Declaration, record: FunctionRecord) -> bool:
    """Return whether no worker has had this declaration before. A stub says nothing about the app's release."""
    versions = _versions_of(declaration, record)
    is_unseen = versions is NO_VERSIONS or declaration.digest not in versions.seen
    return is_unseen and declaration.summary.implemented


def _rivals_of(
    declaration: Declaration, running: Collection[Mapping[str, Declared]]
) -> list[Declared]:
    own = declaration.summary
    found = filter(None, (declared.get(declaration.key) for declared in running))
    return [
        other
        for other in found
        if other.implemented == own.implemented and other.digest != own.digest
    ]


def _with_unknown_fields(record: FunctionRecord, doc: Doc) -> dict[str, Any]:
    value: dict[str, Any] = msgspec.to_builtins(record)
    if isinstance(doc.value, dict):
        value["versions"] |= _unknown_fields(doc.value.get("versions"), CodeVersions)
    return value | _unknown_fields(doc.value, FunctionRecord)


def _unknown_fields(value: object, struct: type[msgspec.Struct]) -> dict[str, Any]:
    fields = value.items() if isinstance(value, dict) else ()
    return {name: field for name, field in fields if name not in struct.__struct_fields__}
