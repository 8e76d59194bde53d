"""Post signals to a workflow's inbox, and let the workflow wait for messages without losing a wake-up.

An *inbox message* is a signal, a cancellation (``live_workflows``) or a child's outcome (``parents``). A workflow that
waits for messages is *suspended*: its task is delayed and has a flag. ``owned_logs.post`` stores each message, and
makes a suspended task ready.

A message can arrive after the worker has read the inbox, but before the worker's next change is applied. So the change
says how far the worker has read (``seen``). If the inbox has a later message:

- A change that would suspend the task makes it ready. So a suspended task never has an unread message.
- A *restart* (a change whose modification trims the journal) is accepted, and the next run reads the message. But an
  unread cancellation refuses the restart, because the next run could not undo the steps of this run.
- Any other change or delete that sets ``seen`` is refused. So a worker cannot end a workflow with an unread signal.

A message does not change its workflow's version. So a modification that signals a workflow, and depends on its version,
is also refused while the inbox has a message. Otherwise two senders could both answer the same wait.

A signal can address a workflow by its key:

- If the sender retries, a newer workflow may have the key by then, and must not get the signal. So the signal's receipt
  is stored like an idempotency key, and a retry gets the stored receipt.
- If the key is free, a new signal goes to the workflow that the same modification inserts. It also does if the old
  workflow has ended, and that insert has the rule ``replace_ended``.

A workflow fails if its journal is full, so two limits refuse senders before that happens:

- The inbox has a maximum size.
- The worker moves messages from the inbox to the journal. If the workflow's code leaves too many of them unread there,
  the worker sets ``only_signals``. That lists the accepted signal names, or ``*`` followed by the refused names.
"""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final, TypeAlias

from raftq.wire.names import FROM_TOKEN, work_queue_of
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import (
    WORKFLOW,
    is_suspended,
    key_of,
    reason_code_of,
    with_fields,
)
from raftq_cluster.core.log_records import JOURNAL, MESSAGE_BYTES, SIGNAL, LogRecord
from raftq_cluster.core.outcomes import (
    CHANGE,
    DELETE,
    DEPEND,
    UNREAD_MESSAGES,
    FailedPart,
    Modified,
    Posted,
    Refused,
    TaskRow,
    store_full,
)
from raftq_cluster.core.permissions import NAMES, READ, Grants, allows, allows_signal
from raftq_cluster.core.permissions import SIGNAL as MAY_SIGNAL
from raftq_cluster.core.rules import GUARDS_SIGNALS, KEEPS_SIGNALS
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.claim_order.task_lists import DELETED
from raftq_cluster.core.tables.idempotency import FINGERPRINT_BYTES, record_key
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.tables.task_logs import MAX_STATUS_BYTES
from raftq_cluster.core.transitions import owned_logs

Recipient: TypeAlias = Task | op.Insert

# The size limit of an inbox. This constant and the next have the same values as ``MAX_UNREAD_BYTES`` and
# ``SIGNAL_BYTES`` in ``raftq.wire.journal.entries``.
MAX_UNREAD_BYTES: Final = 2**20
# Each inbox message counts as this many extra bytes, so the size limit also bounds the number of messages.
_RECORD_BYTES: Final = 400
# A workflow's ``only_signals`` normally lists the signal names that it accepts. If the list begins with this marker, it
# lists the refused names instead.
_ALL_EXCEPT: Final = ("*",)
_RELEASES: Final = (op.AT, op.DELAY)  # the arrival modes that end a task's lease
_NO_RELEASE: Final = Refused(
    "invalid", "suspend needs an arrival time or a delay, and cannot go with a move or with after"
)
_STATUS_TOO_LARGE: Final = Refused(
    "too_large",
    f"a status can have at most {MAX_STATUS_BYTES} bytes",
    limit_name="max_status_bytes",
    limit=MAX_STATUS_BYTES,
)


# --- posts ---------------------------------------------------------------------------------------


def sender_of(operation: op.Modify) -> str:
    """Return the sender's name for the inbox messages of a modification.

    The name of the access token is preferred, because a client cannot forge it.
    """
    header = op.header_of(operation)
    return header.token.removeprefix(op.UNLIMITED) or header.by or operation.claimant


def _code_of(operation: op.Modify) -> str:
    """Return the ``reason_code`` for a modification's signals. It says whether the sender used an access token.

    Workflows need this to detect duplicate signals by their ids. Each access token has its own namespace of signal ids.
    All senders without a token share one namespace.
    """
    return FROM_TOKEN if op.header_of(operation).token else ""


def recipients(
    state: State, operation: op.Modify, grants: Grants | None
) -> list[Recipient] | Refused:
    """Return the workflow that each signal goes to, or a refusal. ``grants`` is None for an unrestricted caller."""
    found: list[Recipient] = []
    started = started_by(state, operation)
    for post in op.more_of(operation).posts:
        is_for_new = not post.id and (post.queue, post.key) in started
        task = None if is_for_new else recipient(state, post)
        queue = post.queue or ("" if task is None else _function_of(task))
        if grants is not None and queue and not allows_signal(grants, queue, post.name):
            if post.queue or allows(grants, READ, queue):
                detail = (
                    f"this needs the permission {NAMES[MAY_SIGNAL]} on queue {queue}:{post.name}"
                )
                return Refused("forbidden", detail)
            task = None  # treat a task that the caller may not read as missing
        if task is not None:
            found.append(task)
        elif not is_for_new:
            which = post.id or f"{post.queue} with the key {post.key!a}"
            return Refused("task_not_found", f"there is no workflow {which}")
        elif earlier := _stored_receipt(state, _receipt_key(post, operation)):
            detail = f"the signal has already gone to {earlier.id}, which no longer has the key"
            return Refused("invalid", detail)
        else:
            found.append(started[post.queue, post.key])
    return found


def started_by(state: State, operation: op.Modify) -> dict[tuple[str, str], op.Insert]:
    """Return the new workflows that can receive signals from the modification that inserts them.

    A workflow is included only if its key is unused, or if it ``reopens`` the key. The result is indexed by
    ``(queue, key)``. It is empty if the modification sends no signals.
    """
    started = {}
    for insert in operation.inserts if op.more_of(operation).posts else ():
        queue, key = insert.queue, key_of(insert.optional)
        is_workflow = insert.kind == WORKFLOW and work_queue_of(queue) == queue
        is_free = not state.task_keys.is_in_use(queue, key) or reopens(state, operation, insert)
        if key and is_workflow and is_free:
            started[queue, key] = insert
    return started


def reopens(state: State, operation: op.Modify, insert: op.Insert) -> bool:
    """Return whether an insert takes its key from a task that has ended or is cancelled, by the rule ``replace_ended``.

    A dead letter keeps its key, because it may have unread signals and undos to run. The retry of a signal reopens
    nothing, or two workflows would get that signal.
    """
    if insert.options_or_default.key_rule != op.REPLACE_ENDED:
        return False
    scoped = insert.queue, key_of(insert.optional)
    is_over = all(task.has_ended() or task.is_cancelled() for task in state.task_keys.uses(*scoped))
    posts = [post for post in op.more_of(operation).posts if (post.queue, post.key) == scoped]
    return is_over and not any(
        _stored_receipt(state, _receipt_key(post, operation)) for post in posts
    )


def recipient(state: State, post: op.Post) -> Task | None:
    """Return the workflow that a signal is addressed to, by id or by key, or None if there is no such workflow."""
    uses = state.task_keys.uses(post.queue, post.key)
    task = state.tasks.get(post.id) if post.id else next(iter(uses), None)
    if task is None or task.shared.kind != WORKFLOW:
        return None
    return task if post.queue in ("", _function_of(task)) else None


def _function_of(task: Task) -> str:
    return work_queue_of(task.shared.origin or task.queue.name)


def receipt(state: State, task: Recipient) -> Posted:
    """Return the outcome of sending a signal to a task.

    A deleted, ended or cancelled task does not accept the signal, because it will never read it. Nor does a dead
    letter that needs a fork. Any other dead letter keeps the signal for its requeue.
    """
    if not isinstance(task, Task):
        return Posted(task.id, True, task.queue)
    is_over = task.pos == DELETED or task.has_ended() or task.is_cancelled()
    if is_over or not task.is_dead_lettered():
        return Posted(task.id, not is_over, task.queue.name)
    if state.rules < KEEPS_SIGNALS.log_format:
        return Posted(task.id, False, task.queue.name)
    needs_fork = reason_code_of(task.shared.optional) == "needs_fork"
    return Posted(task.id, not needs_fork, task.queue.name, needs_fork)


def bytes_of(post: op.Post, operation: op.Modify) -> int:
    """Return how many bytes a signal adds to its recipient's inbox."""
    texts = post.name + post.signal_id + post.by + sender_of(operation) + _code_of(operation)
    return MESSAGE_BYTES + len(post.value) + len(texts.encode())


def signals_refusal(
    state: State, operation: op.Modify, tasks: Sequence[Recipient]
) -> Refused | None:
    """Refuse signals for which there is no room. ``tasks`` has the recipient of each signal."""
    return _receipts_refusal(state, operation) or _backlog_refusal(state, operation, tasks)


def _backlog_refusal(
    state: State, operation: op.Modify, tasks: Sequence[Recipient]
) -> Refused | None:
    """Refuse a modification's signals if a recipient has too many unread messages."""
    sizes: dict[str, int] = {}
    # The loop skips recipients that do not accept signals. But it never skips a task that this modification changes,
    # because the change may requeue the task, which then accepts signals again.
    changed = {change.id for change in operation.changes}
    for post, task in zip(op.more_of(operation).posts, tasks, strict=True):
        if not (receipt(state, task).accepted or task.id in changed):
            continue
        logs = state.logs_of(task.id)
        if task.id not in sizes:
            inbox = logs.inbox
            sizes[task.id] = inbox.bytes_before(inbox.end) + _RECORD_BYTES * (
                inbox.end - inbox.start
            )
        sizes[task.id] += _RECORD_BYTES + bytes_of(post, operation)
        names = logs.only_signals
        is_wanted = names is None or (post.name in names) != (names[:1] == _ALL_EXCEPT)
        if sizes[task.id] > MAX_UNREAD_BYTES or not is_wanted:
            why = f", and the workflow {task.id} has too many signals that it has not consumed"
            return store_full("max_unread_bytes", MAX_UNREAD_BYTES, why)
    return None


def deliver(state: State, operation: op.Modify, tasks: Sequence[Recipient]) -> tuple[Posted, ...]:
    """Deliver a modification's signals to their recipients, ``tasks``, and return a receipt for each signal.

    Call this last, because the rest of the modification may end or suspend the recipients.
    """
    sender = sender_of(operation)
    code = _code_of(operation)
    receipts = []
    for post, to in zip(op.more_of(operation).posts, tasks, strict=True):
        task = to if isinstance(to, Task) else state.tasks[to.id]
        key = _receipt_key(post, operation)
        earlier = _stored_receipt(state, key)
        posted = earlier if earlier and earlier.id != task.id else receipt(state, task)
        receipts.append(posted)
        if posted.accepted and posted.id == task.id:
            record = LogRecord(
                SIGNAL, state.now_ms, post.value, post.name, post.signal_id, sender, code, post.by
            )
            owned_logs.post(state, task, record)
            if key:
                owner = bytes(FINGERPRINT_BYTES) + op.header_of(operation).token.encode()
                state.keys.forget(key)
                state.keys.add(key, owner, state.now_ms, Modified((), (), posted=(posted,)))
    return tuple(receipts)


def _receipts_refusal(state: State, operation: op.Modify) -> Refused | None:
    """Return a refusal if the idempotency table is full, and a signal needs to store its delivery receipt there."""
    keys = [_receipt_key(post, operation) for post in op.more_of(operation).posts]
    return state.keys.refusal(operation, op.header_of(operation)) if any(keys) else None


def _receipt_key(post: op.Post, operation: op.Modify) -> str:
    """Return the idempotency key under which a signal's receipt is stored, or "" if it needs none.

    The key begins with a space, so it cannot collide with a client's key.
    """
    if post.id or not post.signal_id:
        return ""
    names = ascii((post.queue, post.key, post.name, post.signal_id))
    digest = blake2b(names.encode(), digest_size=16).hexdigest()
    return record_key(f" {digest}", op.header_of(operation).token)


def _stored_receipt(state: State, key: str) -> Posted | None:
    """Return the stored receipt if this signal was delivered before, or None.

    The receipt is ignored if its workflow was forked, because the fork must be able to get the signal again.
    """
    posted = state.keys.receipt(key, state.now_ms)
    task = None if posted is None else state.tasks.get(posted.id)
    return None if task and reason_code_of(task.shared.optional) == "forked" else posted


# --- suspension ----------------------------------------------------------------------------------


def refusal(state: State, changes: Sequence[op.Change]) -> Refused | None:
    """Refuse a change that sets an oversized status, or that suspends a task without releasing it.

    The changed tasks must exist.
    """
    for change in [change for change in changes if change.options]:
        options = change.options_or_default
        if len(options.status or b"") > MAX_STATUS_BYTES:
            return _STATUS_TOO_LARGE
        is_moved = change.queue not in (None, state.tasks[change.id].queue.name)
        if options.suspend and (is_moved or options.after or change.arrival not in _RELEASES):
            return _NO_RELEASE
    return None


def failures(state: State, operation: op.Modify) -> list[FailedPart]:
    """Return the parts that fail because of an unread inbox message. Their tasks must exist."""
    parts: list[tuple[str, int, str, int | None]] = []
    for position, change in enumerate(operation.changes):
        options = change.options_or_default
        parts.append((CHANGE, position, change.id, None if options.suspend else options.seen))
    for position, delete in enumerate(operation.deletes):
        parts.append((DELETE, position, delete.id, delete.options_or_default.seen))
    if state.rules >= GUARDS_SIGNALS.log_format:
        signalled = {post.id for post in op.more_of(operation).posts}
        for position, depend in enumerate(operation.depends):
            if depend.id in signalled:
                parts.append((DEPEND, position, depend.id, state.logs_of(depend.id).inbox.start))
    return [
        FailedPart(part, position, id_, UNREAD_MESSAGES, state.tasks[id_].version)
        for part, position, id_, seen in parts
        if seen is not None
        and seen != state.logs_of(id_).inbox.end
        and not (part == CHANGE and _may_restart(state, operation, id_, seen))
    ]


def _may_restart(state: State, operation: op.Modify, id_: str, seen: int) -> bool:
    logs = state.logs_of(id_)
    is_restart = any(trim.id == id_ and trim.log == JOURNAL for trim in op.more_of(operation).trims)
    return is_restart and logs.cancel_end <= seen < logs.inbox.end


def with_suspension(state: State, old: TaskRow, new: TaskRow, options: op.ChangeOptions) -> TaskRow:
    """Set or clear the flag ``suspended`` in ``new``, the row that a change produces, and return the row.

    A change that keeps the task's queue and arrival time, such as a new priority, keeps the flag. Without the flag,
    inbox messages would no longer wake the task.
    """
    was_suspended = is_suspended(old.optional)
    is_delayed = (
        new.queue == old.queue and new.at > state.now_ms and not (new.claimant or new.after)
    )
    suspended = is_delayed and (options.suspend or (was_suspended and new.at == old.at))
    if suspended and options.suspend:
        inbox = state.logs_of(old.id).inbox
        # If the inbox has unread messages, make the task ready instead of suspending it. ``options.seen`` is how far
        # the worker has read. Compare with ``!=``, because that position can be past the inbox's end after a restore
        # from a backup.
        if inbox.end != (inbox.start if options.seen is None else options.seen):
            suspended = False
            new = new._replace(at=state.now_ms)
    if suspended == was_suspended:
        return new
    return new._replace(optional=with_fields(new.optional, suspended=suspended))
