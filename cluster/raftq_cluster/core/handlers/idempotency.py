"""Run an operation at most once for its idempotency key.

A client that gets no response retries its request with the same key. So the first outcome is stored under the key, with
a fingerprint, which is a hash of the request. A later request with that key is not run:

- If it has the same fingerprint, it gets the stored outcome. A retried claim gets only those tasks or docs that the
  caller still holds.
- If it has another fingerprint, it is refused.

Error texts are not stored with an outcome, because tracebacks would fill the table. A replay copies each text from the
retried request. If the request has no text, the replay copies it from the task, unless the task has changed since.
``tables/idempotency`` describes the keys.
"""

from collections.abc import Callable, Sequence
from typing import Any

from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers import doc_claims, leases
from raftq_cluster.core.outcomes import (
    STORE_FULL,
    Claimed,
    ClaimReplayed,
    DocsClaimed,
    Modified,
    Outcome,
    Refused,
    Renewed,
    Settled,
    TaskRow,
)
from raftq_cluster.core.positions import CHANGE_OPTIONS
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.idempotency import FINGERPRINT_BYTES, IdempotencyRecord, record_key
from raftq_cluster.core.tables.stored_outcomes import CLAIMED


def run_once(state: State, handler: Callable[[State, Any], Outcome], operation: Any) -> Outcome:
    """Run an operation and store its outcome, or replay the stored outcome if its key is already in use."""
    header = op.header_of(operation)
    key = record_key(header.key, header.token)
    record = state.keys.get(key)
    if record is not None:
        if record.expires_at > state.now_ms:
            return _replay(state, key, record, operation)
        state.keys.forget(key)
    refused = state.keys.refusal(operation, header)
    if refused is not None:
        return refused

    outcome = handler(state, operation)
    # Do not store an empty claim or a temporary refusal. Nothing has changed, and a retry should run again, because it
    # may then find a task or free space.
    is_transient = outcome is leases.NOTHING or (
        type(outcome) is Refused and outcome.code in (STORE_FULL, "unavailable")
    )
    if is_transient or (type(outcome) is Renewed and not outcome.renewed):
        return outcome
    state.keys.add(key, header.fingerprint + header.token.encode(), state.now_ms, outcome)
    return outcome


def _replay(state: State, key: str, record: IdempotencyRecord, operation: Any) -> Outcome:
    """Handle a request whose idempotency key is in use: replay the outcome, or refuse if the request differs."""
    if record.fingerprint_and_token[:FINGERPRINT_BYTES] != op.header_of(operation).fingerprint:
        return Refused("idempotency_key_reused", "the key was used for another request")
    # Mark a claim as retried, because its client gets the tasks now. Without the mark, ``leases.withdraw`` could
    # release these tasks on the grounds that the client's first connection has closed.
    if record.outcome_kind == CLAIMED:
        state.keys.mark_replayed(key)
    outcome = record.outcome()
    if isinstance(outcome, DocsClaimed):
        return doc_claims.replay(state, outcome)
    if isinstance(outcome, Claimed):
        return _still_held(state, outcome)
    return _with_error_texts(state, outcome, operation)


def _with_error_texts(state: State, outcome: Outcome, operation: Any) -> Outcome:
    # ``Settled`` answers a request of the TaskQ protocol. Its responses show no error text, so none is restored.
    if isinstance(outcome, Settled):
        return Settled(outcome.row._replace(err=""))
    if isinstance(outcome, Renewed):
        return outcome._replace(renewed=_with_errors(state, outcome.renewed, ()))
    if isinstance(outcome, Modified):
        inserts, changes = op.inserts_and_changes(operation)
        return outcome._replace(
            inserted=_with_errors(
                state, outcome.inserted, [op.Insert(*insert).err for insert in inserts]
            ),
            changed=_with_errors(
                state, outcome.changed, [_sent_error(change) for change in changes]
            ),
        )
    return outcome


def _sent_error(change: op.Change) -> str | None:
    """Return the error text that a change sets, or None.

    A cancellation gives None, because the error text is ignored if the cancelled task is a started workflow.
    """
    return None if op.ChangeOptions(*change[CHANGE_OPTIONS]).cancel else op.Change(*change).err


def _with_errors(
    state: State, rows: Sequence[TaskRow], sent: Sequence[str | None]
) -> tuple[TaskRow, ...]:
    """Restore the error texts of rows from a stored outcome, which records only whether a row had an error.

    A text comes from ``sent``, the request's error texts by position. If the request set none, the text comes from the
    task, provided that the task has not changed since.
    """
    completed = list(rows)
    for position, row in enumerate(rows):
        if row.err:
            err = sent[position] if position < len(sent) else None
            task = state.tasks.get(row.id)
            if err is None and task is not None and task.version == row.version:
                err = task.shared.err
            completed[position] = row._replace(err=err or "")
    return tuple(completed)


def _still_held(state: State, claimed: Claimed) -> ClaimReplayed:
    """Return those tasks of an earlier claim that are unchanged, and whose lease has not expired.

    The rows come from the current tasks, because stored outcomes have no values. ``modified`` is set to now, because
    callers use ``at - modified`` as the remaining lease time.
    """
    tasks = [state.tasks.get(row.id) for row in claimed.tasks]
    pairs = zip(tasks, claimed.tasks, strict=True)
    unchanged = [task for task, row in pairs if task and task.version == row.version]
    now_ms = state.now_ms
    rows = [task.row()._replace(modified=now_ms) for task in unchanged if task.at > now_ms]
    return ClaimReplayed(tuple(rows))
