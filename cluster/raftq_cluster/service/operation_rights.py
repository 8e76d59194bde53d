"""Check whether a token may submit an operation, and bind the operation to that token. Pure.

The queues and namespaces that an operation names are checked here. But only the state machine knows the queue of an
existing task. So changes, deletes, depends and renewals are wrapped in a *guard* (``op.Restricted``), which carries the
token's rights into the log, and :mod:`raftq_cluster.core.handlers.authorization` checks them there. A node that lags
behind therefore cannot be used to evade the check.

An operation's ``key`` is its idempotency key, and its ``mark`` is a fingerprint of the request.
"""

from collections.abc import Callable, Iterator, Sequence
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from raftq_cluster.auth.tokens import Principal
from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core import rights
from raftq_cluster.core.handlers.authorization import forbidden
from raftq_cluster.core.operations import Operation
from raftq_cluster.core.outcomes import Refused
from raftq_cluster.core.rights import EVERYWHERE, Grants, allows, covers

_MARK_BYTES: Final = 8  # the same length as in ``requests``
# The right that each action needs. Ack deletes the task; touch and nack only change its lease.
RIGHT_TO_SETTLE: Final = {
    dialect.ACK: rights.DELETE,
    dialect.TOUCH: rights.CLAIM,
    dialect.NACK: rights.CLAIM,
}


class Caller(NamedTuple):
    """The name and rights of a token."""

    name: str
    grants: Grants  # pairs of a queue pattern and a bit mask of rights
    key_suffix: str = ""  # appended to its idempotency keys (see ``core.operations``)


def claim_refusal(principal: Principal | Caller, claim: op.Claim) -> Refused | None:
    """Return a refusal if the principal may not claim from one of the claim's queues; otherwise None."""
    for queue in claim.queues:
        if not allows(principal.grants, rights.CLAIM, queue):
            return forbidden(rights.CLAIM, queue)
    return None


def _insert_refusal(grants: Grants, inserts: Sequence[op.Insert]) -> Refused | None:
    for insert in inserts:
        right = rights.right_to_insert(insert.queue)
        if not allows(grants, right, insert.queue):
            return forbidden(right, insert.queue)
        if rights.has_steps(insert.value) and not allows(grants, rights.CHANGE, insert.queue):
            return forbidden(rights.CHANGE, insert.queue)
    return None


def _check_claim(caller: Caller, claim: op.Claim) -> Operation | Refused:
    return claim_refusal(caller, claim) or _with_token_key(caller, claim)


def _check_modify(caller: Caller, modify: op.Modify) -> Operation | Refused:
    """Check the inserts. Leave the other parts to a guard, unless the token has their rights in every queue."""
    refused = _insert_refusal(caller.grants, modify.inserts)
    if refused is not None:
        return refused
    needed = 0
    if modify.changes:
        needed |= rights.CHANGE | rights.DELETE | rights.INSERT  # a change may be a move
    if modify.deletes:
        needed |= rights.DELETE
    if modify.depends:
        needed |= rights.READ
    if needed and not has_everywhere(caller.grants, needed):
        return _with_rights_guard(caller, modify)
    return _with_token_key(caller, modify)


def _check_transact(caller: Caller, transact: op.Transact) -> Operation | Refused:
    """Check the inserts and the docs. Leave the parts that name existing tasks to a guard."""
    refused = _insert_refusal(caller.grants, transact.inserts)
    if refused is not None:
        return refused
    for right, namespace in doc_needs(transact.docs):
        if not allows(caller.grants, right, namespace):
            return forbidden(right, namespace)
    if transact.changes or transact.deletes or transact.depends or transact.links:
        return _with_rights_guard(caller, transact)
    return _with_token_key(caller, transact)


def doc_needs(docs: op.DocParts) -> Iterator[tuple[int, str]]:
    """Yield ``(right, namespace)`` for each part of a transaction that concerns docs."""
    for right, parts in (
        (rights.INSERT, docs.inserts),
        (rights.CHANGE, docs.changes),
        (rights.DELETE, docs.deletes),
        (rights.READ, docs.depends),
        (rights.CLAIM, docs.leases),
    ):
        for part in parts:
            yield right, part.namespace


def _check_claim_docs(caller: Caller, claim: op.ClaimDocs) -> Operation | Refused:
    for doc_set in claim.sets:
        if not allows(caller.grants, rights.CLAIM, doc_set.namespace):
            return forbidden(rights.CLAIM, doc_set.namespace)
    task_id, _version, _queue = claim.task
    checked: Any
    # A claim that names a task needs the right to read that task, whose queue only the state machine knows.
    if task_id and not has_everywhere(caller.grants, rights.READ):
        checked = _with_rights_guard(caller, claim)
    else:
        checked = _with_token_key(caller, claim)
    # Add the token's name even without an idempotency key, because locks on empty sets count against the token's share.
    named: Operation = checked if claim.key else checked._replace(key=caller.key_suffix)
    return named


def _check_renew(caller: Caller, renew: op.Renew) -> Operation | Refused:
    if has_everywhere(caller.grants, rights.CLAIM):
        return _with_token_key(caller, renew)
    return _with_rights_guard(caller, renew)


def _check_settle(caller: Caller, settle: dialect.Settle) -> Operation | Refused:
    right = RIGHT_TO_SETTLE[settle.action]
    if not allows(caller.grants, right, settle.queue):
        return forbidden(right, settle.queue)
    return _with_token_key(caller, settle)


def _check_configure(caller: Caller, configure: op.Configure) -> Operation | Refused:
    if not covers(caller.grants, rights.ADMIN, configure.pattern):
        return forbidden(rights.ADMIN, configure.pattern)
    return _with_token_key(caller, configure._replace(claimant=configure.claimant or caller.name))


def _check_change_settings(caller: Caller, change: Any) -> Operation | Refused:
    settings = _check_configure(caller, change.settings)
    if isinstance(settings, Refused):
        return settings
    return _with_token_key(caller, change._replace(settings=settings))


def _check_forget(caller: Caller, forget: op.Forget) -> Operation | Refused:
    return op.Forget(op.FORGET, tuple([key + caller.key_suffix for key in forget.keys]))


CHECKS: Final[dict[int, Callable[[Caller, Any], Operation | Refused]]] = {
    op.CLAIM: _check_claim,
    op.MODIFY: _check_modify,
    op.RENEW: _check_renew,
    dialect.SETTLE: _check_settle,
    op.CONFIGURE: _check_configure,
    op.CHANGE_SETTINGS: _check_change_settings,
    op.FORGET: _check_forget,
    op.TRANSACT: _check_transact,
    op.CLAIM_DOCS: _check_claim_docs,
}
"""For each kind of operation that clients may send, a function that returns it ready for the log, or a refusal."""


def has_everywhere(grants: Grants, wanted: int) -> bool:
    """Return whether the grants have all rights of the bit mask ``wanted`` in every queue."""
    return all(covers(grants, right, EVERYWHERE) for right in rights.NAMES if right & wanted)


def _with_rights_guard(caller: Caller, operation: Any) -> op.Restricted:
    """Wrap an operation with the token's rights, so that the state machine checks them."""
    bare = operation._replace(key="", mark=b"")  # the wrapper carries key and mark
    key, mark = _token_key_and_mark(caller, operation) if operation.key else ("", b"")
    return op.Restricted(op.GUARD, key, mark, tuple(caller.grants), bare)


def _with_token_key(caller: Caller, operation: Any) -> Operation:
    if operation.key:
        key, mark = _token_key_and_mark(caller, operation)
        operation = operation._replace(key=key, mark=mark)
    return operation  # type: ignore[no-any-return] # any kind that has a key


def _token_key_and_mark(caller: Caller, operation: Any) -> tuple[str, bytes]:
    """Bind the key and the mark to the token, so that another token cannot get the stored answer by using that key."""
    mark = blake2b(operation.mark, digest_size=_MARK_BYTES, key=caller.name.encode()).digest()
    return operation.key + caller.key_suffix, mark
