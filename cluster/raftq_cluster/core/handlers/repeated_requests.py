"""Run an operation at most once for its idempotency key.

A client that gets no answer sends its request again, with the same key. So the first outcome is stored under the key,
with a *fingerprint*, which is a hash of the request. A later request with that key is not run:

- If it has the same fingerprint, it gets the stored outcome. A repeated claim gets only those tasks or docs that the
  caller still holds.
- If it has another fingerprint, it is refused.

Each access token has its own keys. An operation then carries the *full key* "KEY TOKEN",
such as "order-7 shop", and the record has the token's name behind the fingerprint (see ``tables/idempotency``).
"""

from collections.abc import Callable
from typing import Any

from raftq_cluster.core.handlers import doc_claims, leases
from raftq_cluster.core.outcomes import (
    STORE_FULL,
    Claimed,
    ClaimReplayed,
    DocsClaimed,
    Outcome,
    Refused,
    Renewed,
)
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.idempotency import FINGERPRINT_BYTES, IdempotencyRecord
from raftq_cluster.core.tables.stored_outcomes import CLAIMED


def run_once(state: State, handler: Callable[[State, Any], Outcome], operation: Any) -> Outcome:
    """Run an operation and store its outcome, or answer from the record if its key is already in use."""
    full_key, fingerprint = operation[1], operation[2]
    if " " not in full_key:
        key, token_name, record = full_key, b"", state.keys.get(full_key)
    elif full_key[0] == " ":
        # The client sent no key. A claim of docs names its token anyway, because each token has a quota of locks.
        return handler(state, operation)
    else:
        key, token_name, record = state.keys.find(full_key, fingerprint)

    if record is not None:
        if record.expires_at > state.now_ms:
            return _answer_from_record(state, key, record, fingerprint)
        state.keys.forget(key)
    no_room = state.keys.refusal(operation)
    if no_room is not None:
        return no_room

    outcome = handler(state, operation)
    # These outcomes changed nothing. They are not stored, so that a retry can find a task, or room in the store.
    is_transient = outcome is leases.NOTHING or (
        type(outcome) is Refused and outcome.code == STORE_FULL
    )
    if is_transient or (type(outcome) is Renewed and not outcome.renewed):
        return outcome
    state.keys.add(key, fingerprint + token_name, state.now_ms, outcome)
    return outcome


def _answer_from_record(
    state: State, key: str, record: IdempotencyRecord, fingerprint: bytes
) -> Outcome:
    """Return the stored outcome for a repeated request, and a refusal for any other request."""
    if record.fingerprint_and_token[:FINGERPRINT_BYTES] != fingerprint:
        return Refused("idempotency_key_reused", "the key was used for another request")
    # A node releases the tasks of a claim whose client has disconnected (``leases.withdraw``). This
    # client has come back and gets the tasks now, so they must not be released any more.
    if record.outcome_kind == CLAIMED:
        state.keys.note_repeated(key)
    outcome = record.outcome()
    if isinstance(outcome, DocsClaimed):
        return doc_claims.replay(state, outcome)
    return _still_held(state, outcome) if isinstance(outcome, Claimed) else outcome


def _still_held(state: State, claimed: Claimed) -> ClaimReplayed:
    """Return those tasks of an earlier claim that are unchanged, and whose lease has not expired.

    The rows come from the current tasks, because stored outcomes have no values. ``modified`` is set to now, because
    callers take ``at - modified`` for the time that is left of the lease.
    """
    tasks = [state.tasks.get(row.id) for row in claimed.tasks]
    pairs = zip(tasks, claimed.tasks, strict=True)
    unchanged = [task for task, row in pairs if task and task.version == row.version]
    now_ms = state.now_ms
    rows = [task.row()._replace(modified=now_ms) for task in unchanged if task.at > now_ms]
    return ClaimReplayed(tuple(rows))
