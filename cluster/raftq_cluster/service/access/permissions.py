"""Authorize an operation: refuse it, or rewrite it for the log in the name of its token. Pure.

The queues and namespaces that an operation names are checked here. But only the state machine knows the queue of an
existing task. So changes, deletes, depends and renewals are wrapped in ``op.Restricted``, which carries the token's
permissions into the log, and :mod:`raftq_cluster.core.handlers.authorization` checks them there. A node that lags
behind therefore cannot be used to evade the check.

An operation's ``key`` is its idempotency key, and its ``fingerprint`` is a hash of the request. In the log, ``key`` has
the form "KEY NAME", which is how the state machine learns the name of the token (see
``core.operations``). Without an idempotency key it stays "", except in a claim of docs, where it becomes " NAME".
"""

from collections.abc import Callable, Iterator, Sequence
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
from raftq_cluster.service.access.worker_data import is_worker_insert, is_worker_namespace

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
    key_suffix: str  # " NAME", appended to its idempotency keys


def tenant_of(principal: Principal) -> str:
    """Return the name under which quotas count a token. That of an operator, who has all permissions, is marked."""
    marker = op.UNLIMITED if _has_everywhere(principal.grants, permissions.ALL) else ""
    return marker + principal.name


def key_suffix_of(principal: Principal) -> str:
    """Return the suffix of a token's idempotency keys."""
    return f" {tenant_of(principal)}"


def claim_refusal(principal: Principal | Caller, claim: op.Claim) -> Refused | None:
    """Return a refusal if the principal may not claim from one of the claim's queues; otherwise None."""
    for queue in claim.queues:
        if not allows(principal.grants, permissions.CLAIM, queue):
            return forbidden(permissions.CLAIM, queue)
    return None


def _insert_refusal(grants: Grants, inserts: Sequence[op.Insert]) -> Refused | None:
    for insert in inserts:
        if not allows(grants, permissions.INSERT, insert.queue):
            return forbidden(permissions.INSERT, insert.queue)
        if is_worker_insert(insert) and not allows(grants, permissions.CHANGE, insert.queue):
            return forbidden(permissions.CHANGE, insert.queue)
    return None


def _authorize_claim(caller: Caller, claim: op.Claim) -> Operation | Refused:
    return claim_refusal(caller, claim) or _with_token_key(caller, claim)


def _authorize_modify(caller: Caller, modify: op.Modify) -> Operation | Refused:
    """Check the inserts. The state machine checks the rest, unless the token has those permissions everywhere."""
    refused = _insert_refusal(caller.grants, modify.inserts)
    if refused is not None:
        return refused
    needed = 0
    if modify.changes:
        # A change may be a move.
        needed |= permissions.CHANGE | permissions.DELETE | permissions.INSERT
    if modify.deletes:
        needed |= permissions.DELETE
    if modify.depends:
        needed |= permissions.READ
    if needed and not _has_everywhere(caller.grants, needed):
        return _restricted(caller, modify)
    return _with_token_key(caller, modify)


def _authorize_transact(caller: Caller, transact: op.Transact) -> Operation | Refused:
    """Check the inserts and the docs. Leave the parts that name or can replace existing tasks to the state machine.

    Unlike a ``Modify``, a transaction with such parts is wrapped even if the token has their permissions everywhere.
    That shortcut only saves work, and most modifications are not transactions.
    """
    refused = _insert_refusal(caller.grants, transact.inserts)
    if refused is not None:
        return refused
    for permission, namespace in permissions_for_docs(transact.docs):
        if not allows(caller.grants, permission, namespace):
            return forbidden(permission, namespace)
    may_replace = any(rule in op.REPLACING_RULES for _, rule in transact.key_rules)
    if transact.changes or transact.deletes or transact.depends or transact.links or may_replace:
        return _restricted(caller, transact)
    return _with_token_key(caller, transact)


def permissions_for_docs(docs: op.DocParts) -> Iterator[tuple[int, str]]:
    """Yield ``(permission, namespace)`` for each part of a transaction that concerns docs."""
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
    checked: Any
    # A claim that names a task needs read permission on that task, whose queue only the state machine knows.
    if task_id and not _has_everywhere(caller.grants, permissions.READ):
        checked = _restricted(caller, claim)
    else:
        checked = _with_token_key(caller, claim)
    if not claim.key:
        # The key " TOKEN" only tells the state machine the token's name. It needs the name because a token can claim
        # only a limited number of doc keys that have no docs.
        checked = checked._replace(key=caller.key_suffix)
    return checked  # type: ignore[no-any-return] # a ClaimDocs or a Restricted


def _authorize_renew(caller: Caller, renew: op.Renew) -> Operation | Refused:
    if _has_everywhere(caller.grants, permissions.CLAIM):
        return _with_token_key(caller, renew)
    return _restricted(caller, renew)


def _authorize_settle(caller: Caller, settle: dialect.Settle) -> Operation | Refused:
    permission = PERMISSION_TO_SETTLE[settle.action]
    if not allows(caller.grants, permission, settle.queue):
        return forbidden(permission, settle.queue)
    return _with_token_key(caller, settle)


def _authorize_configure(caller: Caller, configure: op.Configure) -> Operation | Refused:
    """Check the pattern. If the request names no author (``claimant``), the token is the author."""
    if not covers(caller.grants, permissions.ADMIN, configure.pattern):
        return forbidden(permissions.ADMIN, configure.pattern)
    return _with_token_key(caller, configure._replace(claimant=configure.claimant or caller.name))


def _authorize_change_settings(caller: Caller, change: op.ChangeSettings) -> Operation | Refused:
    """Check the inner settings. The state machine uses only the outer key and fingerprint."""
    settings = _authorize_configure(caller, change.settings)
    if isinstance(settings, Refused):
        return settings
    assert isinstance(settings, op.Configure)
    return _with_token_key(caller, change._replace(settings=settings))


def _authorize_forget(caller: Caller, forget: op.Forget) -> Operation | Refused:
    """Limit the operation to the token's own keys, for which it needs no permission."""
    return op.Forget(op.FORGET, tuple([key + caller.key_suffix for key in forget.keys]))


AUTHORIZERS: Final[dict[int, Callable[[Caller, Any], Operation | Refused]]] = {
    op.CLAIM: _authorize_claim,
    op.MODIFY: _authorize_modify,
    op.RENEW: _authorize_renew,
    dialect.SETTLE: _authorize_settle,
    op.CONFIGURE: _authorize_configure,
    op.CHANGE_SETTINGS: _authorize_change_settings,
    op.FORGET: _authorize_forget,
    op.TRANSACT: _authorize_transact,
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


def _restricted(caller: Caller, operation: Any) -> op.Restricted:
    """Wrap an operation with the token's permissions, so that the state machine checks them."""
    bare = operation._replace(key="", fingerprint=b"")  # the wrapper carries both
    key, fingerprint = _token_key_and_fingerprint(caller, operation) if operation.key else ("", b"")
    return op.Restricted(op.RESTRICTED, key, fingerprint, tuple(caller.grants), bare)


def _with_token_key(caller: Caller, operation: Any) -> Operation:
    if operation.key:
        key, fingerprint = _token_key_and_fingerprint(caller, operation)
        operation = operation._replace(key=key, fingerprint=fingerprint)
    return operation  # type: ignore[no-any-return] # any kind that has a key


def _token_key_and_fingerprint(caller: Caller, operation: Any) -> tuple[str, bytes]:
    """Bind the key and the fingerprint to the token, so that another token cannot use that key to get a replay."""
    if operation.fingerprint == dialect.DEDUPLICATE:  # the state machine must recognize it
        return operation.key + caller.key_suffix, dialect.DEDUPLICATE
    fingerprint = blake2b(
        operation.fingerprint, digest_size=_FINGERPRINT_BYTES, key=caller.name.encode()
    ).digest()
    return operation.key + caller.key_suffix, fingerprint
