"""Remember which task has replaced which, so that ``after`` waits for the replacement of a task.

A caller inserts a task with a key, and then a dependent. If another caller replaces the task in between, its id is
missing, which counts as finished. So the dependent would run although neither task has.

The records are in the idempotency table, and expire with its keys. Tasks that have replaced each other form a *chain*.
Each task has a record with the chain's name, and the chain has a record with its latest task. So a lookup takes two
steps, however long the chain is.
"""

from typing import Any, Final

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import NEEDS_RESULT, OptionalFields, after_needs_of
from raftq_cluster.core.outcomes import Modified, Posted
from raftq_cluster.core.rules import AFTER_FOLLOWS_REPLACEMENTS
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.idempotency import FINGERPRINT_BYTES
from raftq_cluster.core.tables.task import Task

# Beyond this, replacements are not remembered, because their records must not crowd out the clients' idempotency keys.
MAX_RECORDS_BYTES: Final = 64 * 2**20
# These begin with a space, so they collide with no client's key and no token's name.
_CHAIN_OF: Final = " chain "
_LATEST_OF: Final = " latest "
OWNER: Final = b" replacements"


def remember(state: State, old: Task, new: Task) -> None:
    """Record that ``new`` has replaced ``old``. If ``old`` had ended or was cancelled, it keeps its dependents."""
    if state.rules < AFTER_FOLLOWS_REPLACEMENTS.log_format or old.has_ended() or old.is_cancelled():
        return
    if state.keys.bytes_by_token.get(OWNER, 0) >= MAX_RECORDS_BYTES:
        return
    chain = _stored_id(state, _CHAIN_OF + old.id)
    if _stored_id(state, _LATEST_OF + chain) != old.id:
        chain = f"{state.index}-{old.id}"  # the id alone is no name, because a client can reuse it
    records = {_CHAIN_OF + task.id: chain for task in (old, new)}
    for key, id_ in (*records.items(), (_LATEST_OF + chain, new.id)):
        # With the queue in its row, a record moves to another shard together with the tasks.
        outcome = Modified(posted=(Posted(id_, True, new.queue.name),))
        state.keys.forget(key)
        state.keys.add(key, bytes(FINGERPRINT_BYTES) + OWNER, state.now_ms, outcome)


def followed(state: State, operation: op.Modify) -> op.Modify:
    """Return the modification with the ids of the latest replacements in each ``after``."""
    if not state.keys.bytes_by_token.get(OWNER):
        return operation
    new_ids = {insert.id for insert in operation.inserts}
    inserts = [_relinked(state, insert, insert.optional, new_ids) for insert in operation.inserts]
    changes = [
        _relinked(state, change, task.shared.optional, new_ids) if (task := state.tasks.get(change.id)) else change
        for change in operation.changes
    ]  # fmt: skip
    return operation._replace(inserts=inserts, changes=changes)


def _relinked(state: State, part: Any, optional: Any, new_ids: set[str]) -> Any:
    """Return an insert or a change that waits for replacements."""
    options = part.options_or_default
    if not options.after:
        return part
    # An insert of the same modification can reuse the id of a replaced task.
    kept = new_ids.intersection(options.after)
    if after_needs_of(optional) == NEEDS_RESULT:  # a replacement's result is of no use to it
        kept.update([id_ for id_ in options.after if id_ in state.tasks])
    after = tuple([id_ if id_ in kept else _latest_of(state, id_) for id_ in options.after])
    return part._replace(options=options._replace(after=after))


def _latest_of(state: State, id_: str) -> str:
    if (task := state.tasks.get(id_)) is not None:
        # A task that was running when it was replaced can still succeed.
        has_succeeded = task.has_ended() and not task.is_cancelled()
        if has_succeeded or not OptionalFields(*task.shared.optional).replaced:
            return id_
    return _stored_id(state, _LATEST_OF + _stored_id(state, _CHAIN_OF + id_)) or id_


def _stored_id(state: State, key: str) -> str:
    receipt = state.keys.receipt(key, state.now_ms)
    return "" if receipt is None else receipt.id
