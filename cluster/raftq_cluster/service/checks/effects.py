"""Say for each operation of a client which permissions it needs, and which quotas it is charged to. Pure.

``EFFECTS`` is the only such table. The checks for tokens (``access.permissions``), policy agents (``access.opa``) and
storage quotas (``quotas.storage``) all read it.

A new kind of operation cannot skip a check by accident: it is refused until it has an entry, and an entry's fields have
no defaults. The randomized tests in ``scripts/swarm`` compare each entry with what the operation really does to the
state.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple, TypeAlias

from raftq.wire.names import FUNCTIONS_SUFFIX, is_trusted_namespace
from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core.permissions import (
    ADMIN,
    ALL,
    CHANGE,
    CLAIM,
    DELETE,
    EVERYWHERE,
    INSERT,
    READ,
    Grants,
    allows,
    covers,
)
from raftq_cluster.service.checks.node_docs import NODE_NAMESPACES
from raftq_cluster.service.checks.paths import patterns_of, permitted
from raftq_cluster.service.checks.worker_data import protected_queues, writes_owed

Need: TypeAlias = tuple[int, str, bool]
"""A required permission, as ``(permission, name, is_namespace)``.

``name`` is a queue or a namespace. For the permission ``ADMIN``, it is a queue pattern.
"""


class Effects(NamedTuple):
    """What one kind of operation can do. Each field is a function of the operation.

    Attributes:
        needs: the permissions that the operation needs on the queues and namespaces that it names. The result may
            leave out permissions that the client already has.
        may_need: a bit mask of the permissions that can be checked only against the state, for example because the
            operation names a task only by its id. Unless the client has these permissions on all queues, its grants
            go into the log, and the state machine checks them (``core.handlers.guards.authorization``).
        stores_data: whether the operation can increase the storage that a prefix uses.
        stores_keys: whether the operation can add extra records to the table of idempotency keys, such as a record that
            a signal was delivered. The operation's own idempotency key does not count.
    """

    needs: Callable[[Any, Grants], Iterable[Need]]
    may_need: Callable[[Any, Grants], int]
    stores_data: Callable[[Any], bool]
    stores_keys: Callable[[Any], bool]


def _never(_operation: Any) -> bool:
    return False


def doc_needs(permission: int, namespace: str, grants: Grants) -> Iterator[Need]:
    """Yield what is needed to use ``permission`` on the docs of a namespace."""
    if namespace in NODE_NAMESPACES:
        yield ADMIN, EVERYWHERE, False
    yield permission, namespace, True
    app = namespace.removesuffix(FUNCTIONS_SUFFIX)
    if app != namespace and _covers_records_by_accident(grants, permission, app):
        yield permission, f"{app}/*", True


def _covers_records_by_accident(grants: Grants, permission: int, app: str) -> bool:
    """Return whether only patterns such as ``APP/r*`` give a permission on the records of an app's functions.

    Those are meant for some of its queues, but a record decides when the tasks of any of them expire.
    """
    namespace = app + FUNCTIONS_SUFFIX
    stems = [
        grant[0].removesuffix("*") for grant in grants if allows([grant], permission, namespace)
    ]
    return bool(stems) and all(len(f"{app}/") < len(stem) < len(f"{app}/raftq") for stem in stems)


def _claim_docs_needs(claim: op.ClaimDocs, grants: Grants) -> Iterator[Need]:
    for doc_set in claim.sets:
        yield from doc_needs(CLAIM, doc_set.namespace, grants)


def _modify_needs(modify: op.Modify, grants: Grants) -> Iterator[Need]:
    for insert in modify.inserts:
        yield INSERT, insert.queue, False
    for queue in protected_queues(modify, grants):
        yield CHANGE, queue, False
    if writes_owed(modify):
        yield ADMIN, EVERYWHERE, False
    if not modify.more:
        return
    docs = op.docs_of(modify)
    for permission, parts in (
        (INSERT, docs.inserts),
        (CHANGE, docs.changes),
        (DELETE, docs.deletes),
        (READ, docs.depends),
        (CLAIM, docs.leases),
    ):
        for part in parts:
            yield from doc_needs(permission, part.namespace, grants)
    for doc in docs.inserts:
        if is_trusted_namespace(doc.namespace):
            yield from doc_needs(CHANGE, doc.namespace, grants)


def _modify_may_need(modify: op.Modify, _grants: Grants) -> int:
    needed = ALL if modify.more else 0
    for insert in modify.inserts:
        # With options, an insert can wait for or replace an existing task, so it may need any permission.
        if insert.options:
            needed = ALL
    # A change may move its task (``DELETE`` and ``INSERT``), or make it wait for another task (``READ``).
    if modify.changes:
        needed |= CHANGE | DELETE | INSERT | READ
    # Only a holder may correct what its claim has charged to budgets.
    refunds = [change for change in modify.changes if change.options_or_default.snoozes_limit]
    if refunds or op.ids_with_cost(modify):
        needed |= CLAIM
    # Deleting a workflow's child may report an outcome to that workflow, so a delete may also need ``CHANGE``.
    if modify.deletes:
        needed |= DELETE | CHANGE
    if modify.depends:
        needed |= READ
    return needed


def _has_posts(modify: op.Modify) -> bool:
    """Return whether a modification sends signals, which can add records to the table of idempotency keys."""
    return bool(op.more_of(modify).posts)


def _settle_needs(settle: dialect.Settle, _grants: Grants) -> Iterable[Need]:
    return [(DELETE if settle.action == dialect.ACK else CLAIM, settle.queue, False)]


def _settle_may_need(settle: dialect.Settle, grants: Grants) -> int:
    """Return ``CHANGE`` if the state machine may have to check that permission for an ack or nack; otherwise 0.

    ``CHANGE`` is needed if an ack reports a child's outcome to its parent workflow, or if a nack reschedules a task. If
    the token already has ``CHANGE`` on the queue, as most workers do, the state machine has nothing to check.
    """
    return 0 if settle.action == dialect.TOUCH or allows(grants, CHANGE, settle.queue) else CHANGE


def _needs_owner_of_limit(change: op.Configure | op.ChangeSettings, grants: Grants) -> bool:
    """Return whether a change only removes ``uses``, and is allowed only if the caller administers that limit.

    The state machine checks that, because only it knows which limit the queue uses.
    """
    return (
        isinstance(change, op.ChangeSettings)
        and set(change.fields) == {"uses"}
        and not change.settings.uses
        and not covers(grants, ADMIN, change.pattern)
        and any(mask & ADMIN for _, mask in grants)
    )


def _settings_needs(change: op.Configure | op.ChangeSettings, grants: Grants) -> Iterator[Need]:
    if not _needs_owner_of_limit(change, grants):
        yield ADMIN, change.pattern, False
    # The workers of a queue that uses a limit can use up that limit, and snooze it for all its other queues.
    if change.settings.uses:
        yield ADMIN, change.settings.uses, False
    for budget in (change.settings.budgets or "").split():
        yield ADMIN, budget, False


def _group_needs(change: op.PauseGroup | op.ConfigureGroup, grants: Grants) -> Iterator[Need]:
    """Yield the ``admin`` permission that is needed to pause or configure a group.

    If the request names a path (a tree of queues), ``admin`` on some queues of that tree is enough. The state machine
    skips the other queues.
    """
    if not (change.is_path and permitted(patterns_of(change.queue), grants, ADMIN)):
        yield ADMIN, change.queue, False


# The effects of pausing or configuring a group. These operations are not charged to a storage quota, because the tables
# that store them (``core.tables.claim_order.plans`` and ``pauses``) limit their own size.
_OF_GROUP: Final = Effects(
    needs=_group_needs,
    may_need=lambda change, _: ADMIN if change.is_path else 0,
    stores_data=_never,
    stores_keys=_never,
)

EFFECTS: Final[dict[int, Effects]] = {
    op.CLAIM: Effects(
        needs=lambda claim, _: [(CLAIM, queue, False) for queue in claim.queues],
        may_need=lambda _claim, _: 0,
        stores_data=_never,
        stores_keys=_never,
    ),
    op.MODIFY: Effects(
        needs=_modify_needs,
        may_need=_modify_may_need,
        stores_data=op.can_grow,
        stores_keys=_has_posts,
    ),
    op.RENEW: Effects(
        needs=lambda _renew, _: (),
        may_need=lambda _renew, _: CLAIM,
        stores_data=_never,
        stores_keys=_never,
    ),
    dialect.SETTLE: Effects(
        needs=_settle_needs,
        may_need=_settle_may_need,
        stores_data=_never,
        stores_keys=_never,
    ),
    op.CLAIM_DOCS: Effects(
        needs=_claim_docs_needs,
        # A claim that shares the lease of a task needs ``read`` on that task's queue.
        may_need=lambda claim, _: 0 if claim.task is None else READ,
        stores_data=op.can_grow,
        stores_keys=_never,
    ),
    # Queue settings are not charged to a storage quota here. The state machine itself limits how many settings each
    # queue prefix may store (``core.handlers.guards.ceilings``).
    op.CONFIGURE: Effects(
        needs=_settings_needs,
        may_need=lambda _configure, _: 0,
        stores_data=_never,
        stores_keys=_never,
    ),
    op.CHANGE_SETTINGS: Effects(
        needs=_settings_needs,
        may_need=lambda change, grants: ADMIN if _needs_owner_of_limit(change, grants) else 0,
        stores_data=_never,
        stores_keys=_never,
    ),
    op.CONFIGURE_GROUP: _OF_GROUP,
    op.PAUSE_GROUP: _OF_GROUP,
    # ``FORGET`` deletes idempotency keys. It needs no permission, because it affects only the keys that belong to the
    # client's own access token.
    op.FORGET: Effects(
        needs=lambda _forget, _: (),
        may_need=lambda _forget, _: 0,
        stores_data=_never,
        stores_keys=_never,
    ),
}
"""The effects of each kind of operation that clients may send."""
