"""Turn request documents into the parts of operations that concern docs; see :mod:`raftq_cluster.service.requests`.

A *set* is all docs with the same namespace and key. They are claimed together.
"""

from raftq.wire import documents as wire
from raftq.wire.formats import Format
from raftq_cluster.core import operations as op
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.names import check_doc_key, check_id, check_namespace
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.values import none_if_unset, value_of


def count_doc_parts(document: wire.ModifyRequest) -> int:
    """Return how many parts of a modify request concern docs."""
    parts = len(document.doc_inserts) + len(document.doc_changes) + len(document.doc_deletes)
    return parts + len(document.doc_depends) + len(document.doc_leases)


def doc_parts_of(document: wire.ModifyRequest, limits: Limits, fmt: Format) -> op.DocParts:
    """Validate and convert the parts of a modify request that concern docs.

    Raises:
        Refusal: ``invalid`` or ``too_large``.
    """
    return op.DocParts(
        inserts=[
            _insert_of(insert, f"doc_inserts[{position}]", limits, fmt)
            for position, insert in enumerate(document.doc_inserts)
        ],
        changes=[
            _change_of(change, f"doc_changes[{position}]", limits, fmt)
            for position, change in enumerate(document.doc_changes)
        ],
        deletes=[
            _target_of(target, f"doc_deletes[{position}]")
            for position, target in enumerate(document.doc_deletes)
        ],
        depends=[
            _depend_of(depend, f"doc_depends[{position}]")
            for position, depend in enumerate(document.doc_depends)
        ],
        leases=[
            _lease_of(lease, f"doc_leases[{position}]")
            for position, lease in enumerate(document.doc_leases)
        ],
    )


def check_set(namespace: str, key: str, path: str) -> None:
    """Validate the namespace and key that identify a set of docs. Raises as :func:`doc_parts_of`."""
    check_namespace(namespace, f"{path}.namespace")
    check_doc_key(key, f"{path}.key")


def _insert_of(document: wire.DocInsert, path: str, limits: Limits, fmt: Format) -> op.DocInsert:
    check_set(document.namespace, document.key, path)
    check_doc_key(document.secondary_key, f"{path}.secondary_key")
    id_ = none_if_unset(document.id)
    if id_ is not None:
        check_id(id_, f"{path}.id")
    value, kind = value_of(document.value, document.value_b64, path, limits, fmt)
    return op.DocInsert(
        namespace=document.namespace,
        key=document.key,
        secondary_key=document.secondary_key,
        id=id_ or "",  # "": ``requests.with_ids`` generates one
        arrival=_arrival_of(document.lease_ms),
        ms=document.lease_ms,
        value=value or b"",
        kind=kind,
    )


def _change_of(document: wire.DocChange, path: str, limits: Limits, fmt: Format) -> op.DocChange:
    target = _target_of(document, path)
    value, kind = value_of(document.value, document.value_b64, path, limits, fmt)
    return op.DocChange(
        namespace=target.namespace,
        id=target.id,
        version=target.version,
        arrival=_arrival_of(document.lease_ms),
        ms=document.lease_ms,
        value=value,
        kind=kind,
    )


def _target_of(document: wire.DocTarget | wire.DocChange, path: str) -> op.DocTarget:
    check_namespace(document.namespace, f"{path}.namespace")
    check_id(document.id, f"{path}.id")
    return op.DocTarget(document.namespace, document.id, document.version)


def _depend_of(document: wire.DocDepend, path: str) -> op.DocTarget:
    id_, key = none_if_unset(document.id), none_if_unset(document.key)
    if (id_ is None) == (key is None):
        raise Refusal("invalid", "either id or key must be given", field=path)
    check_set(document.namespace, key or "", path)  # with an id, this checks only the namespace
    if id_ is not None:
        check_id(id_, f"{path}.id")
    return op.DocTarget(document.namespace, id=id_ or "", version=document.version, key=key or "")


def _lease_of(document: wire.DocLease, path: str) -> op.SetLease:
    check_set(document.namespace, document.key, path)
    arrival = _arrival_of(document.lease_ms)
    return op.SetLease(
        document.namespace, document.key, document.version, arrival, ms=document.lease_ms
    )


def _arrival_of(lease_ms: int) -> int:
    """Return ``LEASE`` to hold the set of docs afterwards, or ``KEEP``, which for docs releases the set."""
    return op.LEASE if lease_ms else op.KEEP
