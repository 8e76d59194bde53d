"""Copy the timeline of an ended workflow from its journal, which is deleted long before its record. Pure.

``raftq.wire.journal.entries`` defines the journal. Any worker can write one, so only its valid beginning is read.
"""

from itertools import takewhile
from typing import Any, Final, NamedTuple

from msgspec import json
from msgspec.structs import replace

from raftq.safe_text.printable import shortened, truncated
from raftq.wire.history import RecordedSignal, Retry, Step
from raftq.wire.journal.entries import (
    SignalWait,
    TimelineMap,
    TimelineStep,
    timeline_of,
    valid_entries,
)
from raftq.wire.journal.signals import ReceivedSignal, SignalLog, settle
from raftq.wire.sizes import MAX_DECODED_BYTES
from raftq_cluster.core.field_types import MAX_NUMBER
from raftq_cluster.core.log_records import records_of
from raftq_cluster.core.outcomes import LogPage

MAX_ENTRIES: Final = 1_000  # that are read
_MAX_READ_ITEMS: Final = 50_000  # entries, events and commands
MAX_ITEMS: Final = 500  # steps in a record, and also signals, maps and waits
MAX_TEXT_CHARS: Final = 500  # of a step's arguments, result or error, and of a signal's value
MAX_RETRIES: Final = 10  # that a step lists; the last ones
MAX_NAMES: Final = 10  # of the signals of one wait


class RecordedTimeline(NamedTuple):
    """The fields of a record that come from its journal, and whether they cover all of it."""

    steps: list[Step]
    signals: list[RecordedSignal]
    maps: list[TimelineMap]
    signal_waits: list[SignalWait]
    is_complete: bool
    cancelled_by: str


def recorded_timeline(journal: LogPage, state: str, *, can_requeue: bool) -> RecordedTimeline:
    """Return the steps, signals, maps and waits in the journal of an event.

    They end before a chunk that is still on disk, because it could not be loaded.
    """
    chunks = takewhile(lambda chunk: isinstance(chunk.value, bytes), journal.chunks)
    records = records_of(journal._replace(chunks=tuple(chunks)))[:MAX_ENTRIES]
    entries = valid_entries((record.value for record in records), _MAX_READ_ITEMS)
    is_whole = len(entries) == journal.end - journal.start
    timeline, received = timeline_of(entries), SignalLog(entries).signals
    if is_whole:
        settle(received, state, can_requeue=can_requeue)
    steps = list(map(_step, timeline.steps[:MAX_ITEMS]))
    signals = list(map(_signal, received[:MAX_ITEMS]))
    maps = [
        replace(
            map_, number=_bounded(map_.number), name=_cut(map_.name), items=_bounded(map_.items)
        )
        for map_ in timeline.maps[:MAX_ITEMS]
    ]
    waits = [
        replace(wait, names=list(map(_cut, wait.names[:MAX_NAMES])))
        for wait in timeline.signal_waits[:MAX_ITEMS]
    ]
    is_short = max(len(timeline.steps), len(received), len(timeline.signal_waits)) <= MAX_ITEMS
    is_complete = is_short and is_whole and timeline.has_all_waits
    return RecordedTimeline(steps, signals, maps, waits, is_complete, _cut(timeline.cancelled_by))


def _step(step: TimelineStep) -> Step:
    return Step(
        kind=step.kind,
        name=_cut(step.name),
        state=step.state,
        started=step.started,
        ended=step.ended,
        worker=_cut(step.worker),
        child=_cut(step.child),
        arguments=_text(step.arguments),
        result=_text(step.result),
        error=_cut(step.error),
        attempts=_bounded(step.attempts) or 1,
        retries=[
            Retry(at=retry.at, error=_cut(retry.error), retry_at=retry.retry_at)
            for retry in step.retries[-MAX_RETRIES:]
        ],
        undoes=_bounded(step.undoes),
        purpose=step.purpose,
        map=_bounded(step.map),
        began=step.began,
        child_attempts=_bounded(step.child_attempts),
    )


def _signal(signal: ReceivedSignal) -> RecordedSignal:
    return RecordedSignal(
        name=_cut(signal.name),
        value=_text(signal.value),
        sender=_cut(signal.sender),
        at=signal.at,
        by=_cut(signal.by),
        state=signal.state,
        reason=_cut(signal.reason),
        reply=_text(signal.reply),
    )


def _bounded(number: int) -> int:
    return max(0, min(number, MAX_NUMBER))


def _text(value: Any) -> str:
    text = json.encode(value)
    if len(text) <= MAX_DECODED_BYTES:
        text = json.format(text, indent=-1)
    return "" if text == b"null" else _cut(truncated(text, MAX_DECODED_BYTES))


def _cut(text: str) -> str:
    return shortened(text, MAX_TEXT_CHARS)
