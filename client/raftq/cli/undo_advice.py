"""Say how to undo a deletion or a cancellation, or that it is final."""

from typing import TYPE_CHECKING, Final

from raftq.cli.times import rfc3339
from raftq.safe_text.command_line import command_line, options_of
from raftq.wire.jobs import MAX_IDS, BulkReply, CancelRequest, DeleteTasksRequest
from raftq.wire.names import done_queue, work_queue_of

if TYPE_CHECKING:
    from raftq import Client
    from raftq.cli.invocation import Invocation

_UNDO: Final = "--state cancelled"
# The filters that still match a task when it is cancelled, which clears its error and its origin.
_LASTING_FILTERS: Final = ("group", "key_prefix")
_NO_DEPENDENTS: Final = "an undo does not restore dependents, or block them again"
_BY_TIME: Final = (
    f"{_NO_DEPENDENTS}. This one also restores later cancellations under its path,"
    " so check its count with --dry-run"
)


def outlook(count: int, undoable: int) -> str:
    """Say for how many of ``count`` tasks an action can be undone."""
    if not undoable:
        return "this is final"
    rest = f" for {undoable} of the {count} tasks, and is final for the others" * (undoable < count)
    return f"this can be undone{rest}"


def preview_deletion(
    invocation: "Invocation", request: DeleteTasksRequest, found: BulkReply
) -> None:
    """Say what a dry run has found out about the consequences of a deletion, unless nobody is asked."""
    if not found.count or (invocation.yes and not invocation.dry_run):
        return
    if count := len(found.dependents):
        number = f"at least {count}" if count == MAX_IDS else count
        invocation.say(
            f"dependents that would be cancelled or unblocked, which cannot be undone: {number}"
        )
    if found.undoable or not found.kept:
        invocation.say(outlook(found.count, found.undoable))
    _report_kept(invocation, request, found)


def report_deletion(
    invocation: "Invocation", request: DeleteTasksRequest, total: BulkReply
) -> None:
    """Say how to undo a bulk deletion, whose replies add up to ``total``."""
    if total.undoable or not total.kept:
        command = _command(request.queue or "", request, total.before)
        _report(invocation, total.count, total.undoable, command, _BY_TIME)
    _report_kept(invocation, request, total)


def report_cancellation(
    invocation: "Invocation",
    request: CancelRequest,
    count: int,
    undoable: int,
    *,
    ids: list[str],
    since: int,
    room: float,
) -> None:
    """Say how to undo the cancellation of ``count`` tasks: by their ``ids``, or else by the time of its start."""
    if undoable and room < count:  # only a dry run has a limited ``room``
        invocation.say(
            f"this may be final for some tasks: the store has room to keep only about {room}"
        )
        invocation.say(_NO_DEPENDENTS)
    elif request.dry_run:
        _report(invocation, count, undoable, "", _NO_DEPENDENTS)
    elif request.path:
        _report(invocation, count, undoable, _command(request.path, request, since), _BY_TIME)
    else:
        command = command_line("raftq requeue", *ids, options=_UNDO)
        _report(invocation, count, undoable, command, _NO_DEPENDENTS)


def report_ended_tasks(
    invocation: "Invocation", client: "Client", request: DeleteTasksRequest
) -> None:
    """Say that a final deletion from a queue does not reach its done queue, if that has tasks."""
    kept_in = done_queue(work_queue_of(request.queue or ""))
    if (
        (request.force or request.group)
        and kept_in != request.queue
        and client.queues(exact=kept_in)
    ):
        invocation.say(f"ended tasks, including any that are kept for an undo, stay in {kept_in}")


def _report(invocation: "Invocation", count: int, undoable: int, command: str, limits: str) -> None:
    if undoable:
        invocation.say(outlook(count, undoable) + (command and f": {command}"))
        invocation.say(limits)
    elif count:
        invocation.say(outlook(count, 0))


def _report_kept(invocation: "Invocation", request: DeleteTasksRequest, total: BulkReply) -> None:
    kept_in = done_queue(work_queue_of(request.queue or ""))
    if total.kept:
        invocation.say(f"tasks that are kept in {kept_in} still count towards storage limits")
    if count := total.kept - total.undoable:
        invocation.say(
            f"tasks that are kept in {kept_in}, but that no undo restores: {count}."
            " Dead letters can be requeued by their ids"
        )


def _command(path: str, request: CancelRequest | DeleteTasksRequest, since: int) -> str:
    filters = {name: value for name, value in request.filters().items() if name in _LASTING_FILTERS}
    options = options_of({"since": rfc3339(since), **filters})
    return command_line("raftq requeue", path, options=f"{_UNDO} {options}")
