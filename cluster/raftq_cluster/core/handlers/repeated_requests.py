"""Answer a request whose idempotency key is already in use, without running the request again.

The request is a repetition if it has the fingerprint that is stored with the key (see ``tables/idempotency``). Then it
gets the stored outcome. Only a claim gets less, if the caller has lost some of the tasks or docs meanwhile.
"""

from raftq_cluster.core.handlers import doc_claims
from raftq_cluster.core.outcomes import Claimed, ClaimReplayed, DocsClaimed, Outcome, Refused
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.idempotency import FINGERPRINT_BYTES, IdempotencyRecord
from raftq_cluster.core.tables.stored_outcomes import CLAIMED


def answer(state: State, key: str, record: IdempotencyRecord, fingerprint: bytes) -> Outcome:
    """Return the answer to a request that has found ``record`` under ``key``, or refuse it if it is no repetition."""
    stored = record.fingerprint_and_token  # version 1 of the rules stores only the fingerprint
    is_repetition = stored == fingerprint or (
        state.rules >= 2 and stored[:FINGERPRINT_BYTES] == fingerprint
    )
    if not is_repetition:
        return Refused("idempotency_key_reused", "the key was used for another request")
    if state.rules >= 3 and record.outcome_kind == CLAIMED:  # earlier rules have no ``Withdraw``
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
    if state.rules < 2:  # also returns tasks whose lease has expired, and keeps ``modified``
        return ClaimReplayed(tuple([task.row() for task in unchanged]))
    now_ms = state.now_ms
    rows = [task.row()._replace(modified=now_ms) for task in unchanged if task.at > now_ms]
    return ClaimReplayed(tuple(rows))
