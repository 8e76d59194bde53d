"""The operation ``Modify``: check everything, and then commit everything.

Nothing changes until all checks have passed, so a modification is applied as a whole or not at all.

Most modifications need only the module ``modify_parts``, which compares the versions of tasks, and then deletes,
changes and inserts them. Each other feature adds steps before or after that, and the step's module has its rules. A
step is skipped unless the modification uses its feature. On a first reading, skip each step that tests ``uses``.

A task is *hidden* if the caller's access token may not read it (see ``authorization``). Changing, deleting or depending
on a hidden task fails as if it were missing. Another task can wait for a hidden task, but the response does not show
that wait.
"""

from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from typing import Final

from raftq.wire.names import SCHEDULES_SUFFIX
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import key_of
from raftq_cluster.core.handlers import cancellation, doc_modification, live_workflows, modify_parts
from raftq_cluster.core.handlers.dialects import dialect_parts
from raftq_cluster.core.handlers.guards import authorization, ceilings, draining, schedules
from raftq_cluster.core.handlers.jobs import completions, job_links, replacements, task_keys
from raftq_cluster.core.handlers.limits import costs, pauses, queue_limits
from raftq_cluster.core.handlers.used_features import Uses, uses_of
from raftq_cluster.core.handlers.workflows import inbox, parents, streams, task_logs
from raftq_cluster.core.outcomes import Failed, Modified, Outcome, Refused
from raftq_cluster.core.state import State
from raftq_cluster.core.transitions import job_history, lifecycle

_NOTHING_HIDDEN: Final[frozenset[str]] = frozenset()


def modify(state: State, operation: op.Modify) -> Outcome:
    """Apply a modification as a whole, or refuse it."""
    if outcome := _try_shortcut(state, operation):
        return outcome
    transaction = Transaction(state, operation, uses_of(operation))
    return transaction.check() or transaction.commit()


def preview(state: State, operation: op.Modify) -> Outcome:
    """Return the outcome that ``modify`` would have, without changing the state."""
    transaction = Transaction(state, operation, uses_of(operation))
    return transaction.check() or transaction.preview()


class Transaction:
    """One modification on its way through the steps. Call ``check``, and if it passes, ``commit`` or ``preview``."""

    __slots__ = (
        "admission", "cancelled", "hidden", "keys", "operation", "recipients", "requested", "state", "uses",
    )  # fmt: skip

    def __init__(self, state: State, requested: op.Modify, uses: Uses) -> None:
        """Translate the parts whose effect depends on the state into plain parts. This changes nothing."""
        self.state = state
        self.requested = operation = requested
        self.uses = uses
        if uses.completions:
            operation = completions.resolved(state, operation)
        # For each change that cancels a started workflow: the position of the change -> the reason.
        self.cancelled: dict[int, str] = {}
        if uses.cancellations:
            operation, self.cancelled = live_workflows.split_cancellations(state, operation)
        if uses.links:
            operation = replacements.followed(state, operation)
        self.operation = operation
        self.keys = task_keys.plan(state, operation) if uses.keys else task_keys.NO_KEYS
        # ``check`` finds the ids of the hidden tasks, and the workflow that receives each signal.
        self.hidden: AbstractSet[str] = _NOTHING_HIDDEN
        self.recipients: Sequence[inbox.Recipient] = ()
        self.admission: draining.Admission | None = None  # set if the store is nearly full

    # --- check -----------------------------------------------------------------------------------

    def check(self) -> Refused | None:
        """Return the first reason to refuse the modification, or None. This changes nothing."""
        return (
            self._check_permissions()
            or self._check_form()
            or self._check_parts()
            or self._check_effects()
            or self._check_space()  # last, because the client would retry in vain if there is another reason
        )

    def _check_permissions(self) -> Refused | None:
        """Refuse what the caller's token may not do."""
        state, operation = self.state, self.operation
        grants = op.header_of(operation).grants
        if grants is not None:
            hidden = authorization.check_modification(state, grants, operation)
            if isinstance(hidden, Refused):
                return hidden
            self.hidden = hidden
        if self.uses.signals:
            recipients = inbox.recipients(state, operation, grants)
            if isinstance(recipients, Refused):
                return recipients
            self.recipients = recipients
        return None

    def _check_form(self) -> Refused | None:
        """Refuse a modification that contradicts itself, or that is too much work for one log entry."""
        state, operation, uses = self.state, self.operation, self.uses
        return (
            modify_parts.id_refusal(operation)
            or (uses.keys and task_keys.conflict_refusal(operation, self.keys))
            or (uses.docs and doc_modification.refusal(operation))
            or (uses.links and job_links.refusal(state, operation))
            or (uses.journals and task_logs.refusal(operation))
            or (uses.parents and parents.refusal(operation))
            or None
        )

    def _check_parts(self) -> Refused | None:
        """Compare each part with the state. The refusal lists all parts that fail, such as those with old versions."""
        state, operation, uses = self.state, self.operation, self.uses
        missing = self.hidden
        if uses.expected_queues:
            missing = missing | dialect_parts.in_other_queues(state, operation)
        failed: list[Failed] = modify_parts.failures(state, operation, missing, self.keys.decided)
        if uses.journals:
            failed += task_logs.failures(state, operation, missing, self.keys.duplicates)
        if uses.streams:
            failed += streams.failures(state, operation, missing)
        if uses.docs:
            failed += doc_modification.failures(state, operation)
        if uses.inboxes and not failed:
            failed += inbox.failures(state, operation)
        if not failed:
            return None
        if uses.completions:
            failed = completions.failures_as_requested(self.requested, failed)
        return modify_parts.dependency_refusal(failed, operation.count_parts())

    def _check_effects(self) -> Refused | None:
        """Refuse effects that are not allowed. All tasks that the parts name exist by now."""
        state, operation, uses = self.state, self.operation, self.uses
        return (
            schedules.refusal(state, operation)
            or (uses.inboxes and inbox.refusal(state, operation.changes))
            or (uses.snoozes and pauses.snooze_refusal(state, operation))
            or (uses.docs and authorization.doc_lease_refusal(state, operation))
            or (uses.signals and inbox.signals_refusal(state, operation, self.recipients))
            or (state.logs and live_workflows.refusal(state, operation, self.cancelled))
            or (uses.keys and task_keys.refusal(state, operation, self.keys))
            or cancellation.revival_refusal(state, operation.changes)
        )

    def _check_space(self) -> Refused | None:
        """Refuse a modification that would overfill a queue or the store."""
        state, operation = self.state, self.operation
        if state.settings.has_max_tasks:
            net_effect = task_keys.net_effect(state, operation, self.keys)
            if refused := queue_limits.max_tasks_refusal(state, net_effect):
                return refused
        if operation.header and operation.header.ceilings and ceilings.has_limits(operation.header):
            self.admission = draining.admission(
                state, self.requested, operation, self.keys.duplicates
            )
            return self.admission.refusal
        return None

    # --- commit ----------------------------------------------------------------------------------

    def commit(self) -> Modified:
        """Make all changes, and return the written rows. Nothing can fail any more."""
        state, operation, uses = self.state, self.operation, self.uses
        # Read the rows for the response that are about to change or vanish.
        duplicates = uses.keys and task_keys.duplicate_rows(self.keys)
        deleted_jobs = uses.completions and completions.deleted_rows(state, self.requested, operation)  # fmt: skip

        if uses.costs or uses.snoozes:
            costs.correct(state, operation)
        outcome = self._commit_tasks(self._parts_to_write())
        if uses.keys:
            task_keys.retire(state, operation, self.keys)
        if duplicates:
            outcome = task_keys.with_duplicates(outcome, duplicates)
        if uses.docs:
            outcome = doc_modification.commit(state, operation, outcome)
        if uses.cancellations:
            outcome = live_workflows.post_cancellations(state, operation, self.cancelled, outcome)
        if uses.signals:
            outcome = outcome._replace(posted=inbox.deliver(state, operation, self.recipients))
        if uses.completions:
            completions.free_keys(state, self.requested, outcome)
        if self.admission:
            draining.commit(state, self.admission, outcome)
        if deleted_jobs:
            outcome = completions.with_deleted(self.requested, outcome, deleted_jobs)
        return job_links.without_hidden(outcome, self.hidden, state.now_ms) if self.hidden else outcome  # fmt: skip

    def _parts_to_write(self) -> op.Modify:
        """Leave out the inserts that are duplicates, and the cancellations that become messages to workflows."""
        operation = self.operation
        if self.uses.keys:
            operation = task_keys.without_duplicates(self.state, operation, self.keys)
        if self.uses.cancellations:
            operation = live_workflows.without_cancellations(operation, self.cancelled)
        return operation

    def _commit_tasks(self, operation: op.Modify) -> Modified:
        """Delete, change and insert tasks. The steps before that need the old tasks, and the others the new ones."""
        state, uses = self.state, self.uses
        appends_to_new = uses.journals and task_logs.write_to_existing(state, operation)
        if uses.streams:
            streams.write(state, operation)
        if uses.claim_resets or uses.snoozes or uses.cancellations:
            modify_parts.apply_options(state, operation)
        if uses.keys:
            task_keys.release_keys(state, self.keys)
        # An insert with a key gets links too, if an earlier task with that key is still running.
        links = (uses.links or uses.keys) and op.links_of(operation)
        first_event = len(state.history.events)

        blocked = job_links.block_linked_tasks(operation, links, state.now_ms) if links else None
        outcome = modify_parts.commit(state, blocked or operation)

        if uses.parents:
            outcome = parents.link(state, operation.inserts, outcome)
        if links:
            job_links.add_needs(state, self.operation, self.keys.duplicates, self.hidden)
            outcome = job_links.add_links(state, outcome, links)
        if len(state.history.events) > first_event:
            job_history.attach_reports(state, operation, first_event)
        if uses.leased_inserts:
            outcome = dialect_parts.with_shown_claimants(operation, outcome)
            dialect_parts.store_shown_claimants(state, outcome)
        if appends_to_new:
            task_logs.append_all(state, appends_to_new)
        return outcome

    def preview(self) -> Modified:
        """Return the outcome that ``commit`` would have. This is a dry run, so it changes nothing.

        The rows never show that a task gets cancelled. ``modify_parts.preview`` and ``job_links.preview`` list other
        small differences from the real rows.
        """
        state = self.state
        operation = task_keys.without_duplicates(state, self.operation, self.keys)
        links = op.links_of(operation)
        blocked = job_links.block_linked_tasks(operation, links, state.now_ms)
        outcome = job_links.preview(state, modify_parts.preview(state, blocked), links)
        outcome = dialect_parts.with_shown_claimants(operation, outcome)
        outcome = task_keys.with_duplicates(outcome, task_keys.duplicate_rows(self.keys))
        outcome = doc_modification.preview(state, operation, outcome)
        posted = tuple([inbox.receipt(state, task) for task in self.recipients])
        outcome = outcome._replace(posted=posted)
        if deleted_jobs := completions.deleted_rows(state, self.requested, operation):
            outcome = completions.with_deleted(self.requested, outcome, deleted_jobs)
        return job_links.without_hidden(outcome, self.hidden, state.now_ms)


# --- the shortcut --------------------------------------------------------------------------------


def _try_shortcut(state: State, operation: op.Modify) -> Modified | None:
    """Apply a single insert or delete that is certain to pass all checks. Return None for anything else.

    Nearly all modifications qualify. Removing this function changes no result, but makes them slower.
    """
    header = operation.header
    if header and (header.grants is not None or header.by or header.ceilings):
        return None
    if operation.changes or operation.depends or operation.more:
        return None
    if len(operation.inserts) + len(operation.deletes) != 1:
        return None
    if operation.inserts:
        return _try_insert(state, operation.inserts[0], operation.claimant)
    return _try_delete(state, operation.deletes[0], operation)


def _try_insert(state: State, insert: op.Insert, claimant: str) -> Modified | None:
    has_key = insert.optional and key_of(insert.optional)
    if has_key or insert.options or insert.arrival in op.WITH_LEASE:
        return None
    if insert.id in state.tasks or state.settings.has_max_tasks or SCHEDULES_SUFFIX in insert.queue:
        return None
    return Modified((lifecycle.insert(state, insert, claimant).row(),))


def _try_delete(state: State, delete: op.Delete, operation: op.Modify) -> Modified | None:
    task = state.tasks.get(delete.id)
    if task is None or delete.options or task.id in state.logs:
        return None
    if task.version != delete.version or not task.may_be_changed_by(operation.caller):
        return None
    token = operation.header.token_name if operation.header else ""
    lifecycle.delete(state, task, operation.claimant, token=token)
    return Modified()
