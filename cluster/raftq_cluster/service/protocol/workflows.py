"""Convert between the stored form of workflows and the documents of their verbs. Pure.

Tasks and docs must have their values in JSON. Clients can store anything, so what cannot be decoded counts as missing.
"""

from collections.abc import Sequence
from typing import Any, Final

from msgspec import UNSET, MsgspecError, Raw, Struct, json
from msgspec.structs import replace

from raftq.wire import documents as wire
from raftq.wire import workflows
from raftq.wire.formats import value_from_json
from raftq.wire.workflow_api import WorkflowReport
from raftq_cluster.core.field_types import MAX_NUMBER
from raftq_cluster.core.patterns import DEAD_LETTER_SUFFIX, FINISHED_SUFFIX
from raftq_cluster.service.protocol.jobs import state_of
from raftq_cluster.service.refusals import Refusal

_HEADER: Final = "#"
_FORK_MS: Final = 3_600_000  # how long a fork may take; an unfinished one is deleted then
_FORKED_FIELDS: Final = ("keep_ms", "zones")  # of the header
_JSON_FIELDS: Final = ("arguments", "result", "value")  # of a workflow, a step and a signal
_decode_object: Final = json.Decoder(dict[str, Any]).decode


def function_of(queue: str) -> str:
    """Return a function's queue, given that queue, its dead-letter queue or its done queue."""
    return queue.removesuffix(FINISHED_SUFFIX).removesuffix(DEAD_LETTER_SUFFIX)


def has_ended(task: wire.Task) -> bool:
    """Return whether a workflow has finished or was cancelled. One that has failed can still be requeued."""
    return task.queue.endswith(FINISHED_SUFFIX) or bool(task.cancelled)


def _split(task: wire.Task) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the arguments and the header."""
    try:
        arguments = _decode_object(task.value or b"")
    except (MsgspecError, RecursionError):
        return {}, {}
    header = arguments.pop(_HEADER, None)
    return arguments, header if isinstance(header, dict) else {}


def header_of(task: wire.Task) -> dict[str, Any]:
    """Return the header in a task's value."""
    return _split(task)[1]


def waits_of(doc: wire.Doc | None) -> workflows.Waits | None:
    """Decode the first doc of a mailbox."""
    try:
        return None if doc is None else workflows.decode_waits(doc.value or b"")
    except MsgspecError:
        return None


def mail_request(
    task: wire.Task, mailbox: wire.Doc | None, event: workflows.Event
) -> wire.ModifyRequest:
    """Return the modification that delivers an event, and wakes the workflow. ``mailbox`` is its first doc, if any."""
    queue, uid = function_of(task.queue), workflows.uid_of(task.id, task.created)
    mail = wire.DocInsert(
        namespace=workflows.mail_namespace(queue),
        key=uid,
        secondary_key=workflows.mail_position(None if mailbox is None else mailbox.version),
        value=Raw(json.encode(event)),
    )
    request = wire.ModifyRequest(doc_inserts=[mail])
    match workflows.wake_action(task, queue, event, has_mailbox=mailbox is not None):
        case "wake":
            change = wire.Change(id=task.id, version=task.version, queue=queue, delay_ms=0)
            request.changes = [change]
        case "touch":
            at = UNSET if task.after else task.at
            request.changes = [wire.Change(id=task.id, version=task.version, at=at)]
        case _:
            request.depends = [wire.Target(id=task.id, version=task.version)]
    if mailbox is None:
        request.doc_inserts = [new_mailbox(task), mail]
        request.inserts = [sweeper(task)]  # the workflow may never start
    return request


def new_mailbox(task: wire.Task) -> wire.DocInsert:
    """Return the insert of the first doc of a workflow's mailbox."""
    uid, waits = workflows.uid_of(task.id, task.created), Raw(json.encode(workflows.Waits(task.id)))
    namespace = workflows.mail_namespace(function_of(task.queue))
    return wire.DocInsert(namespace=namespace, key=uid, id=uid, value=waits)


def sweeper(task: wire.Task) -> wire.Insert:
    """Return the chore that deletes a workflow's docs once its task is gone. Having several is harmless."""
    chore = workflows.Sweep(task.id, workflows.uid_of(task.id, task.created))
    queue = function_of(task.queue) + workflows.CHORES_SUFFIX
    return wire.Insert(queue=queue, value=Raw(json.encode(chore)), after=[task.id])


def fork_insert(old: wire.Task, id_: str) -> wire.Insert:
    """Return the task of a fork. It begins in the done queue, so that no worker can run half of a journal."""
    arguments, header = _split(old)
    kept: dict[str, Any] = {name: header[name] for name in _FORKED_FIELDS if name in header}
    if "parent" in header:  # a child's retention only outlasts its report
        kept.pop("keep_ms", None)
    kept[workflows.IS_WORKFLOW] = True
    return wire.Insert(
        queue=function_of(old.queue) + FINISHED_SUFFIX,
        id=id_,
        value=Raw(json.encode({**arguments, _HEADER: kept})),
        delay_ms=_FORK_MS,
        group=old.group or "",
        priority=old.priority,
    )


def forked_journal(
    entries: Sequence[workflows.Entry], id_: str, step: int
) -> list[workflows.Entry]:
    """Return the journal of a fork of the workflow ``id_`` at a step. Raises ``invalid`` if it cannot begin there."""
    undone = _first_undone(entries)
    if 0 < undone < step:  # the fork would go on with a payment that was refunded
        detail = f"step {undone} was undone: fork at step {undone} or earlier"
        raise Refusal("invalid", detail, field="step")
    count = 0
    for index, entry in enumerate(entries):
        if step <= count + len(entry.commands):
            last = replace(entry, commands=entry.commands[: step - count - 1])
            redo = workflows.Redo([], f"forked from {id_} at step {step}", is_fork=True)
            late = _late_results(entries, index, step)
            return [*entries[:index], last, *late, workflows.Entry(entry.time, [redo])]
        count += len(entry.commands)
    detail = f"there is no step {step}: the workflow has the steps 1 to {count}"
    raise Refusal("invalid", detail, field="step")


def _late_results(
    entries: Sequence[workflows.Entry], index: int, step: int
) -> list[workflows.Entry]:
    """Return entries with the results of the steps before ``step`` that were still running at ``entries[index]``.

    Timers that fired before one of these results are included, so that a race keeps its winner.
    """
    rows = [row for entry in entries for row in entry.commands][: step - 1]
    later = entries[index + 1 :]
    done = [
        event
        for entry in later
        for event in entry.events
        if isinstance(event, workflows.Done)
        and 0 < event.number <= len(rows)
        and not workflows.is_timeout(rows[event.number - 1])
    ]
    while done and rows[done[-1].number - 1].kind == "timer":
        done.pop()
    patches = [name for entry in later for name in entry.patches]
    return [workflows.Entry(entries[index].time, [event], patches=patches) for event in done]


def _first_undone(entries: Sequence[workflows.Entry]) -> int:
    return min([row.undoes for entry in entries for row in entry.commands if row.undoes], default=0)


def workflow_document(
    task: wire.Task, waits: workflows.Waits | None, now_ms: int
) -> WorkflowReport:
    """Return the document of a workflow, without its timeline."""
    arguments, header = _split(task)
    state, error = state_of(task, now_ms), task.cancelled or task.err
    if task.cancelled and isinstance(stored := header.get("error"), dict):  # a failed child
        error = str(stored.get("text"))
    return WorkflowReport(
        id=task.id,
        workflow=function_of(task.queue),
        key=task.key or "",
        state=state,
        created=task.created,
        modified=task.modified,
        arguments=arguments,
        parent=str(header.get("parent", "")),
        result=header.get("result") if state == "finished" else None,
        error=error,
        waits=waits if task.claims and state != "running" else None,  # otherwise it is outdated
    )


def for_msgpack(item: Any) -> Any:
    """Return a copy of a document that MessagePack can encode, although clients have stored integers of any size.

    In arguments and results they become floats, as in a task's value. A time or a count becomes the nearest that fits.
    """
    if isinstance(item, Struct):
        fields = {name: getattr(item, name) for name in item.__struct_fields__}
        converted = {
            name: value_from_json(json.encode(value), "msgpack")
            if name in _JSON_FIELDS and value
            else for_msgpack(value)
            for name, value in fields.items()
        }
        return replace(item, **converted)
    if isinstance(item, list):
        return list(map(for_msgpack, item))
    return max(-MAX_NUMBER, min(item, MAX_NUMBER)) if type(item) is int else item


def add_timeline(
    workflow: WorkflowReport, entries: Sequence[workflows.Entry], is_whole: bool
) -> None:
    """Add what the journal says to a workflow's document."""
    try:
        timeline = workflows.timeline(entries)
    except (MsgspecError, IndexError, TypeError, RecursionError):  # no worker has written this
        workflow.truncated = True
        return
    workflow.steps, workflow.signals = timeline.steps, timeline.signals
    workflow.truncated, workflow.first_undone = not is_whole, _first_undone(entries)
    if workflow.state == "failed" and not workflow.parent and entries:
        redone = [it for it in entries[-1].events if isinstance(it, workflows.Redo)]
        unfinished = [
            it.number for it in timeline.steps if it.state == "open" and it.kind == "step"
        ]
        workflow.repeats = sorted({*unfinished, *(n for it in redone for n in it.numbers)})
