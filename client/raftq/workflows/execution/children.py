"""Build the inserts of a workflow's child tasks, and convert the children's outcomes to journal events.

The cluster delivers each child's outcome to the parent's inbox.

If the parent is requeued, it *resumes* a failed child workflow. The failed task itself never runs again. Instead, the
parent inserts a new task with a copy of the child's journal, so that the child's steps keep their idempotency keys. The
last entry of the copied journal says which commands must run again.
"""

from contextlib import suppress
from dataclasses import replace
from functools import partial
from secrets import token_hex

import msgspec

from raftq.client.async_client import AsyncClient
from raftq.errors import DependencyError, InvalidRequest, PermissionDenied, RaftqError, TooLarge
from raftq.jobs import job_state
from raftq.jobs.definition import JobDefinition, spec_of
from raftq.jobs.enqueue import never_duplicate
from raftq.jobs.functions import with_inherited
from raftq.jobs.handles import ref_of
from raftq.jobs.serialization.stored_errors import store_error
from raftq.model.tasks import Change, Insert, Task
from raftq.wire.diagnosis import CHILD_IN_OTHER_SHARD
from raftq.wire.job_header import VALIDATED
from raftq.wire.jobs import ON_REQUEST
from raftq.wire.journal import entries as wire
from raftq.wire.names import (
    CLEANUP_HEADER,
    FAILURE_CODES,
    NEEDS_UPGRADE,
    SHIELD_HEADER,
    done_queue,
    is_done_queue,
)
from raftq.wire.sizes import MAX_VALUE_BYTES
from raftq.wire.task_logs import LogRecord
from raftq.worker.exceptions import Reject
from raftq.worker.execution import WorkTimeoutError
from raftq.worker.outages import through_outages
from raftq.workflows.calls.decoded import check_validated_size
from raftq.workflows.calls.values import to_raw
from raftq.workflows.commands import Command
from raftq.workflows.flow import ChildCall
from raftq.workflows.journal import Journal
from raftq.workflows.machine import WorkflowMachine


def add_cost(command: Command) -> bool:
    """Estimate the cost of a new child, once. Return whether it can be inserted: an error of ``cost=`` fails it."""
    call: ChildCall = command.action
    if call.estimate is not None:
        try:
            call.insert.cost = call.estimate()
        except Exception as error:  # noqa: BLE001 - the user's function can raise anything
            command.refusal = store_error(error)
        else:
            command.action = call._replace(estimate=None)
    return command.refusal is None


def insert_of(
    command: Command, number: int, parent: Task, journal: Journal, *, is_cancel_requested: bool
) -> Insert:
    """Return the insert for a child. Its id has a random part, so that no other client can take the id first."""
    call: ChildCall = command.action
    insert = with_inherited(never_duplicate(call.insert), call.function, parent)
    headers = {**job_state.app_headers(parent), **(insert.headers or {})}
    is_child = command.kind != "enqueue"
    is_cleanup = command.row.undoes or is_cancel_requested or job_state.is_cleanup(parent)
    if is_cleanup or (is_child and command.undo):
        headers[SHIELD_HEADER] = "on"
    if is_cleanup and is_child:
        headers[CLEANUP_HEADER] = "on"
    return replace(
        insert,
        headers=headers,
        id=f"{journal.run}.{number}.{token_hex(8)}",
        parent=parent.id if is_child else "",
        parent_step=journal.step_in_stream(command.first_number or number) if call.streams else "",
    )


def drop_validated(command: Command) -> bool:
    """Remove the "arguments are already validated" flag from a child's job header. Return whether the flag was set."""
    call: ChildCall = command.action
    header = call.insert.job_header or {}
    insert = replace(call.insert, job_header=job_state.without_fields(header, VALIDATED))
    command.action = call._replace(insert=insert)
    return VALIDATED in header


def is_permanent(refusal: RaftqError) -> bool:
    """Return whether a child was refused as invalid, so that a retry cannot succeed.

    A refusal is not permanent if an operator can end it, by moving the child's prefix to this shard, or by finalizing
    an upgrade.
    """
    needs_operator = refusal.detail.startswith((CHILD_IN_OTHER_SHARD, NEEDS_UPGRADE))
    return isinstance(refusal, InvalidRequest | TooLarge) and not needs_operator


async def key_takeover(
    client: AsyncClient, insert: Insert, machine: WorkflowMachine
) -> Change | None:
    """Return a change that frees the task key that ``insert`` needs, or None if the key cannot be taken over.

    The key can be taken over from an old child task that is in the done queue, in two cases:

    - This workflow is a fork, and the old child belongs to a workflow from which it was forked.
    - This workflow has seen the old child fail.

    The change targets the old child by its id. That is safer than inserting with ``if_key_exists="replace"``, which
    could replace a newer task with the same key.
    """
    read = partial(client.tasks, insert.queue, key=insert.key)
    for old in await through_outages(client, read) if insert.key else ():
        is_obsolete = (
            old.parent in machine.lineage.predecessors
            or old.id in machine.failures.failed_children()
        )
        if is_obsolete and old.queue == done_queue(insert.queue):
            return old.change(queue=old.queue, at=old.at)
    return None


async def cancel(client: AsyncClient, command: Command) -> None:
    """Cancel a child task.

    If the child has an ``undo`` (a compensation) and has already started, it is left to finish. Whether or not the
    child is cancelled, the workflow keeps waiting until the child's outcome arrives in its inbox.
    """
    call: ChildCall = command.action
    child = call.function.job(id=command.row.child)
    if command.undo is None:
        await through_outages(client, partial(ref_of(child).cancel, client))
    elif not command.resumes:  # a resumed child has already started, so it is not cancelled
        # The cancellation can be refused, for example if a worker has just claimed the child. Then let the child run.
        with suppress(DependencyError, PermissionDenied):
            await through_outages(client, partial(_cancel_unclaimed, client, child.id))


async def _cancel_unclaimed(client: AsyncClient, id_: str) -> None:
    for task in await client.tasks(id=id_, omit_values=True):
        if not (task.claims or is_done_queue(task.queue)):
            await client.modify(changes=[task.change(cancel=ON_REQUEST)])


def event_of(outcome: LogRecord, command: Command, max_value_bytes: int) -> wire.Event:
    """Convert a child's outcome from the inbox to a journal event. The outcome's value is untrusted.

    The result is checked against its type hint if the child's function is ``external=True``, or if no Python worker ran
    the child. A mismatch fails the child.

    Other results need no type check here, because the app's own workers check each result before they store it. Such a
    result can still fail to decode later, if the child ran on another release of the app. The workflow then waits for
    compatible code.
    """
    number = command.number
    function: JobDefinition = command.action.function
    has_failed = outcome.reason_code in FAILURE_CODES
    if outcome.reason_code and not has_failed:
        return wire.Stopped(number)
    try:
        result = msgspec.json.decode(outcome.value or b"{}", type=wire.ChildResult)
        to_raw(result.error or result.meta, MAX_VALUE_BYTES if result.error is None else None)
        ran = (result.began, outcome.at - result.began) if 0 < result.began <= outcome.at else None
        if result.error is not None or has_failed:
            error = result.error or _error_of(result.error_code, outcome.text)
            return wire.Failed(number, error, result.can_resume, ran, attempts=result.attempts)
        if result.omitted:
            return wire.Failed(number, store_error(TooLarge(result.omitted)))
        done = wire.Done(
            number,
            to_raw(result.value, MAX_VALUE_BYTES),
            result.meta,
            ran,
            attempts=result.attempts,
        )
        if spec_of(function).config.is_external or not result.began:
            spec_of(function).arguments.validate_result(msgspec.json.decode(done.result), done.meta)
        check_validated_size(spec_of(function).arguments, done, max_value_bytes)
    except RaftqError as refusal:
        problem: Exception = refusal
    except (msgspec.MsgspecError, RecursionError) as reason:
        problem = InvalidRequest(f"the result of {outcome.id} is invalid: {reason}")
    except Exception as reason:  # noqa: BLE001 - the checks of a type can raise anything
        problem = TypeError(f"the child's result does not match its type hint: {reason}")
    else:
        return done
    return wire.Failed(number, store_error(problem))


def _error_of(code: str, text: str) -> wire.StoredError:
    """Build the exception for a failed child that has stored only an error code and a text.

    That happens if the failure was recorded by a node, or by a worker in another language.
    """
    message = text.partition("\n")[0]
    errors = {
        "rejected": Reject(),
        "timed_out": WorkTimeoutError(0),
        "too_large": TooLarge(message),
    }
    stored = store_error(errors.get(code, RuntimeError()))
    return msgspec.structs.replace(stored, args=[message], text=text)
