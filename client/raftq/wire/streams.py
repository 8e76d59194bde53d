"""Documents for reading the output of a job or workflow. ``Emit`` in :mod:`raftq.wire.documents` writes it."""

from typing import Final, Literal

from msgspec import UNSET, Raw, UnsetType, json

from raftq.wire.documents import Document, Id, Position, Reply, TopLevelReply, WaitMs
from raftq.wire.open_sets import Open
from raftq.wire.task_logs import EndState

# What an event counts toward ``MAX_STREAM_BYTES``, beside its value and its step.
EVENT_BYTES: Final = 33

EventType = Literal["chunk", "retry", "discard", "truncated", "end"]


class StreamRequest(Document):
    """The output of a job or workflow after the cursor ``after``; 0 is the beginning. Every node accepts every cursor.

    With ``wait_ms``, the node waits up to that long for an event. With ``Accept: text/event-stream``, it
    sends each event as an unnamed server-sent event with its cursor as the id, and ``Last-Event-ID``
    overrides ``after``. Close the connection at the event ``end``, or a browser reconnects and gets it again.
    """

    id: Id
    after: Position = 0
    wait_ms: WaitMs = 0


class StreamEvent(Reply, omit_defaults=True):
    """One event of a stream. To resume after it, pass its ``cursor`` as ``after``. ``at`` is the log time of its write.

    - ``chunk``: the job, the workflow, or its ``step`` has emitted ``value``.
    - ``retry``: the job or the ``step`` runs again. Discard all earlier chunks with the same ``step``.
    - ``discard``: the ``step`` has failed or was cancelled, or its result was rejected. Discard its chunks likewise.
    - ``truncated``: you have missed events, because a stream keeps only its newest 16 MiB. They may
      have discarded chunks that you have. It has no ``at``.
    - ``end``: the run is over, with this ``state``. It has no ``at``, and only a requeue continues the stream.

    ``step`` is the number of the step's first attempt. After a restart of the workflow, it has a
    prefix, as in ``12.3``.
    """

    type: Open[EventType]
    cursor: int
    at: int = 0
    step: str = ""
    value: Raw | UnsetType = UNSET
    state: Open[EndState] | UnsetType = UNSET


class StreamReply(TopLevelReply, kw_only=True):
    """The next events, limited in bytes. Unless the last one is ``end``, continue after ``cursor``."""

    events: list[StreamEvent]
    cursor: int


def server_sent_event(event: StreamEvent) -> str:
    """Return an event in the format of the WHATWG's HTML standard, section 9.2."""
    # A value is stored as its client has formatted it. In JSON, a line break can only be white space.
    data = json.encode(event).replace(b"\n", b" ").replace(b"\r", b" ")
    return f"id: {event.cursor}\ndata: {data.decode(errors='replace')}\n\n"
