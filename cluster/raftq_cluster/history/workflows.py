"""Copy the steps and signals of an ended workflow from its journal, which is deleted long before its record. Pure.

``raftq.wire.workflows`` defines the journal. Any worker can write one, so a journal that cannot be read is left out.
"""

from collections.abc import Sequence
from typing import Any, Final

from msgspec import MsgspecError, json

from raftq.wire import workflows
from raftq.wire.history import Retry, Signal, Step
from raftq_cluster.core.events import EXPIRED, RELEASED, RETRIED
from raftq_cluster.core.queries import Docs
from raftq_cluster.core.tables.docs import DocStore
from raftq_cluster.core.tables.history import Mark

MAX_JOURNAL_BYTES: Final = 4 * 2**20  # of the entries that are read
MAX_ITEMS: Final = 500  # steps in a record, and also signals
MAX_TEXT_CHARS: Final = 500  # of a step's arguments, result or error, and of a signal's value
MAX_RETRIES: Final = 10  # that a step lists; the last ones
_ENDS_ATTEMPT_ONLY: Final = frozenset({EXPIRED, RELEASED, RETRIED})


def with_journals(marks: Sequence[Mark], docs: DocStore) -> Sequence[Mark]:
    """Return the marks of an entry, with the journal in each that ends a workflow. ``docs`` is as of that entry."""
    queues = {mark.before.queue for mark in marks}
    of_workflows = {queue for queue in queues if docs.sets_of(workflows.journal_namespace(queue))}
    if not of_workflows:
        return marks
    return [
        mark._replace(journal=_journal_of(mark, docs))
        if mark.before.queue in of_workflows and mark.kind not in _ENDS_ATTEMPT_ONLY
        else mark
        for mark in marks
    ]


def _journal_of(mark: Mark, docs: DocStore) -> list[bytes]:
    """Return the first entries of a workflow's newest journal. If there are more, an empty one ends the list."""
    task = mark.before
    namespace, uid = (
        workflows.journal_namespace(task.queue),
        workflows.uid_of(task.id, task.created),
    )
    # A key is UID.RESTARTS/PAGE. The journals before a restart may not have been deleted yet.
    keys = docs.keys_of(Docs(namespace, (), None, f"{uid}.", f"{uid}/", MAX_ITEMS, True))
    runs = {key.partition("/")[0] for key in keys}
    run = max(runs, key=lambda name: (len(name), name), default="")
    first_page = Docs(
        namespace, (), workflows.journal_key(run, 0), "", "", workflows.ENTRIES_PER_SET, False
    )
    entries: list[bytes] = []
    size_bytes = 0
    for doc, _ in docs.find_docs(first_page):
        size_bytes += len(doc.value)
        if size_bytes > MAX_JOURNAL_BYTES:
            return [*entries, b""]
        entries.append(doc.value)
    return (
        [*entries, b""]
        if workflows.journal_key(run, workflows.ENTRIES_PER_SET) in keys
        else entries
    )


def steps_and_signals(journal: Sequence[bytes]) -> tuple[list[Step], list[Signal], bool]:
    """Return the steps and the signals in a journal from :func:`with_journals`, and whether these are all."""
    try:
        timeline = workflows.timeline(map(workflows.decode_entry, filter(None, journal)))
        steps = list(map(_step, timeline.steps[:MAX_ITEMS]))
        signals = [
            Signal(name=_cut(it.name), value=_text(it.value), sender=_cut(it.sender), at=it.at)
            for it in timeline.signals[:MAX_ITEMS]
        ]
    except (MsgspecError, IndexError, ValueError, RecursionError):
        return [], [], False
    return (
        steps,
        signals,
        all(journal) and max(len(timeline.steps), len(timeline.signals)) <= MAX_ITEMS,
    )


def _step(step: workflows.TimelineStep) -> Step:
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
        attempts=len(step.retries) + 1,
        retries=[Retry(at=it.at, error=_cut(it.error)) for it in step.retries[-MAX_RETRIES:]],
    )


def _text(value: Any) -> str:
    return "" if value is None else _cut(json.encode(value).decode())


def _cut(text: str) -> str:
    return text if len(text) <= MAX_TEXT_CHARS else f"{text[: MAX_TEXT_CHARS - 1]}…"
