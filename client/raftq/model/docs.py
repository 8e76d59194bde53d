"""Docs: values that are stored alongside the tasks and change atomically with them in one ``modify``.

Docs with the same namespace and key form a doc set, which has one lock and one version. A :class:`Doc` is an immutable
snapshot of a doc at one version of its set.
"""

from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass
from typing import Any, NamedTuple

import msgspec
from msgspec import UNSET, Raw, Struct, UnsetType

from raftq.model.values import cached_value, decode_json, encode_value
from raftq.wire import documents
from raftq.wire.durations import Duration, duration_ms


class DocTarget(NamedTuple):
    """The id of a doc and the version of its set, for ``doc_deletes`` and ``doc_depends`` of ``modify``."""

    namespace: str
    id: str
    version: int


class DocSet(Struct, frozen=True, kw_only=True):
    """The lock of a set of docs, as of one version. ``at`` is the end of its lease, in ms since the epoch."""

    namespace: str
    key: str
    version: int
    claimant: str = ""
    at: int = 0
    docs: int = 0  # how many docs the set has

    def lease(self, *, lease: Duration) -> documents.DocLease:
        """Return a part for ``modify(doc_leases=[…])`` that locks the set for ``lease`` from now.

        A lease of 0 releases the lock.
        """
        return documents.DocLease(
            namespace=self.namespace,
            key=self.key,
            version=self.version,
            lease_ms=duration_ms(lease),
        )

    def depend(self) -> documents.DocDepend:
        """Return a condition for ``modify(doc_depends=[…])``: this set must still have this version."""
        return documents.DocDepend(namespace=self.namespace, key=self.key, version=self.version)


class Doc(Struct, frozen=True, kw_only=True, dict=True):  # ``cached_value`` needs the dict
    """A doc. ``version``, ``claimant`` and ``at`` (the end of the lease) belong to its set."""

    namespace: str
    id: str
    version: int
    key: str
    secondary_key: str = ""
    claimant: str = ""
    at: int = 0
    created: int = 0
    modified: int = 0
    value_json: Raw | UnsetType = msgspec.field(default=UNSET, name="value")
    value_bytes: bytes | UnsetType = msgspec.field(default=UNSET, name="value_b64")

    @cached_value
    def value(self) -> Any:
        """The value: decoded JSON, or bytes. None if it is null, or was left out of the listing."""
        if not isinstance(self.value_bytes, UnsetType):
            return self.value_bytes
        return None if isinstance(self.value_json, UnsetType) else decode_json(self.value_json)

    def delete(self) -> DocTarget:
        """Return a deletion of this doc, for ``modify(doc_deletes=[…])``."""
        return DocTarget(self.namespace, self.id, self.version)

    def depend(self) -> DocTarget:
        """Return a condition for ``modify(doc_depends=[…])``: the doc's set must still have this version."""
        return DocTarget(self.namespace, self.id, self.version)

    def change(self, *, value: object = UNSET, lease: Duration = 0) -> "DocChange":
        """Return a change of this doc, for ``modify(doc_changes=[…])``.

        Without ``lease``, the change also releases your lock on the doc's set.
        """
        return DocChange(self.namespace, self.id, self.version, value, lease_ms=duration_ms(lease))


@dataclass(frozen=True, slots=True)
class DocInsert:
    """A new doc. Without ``id``, it gets a random one. ``value`` is bytes, or any JSON-serializable value."""

    namespace: str
    key: str
    value: object = None
    _: KW_ONLY
    secondary_key: str = ""
    id: str | None = None
    lease: Duration = 0


@dataclass(frozen=True, slots=True)
class DocChange:
    """A new value of a doc; made by :meth:`Doc.change`."""

    namespace: str
    id: str
    version: int
    value: object = UNSET
    _: KW_ONLY
    lease_ms: int = 0


def add_docs(
    request: documents.ModifyRequest,
    max_value_bytes: int,
    inserts: Iterable[DocInsert],
    changes: Iterable[DocChange],
    deletes: Iterable[Doc | DocTarget],
    depends: Iterable[Doc | DocTarget | documents.DocDepend],
    leases: Iterable[documents.DocLease],
) -> None:
    """Fill in the ``doc_*`` lists of a modify request.

    Raises:
        InvalidRequest: a value cannot be encoded as JSON.
        TooLarge: a value is too large.
    """
    if not any((inserts, changes, deletes, depends, leases)):
        return  # fast path: most calls have no docs
    request.doc_inserts = [_insert_document(insert, max_value_bytes) for insert in inserts]
    request.doc_changes = [_change_document(change, max_value_bytes) for change in changes]
    request.doc_deletes = [
        documents.DocTarget(namespace=doc.namespace, id=doc.id, version=doc.version)
        for doc in deletes
    ]
    request.doc_depends = [_depend_document(depend) for depend in depends]
    request.doc_leases = list(leases)


def _insert_document(insert: DocInsert, max_value_bytes: int) -> documents.DocInsert:
    value, value_b64 = encode_value(insert.value, max_value_bytes)
    return documents.DocInsert(
        namespace=insert.namespace,
        key=insert.key,
        secondary_key=insert.secondary_key,
        id=UNSET if insert.id is None else insert.id,
        value=value,
        value_b64=value_b64,
        lease_ms=duration_ms(insert.lease),
    )


def _change_document(change: DocChange, max_value_bytes: int) -> documents.DocChange:
    value, value_b64 = (
        (UNSET, UNSET) if change.value is UNSET else encode_value(change.value, max_value_bytes)
    )
    return documents.DocChange(
        namespace=change.namespace,
        id=change.id,
        version=change.version,
        value=value,
        value_b64=value_b64,
        lease_ms=change.lease_ms,
    )


def _depend_document(depend: Doc | DocTarget | documents.DocDepend) -> documents.DocDepend:
    if isinstance(depend, documents.DocDepend):
        return depend
    return documents.DocDepend(namespace=depend.namespace, id=depend.id, version=depend.version)


def with_doc_value(doc: Doc, part: documents.DocInsert | documents.DocChange) -> Doc:
    """Return ``doc`` with the value from the request ``part``, because replies leave values out."""
    if part.value is UNSET and part.value_b64 is UNSET:
        return doc
    return msgspec.structs.replace(doc, value_json=part.value, value_bytes=part.value_b64)
