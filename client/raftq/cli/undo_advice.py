"""Say how to undo a deletion or a cancellation, or that it is final."""

from typing import TYPE_CHECKING, Final

from raftq.cli.times import rfc3339
from raftq.safe_text.command_line import command_line, options_of
from raftq.wire.jobs import MAX_IDS, BulkReply, CancelRequest, DeleteTasksRequest
from raftq.wire.names import done_queue, work_queue_of

if TYPE_CHECKING:
    from raftq.cli.invocation import Invocation

_UNDO: Final = "--state cancelled"
# The filters that still match a task when it is cancelled, which clears its error and its origin.
_LASTING_FILTERS: Final = ("group", "key_prefix")


def outlook(count: int, undoable: int) -> str:
    """Say for how many of ``count`` tasks an action can be undone."""
    if not undoable:
        return "this is final"
    rest = f" for {undoable} of the {count} tasks, and is final for the others" * (undoable < count)
    return f"this can be undone{rest}"


def preview_deletion(invocation: "Invocation", found: BulkReply) -> None:
    """Say what a dry run has found out about the consequences of a deletion, unless nobody is asked."""
    if not found.count or (invocation.yes and not invocation.dry_run):
        return
    if count := len(found.dependents):
        number = f"at least {count}" if count == MAX_IDS else count
        invocation.say(
            f"dependents that would be cancelled or unblocked, which cannot be undone: {number}"
        )
    invocation.say(outlook(found.count, found.undoable))


def report_deletion(
    invocation: "Invocation", request: DeleteTasksRequest, total: BulkReply
) -> None:
    """Say how to undo a bulk deletion, whose replies add up to ``total``."""
    queue = request.queue or ""
    if total.undoable:
        invocation.say(
            f"{outlook(total.count, total.undoable)}: {_command(queue, request, total.before)}"
        )
    elif total.kept:
        kept_in = done_queue(work_queue_of(queue))
        invocation.say(f"they are kept in {kept_in}, but raftq requeue returns them only by id")
    elif total.count:
        invocation.say(outlook(total.count, 0))


def report_cancellation(
    invocation: "Invocation",
    request: CancelRequest,
    count: int,
    undoable: int,
    *,
    ids: list[str],
    since: int,
) -> None:
    """Say how to undo the cancellation of ``count`` tasks: by their ``ids``, or else by the time of its start."""
    if undoable and not invocation.dry_run:
        by_id = command_line("raftq requeue", *ids, options=_UNDO)
        command = _command(request.path, request, since) if request.path else by_id
        invocation.say(f"{outlook(count, undoable)}: {command}")
    elif count:
        invocation.say(outlook(count, undoable))


def _command(path: str, request: CancelRequest | DeleteTasksRequest, since: int) -> str:
    filters = {name: value for name, value in request.filters().items() if name in _LASTING_FILTERS}
    options = options_of({"since": rfc3339(since), **filters})
    return command_line("raftq requeue", path, options=f"{_UNDO} {options}")
