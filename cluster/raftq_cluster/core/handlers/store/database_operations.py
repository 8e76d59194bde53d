"""The two operations that only the PostgreSQL backend writes to the log. Clients cannot request them."""

from typing import Final

from raftq.wire.names import dead_letter_queue, work_queue_of
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import key_of, with_fields
from raftq_cluster.core.handlers import modify, modify_parts, undo
from raftq_cluster.core.handlers.jobs import task_keys
from raftq_cluster.core.operations import DELAY, Change, Insert, InsertCommitted, SkipSerials
from raftq_cluster.core.outcomes import Done, Outcome, Refused
from raftq_cluster.core.rules import SQL_REPLACES_FAILED, SQL_REPLACES_OWN
from raftq_cluster.core.state import State
from raftq_cluster.core.transitions import endings, lifecycle

_DONE: Final = Done()


def insert_committed(state: State, operation: InsertCommitted) -> Outcome:
    """Insert tasks that applications have enqueued with SQL, inside their own PostgreSQL transactions.

    Those transactions are already committed, so a conflict cannot be reported to the application. Instead:

    - A task whose id or key is in use is dropped as a duplicate.
    - If it has a key rule, it replaces a failed or cancelled task, as in a modification. Log format 1 ignores the rule.
    - If a modification would be refused, for example because the key's task is in another group, the new task is
      dead-lettered, without its key.
    """
    has_key_rules = state.rules >= SQL_REPLACES_FAILED.log_format
    for insert in operation.inserts:
        if insert.id in state.tasks:
            continue
        old = state.task_keys.latest(insert.queue, key_of(insert.optional))
        if old is not None and undo.yields_key(old):
            endings.free_key(state, old)
        if not state.task_keys.is_in_use(insert.queue, key_of(insert.optional)):
            lifecycle.insert(state, insert, claimant="")
        elif has_key_rules and insert.options_or_default.key_rule != op.FAIL:
            if error := _replace_failed(state, insert):
                _insert_dead_letter(state, insert, error)
        elif conflict := task_keys.group_conflict(state, insert):
            _insert_dead_letter(state, insert, conflict)
    return _DONE


def _replace_failed(state: State, insert: Insert) -> str:
    """Apply an insert with the rule ``replace_failed``. Return why it was refused, or "".

    The rule ``KEEP_OLD`` says that the application's role lacks the permission to replace a dead letter.
    """
    options = insert.options_or_default
    replacing = insert._replace(options=options._replace(key_rule=op.REPLACE_FAILED))
    operation = op.Modify(None, "", [replacing])
    old = task_keys.plan(state, operation).replaced.get(0)
    if old is not None and not old.is_cancelled():
        if options.key_rule == op.KEEP_OLD:
            return f"the failed task {old.id} has the same key, and replacing it needs the permission change"
        # The role's permissions are known only for the queue of the insert.
        is_own = work_queue_of(old.shared.origin or old.queue.name) == work_queue_of(insert.queue)
        if not is_own and state.rules >= SQL_REPLACES_OWN.log_format:
            return f"the task {old.id} has the same key, and has failed in another queue, so SQL cannot replace it"
    outcome = modify.modify(state, operation)
    return outcome.detail if isinstance(outcome, Refused) else ""


def _insert_dead_letter(state: State, insert: Insert, error: str) -> None:
    keyless = insert._replace(optional=with_fields(insert.optional, key=""))
    task = lifecycle.insert(state, keyless, claimant="")
    queue = dead_letter_queue(insert.queue)
    change = Change(task.id, task.version, queue, DELAY, err=error, reason_code="failed")
    modify_parts.commit_change(state, change, claimant="")


def skip_serials(state: State, operation: SkipSerials) -> Outcome:
    """Advance the serial counters after PostgreSQL has lost log entries, to avoid reusing those entries' serials.

    A serial is the integer id that a queue gives to a task for TaskQ's protocol (``tables/numbered_queues``).

    Counters that are still at 1 are not advanced. So if all of a queue's serials were assigned in the lost entries, the
    queue starts at 1 again and reuses those serials.
    """
    count = operation.skipped
    for queue in state.queues.values():
        if queue.next_serial > 1:
            # ``save_queue`` copies the queue for any snapshot in progress, which must see the old ``next_serial``.
            state.save_queue(queue)
            queue.next_serial += count
    # Also advance the counters of the queues that are empty now, which are stored separately.
    state.numbered_queues.skip(count)
    return _DONE
