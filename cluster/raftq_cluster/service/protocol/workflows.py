"""Convert between the stored form of workflows and the documents of their verbs. Pure.

Tasks and docs must have their values in JSON. Clients can store anything, so what cannot be decoded counts as missing.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from msgspec import UNSET, MsgspecError, Raw, Struct, convert, json
from msgspec.structs import replace

from raftq.wire import documents as wire
from raftq.wire import forks, workflows
from raftq.wire.command_line import command_line
from raftq.wire.durations import DAY_MS
from raftq.wire.formats import value_from_json
from raftq.wire.workflow_api import WorkflowReport
from raftq_cluster.core.field_types import MAX_NUMBER
from raftq_cluster.core.patterns import DEAD_LETTER_SUFFIX, FINISHED_SUFFIX
from raftq_cluster.service.protocol.jobs import state_of
from raftq_cluster.service.refusals import Refusal

_HEADER: Final = "#"
_JSON_FIELDS: Final = ("arguments", "result", "value")  # of a workflow, a step and a signal
_FORK_MS: Final = 60_000  # for the copy of a journal; then a worker reports the fork as interrupted
_FORKED_FIELDS: Final = ("keep_ms", "zones", "jobs")  # of the header
_decode_raw_object: Final = json.Decoder(dict[str, Raw]).decode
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


class ForkOf(NamedTuple):
    """The id of a fork's original, and the first step that runs again."""

    id: str
    step: int


def fork_of(task: wire.Task) -> ForkOf | None:
    """Return what a fork is made from, until its journal is complete."""
    try:
        return convert(header_of(task).get(workflows.FORK_OF), ForkOf)
    except MsgspecError:
        return None


def successor_of(task: wire.Task) -> str:
    """Return the id of a workflow's fork, or ""."""
    return str(header_of(task).get(workflows.SUCCESSOR, ""))


def fork_step(old: wire.Task, entries: Sequence[workflows.Entry], step: int) -> int:
    """Return the step at which a fork begins: ``step``, or the default if that is 0. Raises ``invalid``."""
    is_finished = has_ended(old) and not old.cancelled
    if not has_ended(old) and "parent" in header_of(old):
        raise Refusal("invalid", f"a workflow waits for {old.id}: requeue it, or cancel it first")
    if not requeue_refusal(old):
        _refuse_to_bypass_requeue(old, entries, step)
    if not (step or is_finished):
        return forks.default_step(entries)
    count = len(forks.rows_of(entries))
    if not 0 < step <= max(1, count + (not is_finished)):
        problem = f"there is no step {step}" if step else "name the first step to run again"
        raise Refusal("invalid", f"{problem}: {old.id} has the steps 1 to {count}", field="step")
    if found := forks.obstacle(entries, step):
        detail = f"step {found.number} {found.reason}: fork at step {found.number} or earlier"
        raise Refusal("invalid", detail, field="step")
    return step


def _refuse_to_bypass_requeue(
    old: wire.Task, entries: Sequence[workflows.Entry], step: int
) -> None:
    requeue = command_line("raftq requeue", old.id)
    if undone := forks.unfinished_undo(entries):  # nothing else would retry it
        detail = f"the undo of step {undone} has not succeeded. Retry it first: {requeue}"
        raise Refusal("invalid", detail)
    # A fork would lose its unread signals, results of children and cancellation. Broken code would compensate it.
    if not step and forks.rows_of(entries) and not forks.has_failed(entries):
        detail = f"{old.id} was interrupted, and has not failed. Name a step, or fix the cause and run: {requeue}"
        raise Refusal("invalid", detail, field="step")


def refuse_fork_of_child(child: wire.Task, parent: wire.Task) -> None:
    """Raise ``invalid`` if the parent may have compensated for the child, or its fork may run the child again."""
    if parent.cancelled or parent.queue.endswith(DEAD_LETTER_SUFFIX) or successor_of(parent):
        instead = command_line("raftq fork", successor_of(parent) or parent.id)
        raise Refusal("invalid", f"{child.id} is a child. Fork its workflow instead: {instead}")


def succession(old: wire.Task, id_: str, step: int) -> wire.ModifyRequest:
    """Return the modification that ends a workflow permanently, and gives its key to the fork ``id_``.

    It requires the version of ``old``, so of all forks, requeues and cancellations of that version only one happens.
    """
    header, function = header_of(old), function_of(old.queue)
    retire = wire.Change(
        id=old.id,
        version=old.version,
        queue=function + FINISHED_SUFFIX,
        value=_with_header(old, header | {workflows.SUCCESSOR: id_}),
    )
    if not has_ended(old):
        keep_ms = header.get("keep_ms")
        retire.delay_ms = max(keep_ms, DAY_MS) if type(keep_ms) is int else DAY_MS
        retire.cancel, retire.err = forks.FORKED_AS + id_, ""
    kept: dict[str, Any] = {name: header[name] for name in _FORKED_FIELDS if name in header}
    if "parent" in header:  # a child's retention only outlasts its report
        kept.pop("keep_ms", None)
    kept |= {workflows.IS_WORKFLOW: True, workflows.FORK_OF: [old.id, step]}
    insert = wire.Insert(
        queue=function,
        id=id_,
        value=_with_header(old, kept),
        delay_ms=_FORK_MS,
        key=old.key or "",
        if_key_exists="fail",
        group=old.group or "",
        priority=old.priority,
    )
    return wire.ModifyRequest(changes=[retire], inserts=[insert])


def fork_start(task: wire.Task) -> wire.Change:
    """Return the change that lets workers run a fork, whose journal is complete."""
    header = {name: it for name, it in header_of(task).items() if name != workflows.FORK_OF}
    return wire.Change(
        id=task.id,
        version=task.version,
        queue=function_of(task.queue),
        delay_ms=0,
        value=_with_header(task, header),
        attempt=0,
        err="",
    )


def _with_header(task: wire.Task, header: dict[str, Any]) -> Raw:
    """Return a task's value with another header. The arguments stay undecoded, so numbers keep their precision."""
    try:
        arguments = _decode_raw_object(task.value or b"")
    except MsgspecError:
        raise Refusal("invalid", f"the value of {task.id} is not an object") from None
    return Raw(json.encode({**arguments, _HEADER: header}))


def requeue_refusal(task: wire.Task) -> str:
    """Return why a workflow that has ended or failed cannot be requeued, and what to run instead; or ""."""
    if successor := successor_of(task):
        return forks.fork_advice(task.id, forks.FORKED_AS + successor, successor)
    if not has_ended(task):
        return forks.advice_in(task.id, task.err)
    if not task.cancelled:
        return forks.fork_advice(task.id, "it has finished") + " --step NUMBER"
    if task.cancelled.startswith(workflows.CHILD_FAILED):
        parent = str(header_of(task).get("parent", ""))
        return forks.fork_advice(task.id, "it is a child that has failed", parent)
    return forks.fork_advice(task.id, "it was cancelled")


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
        successor=successor_of(task),
        requeue_refusal=requeue_refusal(task),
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


def _would_time_out(entries: Sequence[workflows.Entry], now_ms: int) -> bool:
    """Return whether a requeue would only cancel a workflow. Its timeout keeps running in the dead-letter queue."""
    is_late = (deadline := forks.deadline_of(entries)) is not None and deadline <= now_ms
    return is_late and forks.has_failed(entries) and not forks.unfinished_undo(entries)


def add_timeline(
    workflow: WorkflowReport, entries: Sequence[workflows.Entry], is_whole: bool, now_ms: int
) -> None:
    """Add what the journal says to a workflow's document."""
    try:
        timeline = workflows.timeline(entries)
        if workflow.state in ("failed", "cancelled") and is_whole and not workflow.successor:
            workflow.fork_step = forks.default_step(entries)
            if not workflow.requeue_refusal and _would_time_out(entries, now_ms):
                workflow.requeue_refusal = forks.fork_advice(workflow.id, "its timeout has passed")
    except (MsgspecError, IndexError, TypeError, RecursionError):  # no worker has written this
        workflow.truncated = True
        return
    workflow.steps, workflow.signals = timeline.steps, timeline.signals
    workflow.truncated = not is_whole
    if workflow.state == "failed" and not workflow.parent and entries:
        redone = [it for it in entries[-1].events if isinstance(it, workflows.Redo)]
        unfinished = [
            it.number for it in timeline.steps if it.state == "open" and it.kind == "step"
        ]
        workflow.repeats = sorted({*unfinished, *(n for it in redone for n in it.numbers)})
