"""Format an event as one line, for people or as JSON."""

from typing import TYPE_CHECKING, Final

from raftq.cli.times import local_clock
from raftq.wire.durations import format_duration
from raftq.wire.names import is_done_queue, work_queue_of
from raftq.wire.worker_names import place_of

if TYPE_CHECKING:
    from raftq.wire.events import Event

_KIND_CHARS: Final = len("configured")
# The longest delay. A task that waits for other tasks is marked by an arrival time that is even later.
_DELAY_MAX_MS: Final = 10 * 365 * 86_400_000


def token_text(token: str, via: str) -> str:
    """Format the fields ``token`` and ``via`` of an event or a record."""
    return " ".join(filter(None, [token and f"token {token}", via and f"via {via}"]))


def event_text(event: "Event", *, for_people: bool, with_id: bool = True) -> str:
    """Format an event as JSON, or as text with its time, kind, task, queue, client, token and error."""
    if not for_people:
        from raftq.wire.formats import encode

        return encode(event).decode()
    names = [
        work_queue_of(queue) if is_done_queue(queue) else queue
        for queue in (event.queue, event.to)
        if queue
    ]
    parts = [local_clock(event.at), f"{event.kind:<{_KIND_CHARS}}"]
    parts += [event.id] if event.id and with_id else []
    parts.append(" → ".join(dict.fromkeys(names)))
    if event.by:
        parts.append(f"by {place_of(event.by)}")
    if tokens := token_text(event.token, event.via):
        parts.append(tokens)
    if event.waited_ms:
        parts.append(f"after {format_duration(event.waited_ms)}")
    if event.due - event.at > _DELAY_MAX_MS:
        parts.append("blocked by other tasks")
    elif event.due:
        parts.append(f"due in {format_duration(max(0, event.due - event.at))}")
    line = "  ".join(parts)
    return f"{line}: {event.error}" if event.error else line
