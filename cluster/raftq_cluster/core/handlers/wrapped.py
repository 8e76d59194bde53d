"""Run an operation that the service has put into a wrapper, if the wrapper's condition holds.

- ``Restricted`` carries the permissions of an access token that does not have all permissions. The operation runs if
  these permissions allow it; see ``authorization``.
- ``WhenFull`` says that the store has reached a size limit. The operation runs if it does not make the data larger.

A ``WhenFull`` can contain a ``Restricted``. All of them arrive as plain tuples, so their fields are read by position.
"""

from collections.abc import Callable
from typing import Any, Final

from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers import authorization, leases, modification, reads, transaction
from raftq_cluster.core.handlers.doc_claims import claim_docs
from raftq_cluster.core.handlers.growth import growth_bytes
from raftq_cluster.core.outcomes import Outcome, Refused, store_full
from raftq_cluster.core.queries import DryRun
from raftq_cluster.core.state import State


def run_restricted(state: State, wrapper: op.Restricted) -> Outcome:
    """Run the wrapped renewal, claim of docs, transaction or modification with the token's permissions.

    A task is *hidden* if the token may not read its queue. The operation treats such a task as missing. The service has
    already checked the permissions on the namespaces of docs, because that needs no state.
    """
    grants = wrapper[3]  # Restricted.grants
    operation: Any = wrapper[4]  # Restricted.operation
    kind = operation[0]
    if kind == op.RENEW:
        hidden = authorization.check_renewal(state, grants, operation)
        return hidden if isinstance(hidden, Refused) else leases.renew(state, operation, hidden)
    if kind == op.CLAIM_DOCS:
        is_hidden = not authorization.can_see_lease_task(state, grants, operation)
        # Position 1 of both tuples is "KEY TOKEN": the idempotency key and the name of the access token. Only the
        # wrapper's is valid, and ``claim_docs`` needs the name to count the locks of each token.
        with_token: Any = (kind, wrapper[1], *operation[2:])
        return claim_docs(state, with_token, is_hidden=is_hidden)
    hidden = authorization.check_modification(state, grants, operation)
    if isinstance(hidden, Refused):
        return hidden
    if kind == op.TRANSACT:
        return transaction.transact(state, operation, hidden)
    # A ``Modify``. These are the two steps of ``modification.modify``, whose fast paths know no hidden tasks.
    return modification.refusal(state, operation, hidden) or modification.commit(state, operation)


def run_when_full(state: State, wrapper: op.WhenFull) -> Outcome:
    """Run the wrapped modification if it does not make the stored data larger, and refuse it otherwise."""
    limit_name, limit = wrapper[3]  # WhenFull.limit
    operation: Any = wrapper[4]  # WhenFull.operation
    kind = operation[0]
    modify = op.unwrap(operation)  # without the ``Restricted``, if there is one
    if not op.can_grow(modify) or growth_bytes(state, modify) <= 0:
        return _HANDLERS_WHEN_FULL[kind](state, operation)
    # Any other reason to refuse the modification takes precedence, as in a store that is not full.
    grants = operation[3] if kind == op.RESTRICTED else None  # Restricted.grants
    outcome = reads.dry_run(state, DryRun(modify, grants))
    return outcome if isinstance(outcome, Refused) else store_full(limit_name, limit)


_HANDLERS_WHEN_FULL: Final[dict[int, Callable[[State, Any], Outcome]]] = {
    op.MODIFY: modification.modify,
    op.TRANSACT: transaction.transact,
    op.RESTRICTED: run_restricted,
}
