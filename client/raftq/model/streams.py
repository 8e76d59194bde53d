"""The class ``StreamEvent``: an item in the output of a job or workflow."""

from dataclasses import dataclass, field
from typing import Any, Literal

from msgspec import Raw
from msgspec.structs import replace

from raftq.model.values import decode_json
from raftq.wire import streams as wire
from raftq.wire.open_sets import Open
from raftq.wire.task_logs import EndState


@dataclass(frozen=True, kw_only=True, slots=True)
class StreamEvent:
    """An event from ``Job.stream``."""

    type: Open[wire.EventType]
    """``"chunk"``; ``"retry"`` or ``"discard"``: earlier chunks with the same ``step`` are void; ``"truncated"``: you
    have missed events that are no longer kept; or ``"end"``, which is the last."""
    cursor: int
    """Pass it as ``after`` to resume behind this event, in any process and on any node."""
    step: str
    """Identifies the step of a workflow in all its attempts, such as ``"3"``; "" for a job, and for ``flow.emit``."""
    value: Any
    """What was emitted, as decoded JSON; None unless this is a chunk."""
    state: Open[EndState] | Literal[""]
    """Of ``"end"``: ``"finished"``, ``"failed"`` or ``"cancelled"``."""
    at: int
    """When it was stored, in ms since the epoch; 0 for ``"truncated"`` and ``"end"``."""
    _document: wire.StreamEvent = field(repr=False, compare=False)

    def sse(self) -> str:
        """Return the event as a node sends it to browsers: a server-sent event with the cursor as its id."""
        return wire.server_sent_event(replace(self._document, cursor=self.cursor))


def stream_event_of(document: wire.StreamEvent) -> StreamEvent:
    """Return the event for a document from a node."""
    return StreamEvent(
        type=document.type,
        cursor=document.cursor,
        step=document.step,
        value=decode_json(document.value) if document.value else None,
        state=document.state or "",
        at=document.at,
        _document=document,
    )


def value_json_of(event: StreamEvent) -> Raw | None:
    """Return the JSON text of what was emitted."""
    return event._document.value or None  # noqa: SLF001 - the accessor
