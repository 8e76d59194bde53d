"""Keep clients away from the prefixes that this shard does not serve: those that are moving, or have moved.

The check is in the state machine, so a node with outdated routing cannot evade it. A refused request gets the
error ``unavailable``, which is not stored under the request's idempotency key. So the client can retry until the shard
that owns the prefix executes the request.
"""

from typing import Any

from raftq.wire.names import prefix_of
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import (
    MISSING,
    Claimed,
    DocsClaimed,
    FailedPart,
    Outcome,
    Refused,
    Renewed,
)
from raftq_cluster.core.routing_keys import awaited_by, names_in, parts_of, pattern_of
from raftq_cluster.core.rules import KEEPS_DOC_REFUSALS
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.idempotency import record_key_of
from raftq_cluster.core.tables.store.prefixes import can_match


def moving(name: str) -> Refused:
    """Return the refusal for a queue, namespace or pattern that this shard does not serve."""
    return Refused("unavailable", f"the prefix {prefix_of(name)} is moving to another shard: retry")


def admit(state: State, operation: Any) -> Any:
    """Return the operation to run, or a refusal if it names a prefix that this shard does not serve.

    A worker must keep serving its other queues while one prefix moves. So claims and renewals are filtered instead: the
    queues or tasks that this shard does not serve are left out. Such an operation is refused if nothing is left.
    """
    kind = operation.kind
    if kind == op.RENEW:
        return _admit_renewal(state, operation)
    if kind in (op.CLAIM, op.CLAIM_DOCS, op.WITHDRAW) and (name := _claimed(state, operation)):
        # This request refers to an earlier claim in a prefix that is no longer served here. Refuse it, because only the
        # owning shard knows whether the client still holds what it claimed.
        return moving(name)
    if kind == op.CLAIM:
        return _admit_claim(state, operation)
    return refusal(state, operation) or operation


def refusal(state: State, operation: Any) -> Refused | None:
    """Return a refusal if an operation names a queue, namespace, task or pattern that this shard does not serve."""
    for part in parts_of(operation):
        if state.prefixes.is_closed(part.name):
            return moving(part.name)
        if queue := _closed_queue_of(state, part.id):
            return moving(queue)
    for id_ in sorted(awaited_by(operation)):
        if queue := _closed_queue_of(state, id_):
            return moving(queue)
    if pattern := pattern_of(operation):
        if state.prefixes.is_closed(pattern):
            return moving(pattern)
        # Also refuse a wildcard pattern that can match a moving prefix, because the pattern's settings are being copied
        # to the other shard.
        for prefix in state.prefixes.moving:
            if can_match(pattern, prefix):
                return moving(prefix)
    return None


def _closed_queue_of(state: State, id_: str) -> str:
    """Return the name of a task's queue if this shard does not serve the queue's prefix, and otherwise ""."""
    task = state.tasks.get(id_)
    return task.queue.name if task is not None and state.prefixes.is_closed(task.queue.name) else ""


def _claimed(state: State, operation: Any) -> str:
    """Check whether an operation retries or withdraws a claim whose prefix this shard no longer serves.

    If so, return the affected queue or namespace; otherwise "". The claim is found by the operation's idempotency key.
    """
    record = state.keys.get(record_key_of(operation))
    outcome = None if record is None else record.outcome()
    names = names_in(outcome) if isinstance(outcome, (Claimed, DocsClaimed)) else []
    return next(filter(state.prefixes.is_closed, names), "")


def _admit_claim(state: State, claim: op.Claim) -> op.Claim | Refused:
    queues = tuple([name for name in claim.queues if not state.prefixes.is_closed(name)])
    if claim.queues and not queues:
        return moving(claim.queues[0])
    return claim._replace(queues=queues)


def _admit_renewal(state: State, renew: op.Renew) -> op.Renew | Refused:
    targets = [target for target in renew.targets if not _closed_queue_of(state, target.id)]
    if renew.targets and not targets:
        return moving(_closed_queue_of(state, renew.targets[0].id))
    return renew._replace(targets=targets)


def is_provisional(state: State, refused: Refused) -> bool:
    """Return whether a retry must run again, because a missing task may be in another shard, and may move back here.

    A missing doc cannot be elsewhere, because ``admit`` has checked its namespace.
    """
    if state.rules >= KEEPS_DOC_REFUSALS.log_format:
        of_tasks = tuple([part for part in refused.failed if isinstance(part, FailedPart)])
        refused = refused._replace(failed=of_tasks)
    return misses_tasks(refused)


def misses_tasks(outcome: Outcome) -> bool:
    """Return whether an outcome reports a missing task. Such a task may have moved to another shard."""
    if isinstance(outcome, Renewed):
        return any(lost.reason == MISSING for lost in outcome.lost)
    return isinstance(outcome, Refused) and (
        outcome.code == "task_not_found" or any(part.reason == MISSING for part in outcome.failed)
    )
