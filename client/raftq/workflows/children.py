"""The tasks that a workflow inserts, and the events for their outcomes, which the cluster delivers as mail.

A failed child has ended, and never runs again. A requeue of its parent *resumes* a child workflow by inserting a new task
with a copy of its journal, whose last entry says what to repeat. So the steps of the child keep their idempotency keys.
"""

from collections.abc import Container
from dataclasses import replace
from secrets import token_hex

import msgspec

from raftq.client.async_client import AsyncClient
from raftq.errors import InvalidRequest, RaftqError, TooLarge
from raftq.jobs import job_state
from raftq.jobs.serialization.stored_errors import store_error
from raftq.model.tasks import Change, Insert, Task
from raftq.wire import workflows as wire
from raftq.wire.task_logs import LogRecord
from raftq.workflows.flow import ChildCall
from raftq.workflows.machine import Command
from raftq.workflows.values import to_raw


def insert_of(command: Command, number: int, parent: Task, run: str) -> Insert:
    """Return the task of a command. Its id is random, because another client could take one that it can predict."""
    call: ChildCall = command.action
    inherited = job_state.header_of(parent)
    header: dict[str, object] = {
        name: inherited[name] for name in job_state.TRACE_CONTEXT if name in inherited
    }
    header |= job_state.header_of_value(call.insert.value)
    return replace(
        call.insert,
        id=f"{run}.{number}.{token_hex(8)}",
        value=job_state.with_header(call.insert.value, header),
        if_key_exists="fail",
        parent="" if command.kind == "enqueue" else parent.id,
    )


async def key_takeover(
    client: AsyncClient, insert: Insert, predecessors: Container[str]
) -> Change | None:
    """Return the change that lets a fork take the key of ``insert`` from the kept child of a predecessor, if one has it.

    It frees the key only if that task still has it, whereas the rule "replace" could hit a newer task.
    """
    for old in await client.tasks(insert.queue, key=insert.key) if insert.key else ():
        if old.parent in predecessors and old.queue == job_state.done_queue(insert.queue):
            return old.change(queue=old.queue, at=old.at)
    return None


async def cancel(client: AsyncClient, command: Command) -> None:
    """Cancel the task of an open command. Its outcome then closes the command."""
    call: ChildCall = command.action
    await call.function.job(id=command.row.child).cancel_with(client)


def event_of(outcome: LogRecord, number: int) -> wire.Event:
    """Return the event for the outcome of the child of a command. Any program may have written its value."""
    has_failed = outcome.reason_code in job_state.FAILURE_CODES
    if outcome.reason_code and not has_failed:
        return wire.Stopped(number)
    try:
        result = msgspec.json.decode(outcome.value or b"{}", type=wire.ChildResult)
        to_raw(result.error or result.zones)
        ran = (result.began, outcome.at - result.began) if 0 < result.began <= outcome.at else None
        if result.error is not None or has_failed:
            error = result.error or store_error(RuntimeError(outcome.text))
            return wire.Failed(number, error, result.can_resume, ran)
        if result.omitted:
            raise TooLarge(result.omitted)
        return wire.Done(number, to_raw(result.value), result.zones, ran)
    except RaftqError as refusal:
        return wire.Failed(number, store_error(refusal))
    except (msgspec.MsgspecError, RecursionError) as reason:
        invalid = InvalidRequest(f"the result of {outcome.id} is invalid: {reason}")
        return wire.Failed(number, store_error(invalid))
