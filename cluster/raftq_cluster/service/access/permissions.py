"""Authorize an operation: refuse it, or rewrite it for the log in the name of its token. Pure.

The queues and namespaces that an operation names are checked here. But only the state machine knows the queue of an
existing task. So the header of changes, deletes, depends and renewals carries the token's permissions into the log, and
:mod:`raftq_cluster.core.handlers.authorization` checks them there. A node that lags behind therefore cannot be used to
evade the check.
"""

from collections.abc import Callable, Iterator
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from raftq_cluster.auth.tokens import Principal
from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core import permissions
from raftq_cluster.core.handlers.authorization import forbidden
from raftq_cluster.core.operations import Operation
from raftq_cluster.core.outcomes import Refused
from raftq_cluster.core.permissions import EVERYWHERE, Grants, allows, covers
from raftq_cluster.service.access.worker_data import is_worker_namespace, protected_queues

_FINGERPRINT_BYTES: Final = 8  # the same length as in ``requests``
# The permission that each action needs. Ack deletes the task; touch and nack only change its lease.
PERMISSION_TO_SETTLE: Final = {
    dialect.ACK: permissions.DELETE,
    dialect.TOUCH: permissions.CLAIM,
    dialect.NACK: permissions.CLAIM,
}


class Caller(NamedTuple):
    """The name and permissions of a token."""

    name: str
    grants: Grants  # pairs of a queue pattern and a bit mask of permissions
    tenant: str  # ``tenant_of`` the token, for ``Header.token``


def tenant_of(principal: Principal) -> str:
    """Return the name under which quotas count a token. That of an operator, who has all permissions, is marked."""
    marker = op.UNLIMITED if _has_everywhere(principal.grants, permissions.ALL) else ""
    return marker + principal.name


def claim_refusal(principal: Principal | Caller, claim: op.Claim) -> Refused | None:
    """Return a refusal if the principal may not claim from one of the claim's queues; otherwise None."""
    for queue in claim.queues:
        if not allows(principal.grants, permissions.CLAIM, queue):
            return forbidden(permissions.CLAIM, queue)
    return None


def _destination_refusal(grants: Grants, modify: op.Modify) -> Refused | None:
    for insert in modify.inserts:
        if not allows(grants, permissions.INSERT, insert.queue):
            return forbidden(permissions.INSERT, insert.queue)
    queue = next(protected_queues(modify, grants), None)
    return None if queue is None else forbidden(permissions.CHANGE, queue)


def _authorize_claim(caller: Caller, claim: op.Claim) -> Operation | Refused:
    return claim_refusal(caller, claim) or (_signed(caller, claim) if claim.header else claim)


def _authorize_modify(caller: Caller, modify: op.Modify) -> Operation | Refused:
    """Check the inserts and the docs. The state machine checks the rest, unless the token may do that everywhere."""
    refused = _destination_refusal(caller.grants, modify)
    if refused is not None:
        return refused
    needed = 0
    if modify.more:
        for permission, namespace in permissions_for_docs(op.docs_of(modify)):
            if not allows(caller.grants, permission, namespace):
                return forbidden(permission, namespace)
        needed = permissions.ALL
    for insert in modify.inserts:
        if insert.options:  # it may wait for a task, or replace one
            needed = permissions.ALL
    if modify.changes:  # one may be a move, or wait for a task
        needed |= permissions.CHANGE | permissions.DELETE | permissions.INSERT | permissions.READ
    if modify.deletes:  # one may give a child its outcome
        needed |= permissions.DELETE | permissions.CHANGE
    if modify.depends:
        needed |= permissions.READ
    return _signed(caller, modify, needed)


def permissions_for_docs(docs: op.DocParts) -> Iterator[tuple[int, str]]:
    """Yield ``(permission, namespace)`` for each part of a modification that concerns docs."""
    for permission, parts in (
        (permissions.INSERT, docs.inserts),
        (permissions.CHANGE, docs.changes),
        (permissions.DELETE, docs.deletes),
        (permissions.READ, docs.depends),
        (permissions.CLAIM, docs.leases),
    ):
        for part in parts:
            yield permission, part.namespace
    for insert in docs.inserts:
        if is_worker_namespace(insert.namespace):
            yield permissions.CHANGE, insert.namespace


def _authorize_claim_docs(caller: Caller, claim: op.ClaimDocs) -> Operation | Refused:
    for doc_set in claim.sets:
        if not allows(caller.grants, permissions.CLAIM, doc_set.namespace):
            return forbidden(permissions.CLAIM, doc_set.namespace)
    task_id, _version, _queue = claim.task
    # A claim that names a task needs read permission on that task, whose queue only the state machine knows.
    return _signed(caller, claim, permissions.READ if task_id else 0)


def _authorize_renew(caller: Caller, renew: op.Renew) -> Operation | Refused:
    return _signed(caller, renew, permissions.CLAIM)


def _authorize_settle(caller: Caller, settle: dialect.Settle) -> Operation | Refused:
    permission = PERMISSION_TO_SETTLE[settle.action]
    if not allows(caller.grants, permission, settle.queue):
        return forbidden(permission, settle.queue)
    return _signed(caller, settle) if settle.header else settle


def _authorize_configure(caller: Caller, configure: op.Configure) -> Operation | Refused:
    """Check the pattern. If the request names no author (``claimant``), the token is the author."""
    if not covers(caller.grants, permissions.ADMIN, configure.pattern):
        return forbidden(permissions.ADMIN, configure.pattern)
    return _signed(caller, configure._replace(claimant=configure.claimant or caller.name))


def _authorize_change_settings(caller: Caller, change: op.ChangeSettings) -> Operation | Refused:
    """Check the inner settings. The state machine uses only the outer header."""
    settings = _authorize_configure(caller, change.settings)
    if isinstance(settings, Refused):
        return settings
    assert isinstance(settings, op.Configure)
    return _signed(caller, change._replace(settings=settings))


def _authorize_forget(caller: Caller, forget: op.Forget) -> Operation | Refused:
    """Limit the operation to the token's own keys, for which it needs no permission."""
    return _signed(caller, forget)


AUTHORIZERS: Final[dict[int, Callable[[Caller, Any], Operation | Refused]]] = {
    op.CLAIM: _authorize_claim,
    op.MODIFY: _authorize_modify,
    op.RENEW: _authorize_renew,
    dialect.SETTLE: _authorize_settle,
    op.CONFIGURE: _authorize_configure,
    op.CHANGE_SETTINGS: _authorize_change_settings,
    op.FORGET: _authorize_forget,
    op.CLAIM_DOCS: _authorize_claim_docs,
}
"""For each kind of operation that clients may send, a function that returns it ready for the log, or a refusal."""


def _has_everywhere(grants: Grants, wanted: int) -> bool:
    """Return whether the grants have all permissions of the bit mask ``wanted`` in every queue."""
    return all(
        covers(grants, permission, EVERYWHERE)
        for permission in permissions.NAMES
        if permission & wanted
    )


def _signed(caller: Caller, operation: Any, needed: int = 0) -> Operation:
    """Return an operation whose header names the token.

    The header also gets the token's permissions, unless it has those in the bit mask ``needed`` everywhere. The
    fingerprint is bound to the token, so that another token cannot use the idempotency key to get a replay.
    """
    key, fingerprint, _, _, by, _ = op.header_of(operation)
    if key and fingerprint != dialect.DEDUPLICATE:  # the state machine must recognize that one
        secret = caller.name.encode()
        fingerprint = blake2b(fingerprint, digest_size=_FINGERPRINT_BYTES, key=secret).digest()
    is_restricted = needed and not _has_everywhere(caller.grants, needed)
    grants = tuple(caller.grants) if is_restricted else None
    header = op.RequestHeader(
        key=key, fingerprint=fingerprint, token=caller.tenant, grants=grants, by=by
    )
    signed: Operation = op.replace_header(operation, header)
    return signed
