"""Handle the two wrappers around operations: ``Restricted`` (a token's rights) and ``WhenFull`` (a full store)."""

from collections.abc import Callable
from typing import Any, Final

from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers import authorization, leases, modification, reads, transaction
from raftq_cluster.core.handlers.doc_claims import claim_docs
from raftq_cluster.core.handlers.growth import growth_bytes
from raftq_cluster.core.outcomes import Outcome, Refused, store_full
from raftq_cluster.core.queries import DryRun
from raftq_cluster.core.state import State


def run_restricted(state: State, operation: op.Restricted) -> Outcome:
    """Check the token's rights, and run the wrapped operation if they allow it.

    A task is *hidden* if the token may not read its queue. The operation treats such a task as missing.
    """
    _, key, _, grants, wrapped = operation
    inner: Any = wrapped  # a plain tuple
    kind = inner[0]
    if kind == op.RENEW:
        hidden = authorization.hidden_targets(state, grants, inner)
        return hidden if isinstance(hidden, Refused) else leases.renew(state, inner, hidden)
    if kind == op.CLAIM_DOCS:
        is_hidden = not authorization.can_see_lease_task(state, grants, inner)
        # Pass on the wrapper's idempotency key, because it names the access token whose quota of locks is charged.
        claim: Any = (kind, key, *inner[2:])
        return claim_docs(state, claim, is_hidden=is_hidden)
    hidden = authorization.hidden_tasks(state, grants, inner)
    if isinstance(hidden, Refused):
        return hidden
    if kind == op.TRANSACT:
        return transaction.transact(state, inner, hidden)
    return modification.refusal(state, inner, hidden) or modification.commit(state, inner)


def run_when_full(state: State, operation: op.WhenFull) -> Outcome:
    """Run the wrapped modification if it does not make the stored data larger, and refuse it otherwise."""
    _, _, _, (limit_name, limit), wrapped = operation
    inner: Any = wrapped  # a modification, which may be inside a ``Restricted``
    kind = inner[0]
    modify = op.unwrap(inner)
    if not op.can_grow(modify) or growth_bytes(state, modify) <= 0:
        return _MODIFICATIONS[kind](state, inner)
    # If the modification would be refused for another reason too, answer with that one, as a store with room would.
    grants = inner[3] if kind == op.RESTRICTED else None  # Restricted.grants
    answer = reads.dry_run(state, DryRun(modify, grants))
    return answer if isinstance(answer, Refused) else store_full(limit_name, limit)


_MODIFICATIONS: Final[dict[int, Callable[[State, Any], Outcome]]] = {
    op.MODIFY: modification.modify,
    op.TRANSACT: transaction.transact,
    op.RESTRICTED: run_restricted,
}
