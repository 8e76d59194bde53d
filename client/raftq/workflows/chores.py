"""Children of workflows, and chores: the tasks that do a workflow's bookkeeping when another task has ended.

The cluster unblocks a chore however that task ends, even if an operator deletes it. Each chore can be repeated.
"""

from collections.abc import Container
from contextlib import suppress
from dataclasses import replace
from functools import partial
from secrets import token_hex
from typing import Final

import msgspec

from raftq.client.async_client import AsyncClient
from raftq.errors import DependencyError, InvalidRequest, NotFound, RaftqError
from raftq.jobs import job_state
from raftq.jobs.cancel_and_rerun import DELETE, change_held
from raftq.jobs.serialization.header import InvalidHeader, read_header
from raftq.jobs.serialization.stored_errors import store_error
from raftq.model.docs import Doc
from raftq.model.tasks import Change, Insert, Modification, Task
from raftq.wire import workflows as wire
from raftq.wire.durations import DAY_MS, MINUTE_MS
from raftq.worker.exceptions import Reject, Snooze
from raftq.workflows import store
from raftq.workflows.flow import ChildCall
from raftq.workflows.machine import Command
from raftq.workflows.values import to_raw

MAX_SWEPT: Final = 450  # docs of each namespace that one request deletes
SLOT_LEASE: Final = "7d"  # when it expires, a worker claims the slot again


def child_inserts(
    queue: str, parent: Task, run: str, number: int, command: Command
) -> list[Insert]:
    """Return the task of a command, followed by the chore that waits for it, if it needs one."""
    # The journal records the id. It is random, because another client could take one that it can predict.
    id_ = f"{run}.{number}.{token_hex(8)}"
    chores = queue + wire.CHORES_SUFFIX
    if command.kind == "slot":
        slot = wire.Slot(parent.id, run, number)
        return [
            Insert(queue + wire.SLOTS_SUFFIX, slot, id=id_, group=parent.group),
            Insert(chores, wire.FreeSlot(id_), after=[parent.id]),
        ]
    call: ChildCall = command.action
    inherited = job_state.header_of(parent)
    header: dict[str, object] = {
        name: inherited[name] for name in job_state.TRACE_CONTEXT if name in inherited
    }
    header |= job_state.header_of_value(call.insert.value)
    insert = replace(call.insert, id=id_, if_key_exists="fail")
    if command.kind == "enqueue":
        return [replace(insert, value=job_state.with_header(insert.value, header))]
    header |= {job_state.PARENT: parent.id, job_state.KEEP_MS: job_state.CHILD_KEEP_MS}
    report = wire.Report(parent.id, run, number, id_, call.function.keep_ms())
    return [
        replace(insert, value=job_state.with_header(insert.value, header)),
        Insert(chores, report, id=id_ + wire.REPORT_SUFFIX, after=[id_]),
    ]


async def free_key(
    client: AsyncClient, insert: Insert, predecessors: Container[str]
) -> Change | None:
    """Return the change that frees the key of ``insert``, if a child that has ended is kept with it.

    That child must have failed or be cancelled, or belong to one of the ``predecessors`` of a fork, which runs it again.
    """
    for old in await client.tasks(insert.queue, key=insert.key) if insert.key else ():
        parent = read_header(old.value).parent
        is_spent = parent is not None and (old.cancelled or parent in predecessors)
        if is_spent and old.queue.endswith(job_state.DONE_SUFFIX):
            return store.freeing_key(old)
    return None


async def cancel_child(client: AsyncClient, command: Command) -> None:
    """Cancel the task of an open command. Its report then closes the command."""
    if command.kind == "slot":
        await _delete_slot(client, command.row.child)
    else:
        call: ChildCall = command.action
        await call.function.job(id=command.row.child).cancel_with(client)


async def _delete_slot(client: AsyncClient, id_: str) -> None:
    with suppress(NotFound):
        await change_held(client, partial(client.task, id_), lambda _: DELETE)


async def run_chore(client: AsyncClient, queue: str, task: Task) -> Modification | None:
    """Do a chore of the workflow function with this queue, and return the commit."""
    try:
        chore = msgspec.convert(task.value, wire.Chore)
    except msgspec.ValidationError as error:
        raise Reject(f"this is not a chore of a workflow: {error}") from None
    if isinstance(chore, wire.Sweep):
        return await _sweep(client, queue, task, chore)
    if isinstance(chore, wire.Slot):
        return _take_slot(queue, task, chore)
    if isinstance(chore, wire.Report):
        await _report(client, queue, chore)
    else:
        await _delete_slot(client, chore.slot)
    return None


def _take_slot(queue: str, task: Task, slot: wire.Slot) -> Modification:
    """Keep a slot claimed, so that the cluster counts it. The same commit announces it, so no crash can split the two.

    If the lease ends, the priority lets this slot be claimed again before any new one.
    """
    report = wire.Report(slot.id, slot.run, slot.number, child="")
    return Modification(
        changes=[task.change(lease=SLOT_LEASE, priority=1)],
        inserts=[] if task.priority else [Insert(queue + wire.CHORES_SUFFIX, report)],
    )


async def _report(client: AsyncClient, queue: str, report: wire.Report) -> None:
    if not report.child:  # a slot was taken
        await store.post(client, queue, report.id, wire.Done(report.number), report.run)
        return
    child = next(iter(await client.tasks(id=report.child)), None)
    if child is not None and not child.queue.endswith(job_state.DONE_SUFFIX):
        raise Snooze("10s")  # it has ended, but someone has requeued it since
    # The child is deleted with its report, so that the workflow can use its key again at once.
    if child is None:
        ending = Modification()
    elif report.keep_ms is None:
        ending = Modification(deletes=[child])
    else:
        ending = Modification(changes=[child.change(delay=report.keep_ms / 1_000)])
    outcome = _outcome_of(child, report.number)
    post = partial(store.post, client, queue, report.id, outcome, report.run)
    try:
        if await post(along=ending):
            return
    except InvalidRequest:  # the child's prefix has moved to another shard since it ended
        await post()
    if child is not None:
        await client.modify(changes=ending.changes, deletes=ending.deletes)


def _outcome_of(child: Task | None, number: int) -> wire.Event:
    if child is None:
        return wire.Stopped(number)
    header = read_header(child.value)
    if isinstance(header, InvalidHeader):
        return wire.Failed(number, store_error(InvalidRequest(header.reason)))
    if child.cancelled:
        return wire.Stopped(number) if header.error is None else wire.Failed(number, header.error)
    try:
        return wire.Done(number, to_raw(header.result), header.result_zones)
    except RaftqError as error:
        return wire.Failed(number, store_error(error))


async def _sweep(client: AsyncClient, queue: str, chore: Task, sweep: wire.Sweep) -> Modification:
    for task in await client.tasks(id=sweep.id):
        if store.uid_of(task) == sweep.uid and sweep.run in ("", store.run_of(task)):
            # The workflow is still kept. Its keep time may be shortened, so look again at least daily.
            is_done = task.queue == job_state.done_queue(queue)
            left_ms = task.at - chore.modified + MINUTE_MS if is_done else DAY_MS
            raise Snooze(min(max(left_ms, MINUTE_MS), DAY_MS) / 1_000)
    prefix = f"{sweep.run}/" if sweep.run else sweep.uid
    docs: list[Doc] = []
    for namespace in (wire.journal_namespace(queue), wire.mail_namespace(queue)):
        docs += await client.docs(
            namespace, key_start=prefix, key_end=f"{prefix}~", limit=MAX_SWEPT, omit_values=True
        )
    if docs:
        try:
            await client.modify(doc_deletes=docs)
        except DependencyError:  # another sweep of this workflow was faster, which is no failure
            raise Snooze("1s") from None
    return Modification(changes=[chore.change(delay=0)] if len(docs) >= MAX_SWEPT else [])
