"""Decide which of the tasks that a backend has listed for a text really have it, also in their logs.

Only the application's data counts. The times, digests and field names in a journal would match by chance.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec import MsgspecError, Raw, Struct, json

from raftq.wire.journal import entries
from raftq_cluster.backends.task_filter import TaskFilter
from raftq_cluster.backends.text_search import TextSearch, text_search
from raftq_cluster.core import log_records, queries
from raftq_cluster.core.field_types import content_bytes
from raftq_cluster.core.log_records import LogRecord
from raftq_cluster.core.outcomes import LogPage, TaskRow
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.protocol.long_replies import compute

PAGE_BYTES: Final = 256 * 1024  # of each log, in one read


class _Outcome(Struct):
    """The fields of a ``ChildResult`` that have the application's data."""

    value: Raw = Raw()
    error: Raw = Raw()


async def with_text(
    service: ServiceApi, rows: Sequence[TaskRow], wanted: TaskFilter
) -> list[TaskRow]:
    """Return the tasks that have the filter's text. Their values must be loaded.

    The backend ends a page when the values and logs of its tasks reach a certain size, which bounds the work here.
    """
    size_bytes = sum([len(row.value) + len(row.err) + content_bytes(row.optional) for row in rows])
    matches = await compute(service, size_bytes, lambda: list(map(wanted.has_text, rows)))
    search = text_search(wanted.text)
    return [
        row
        for row, is_match in zip(rows, matches, strict=True)
        if is_match or await _is_in_logs(service, row.id, search)
    ]


async def _is_in_logs(service: ServiceApi, id_: str, search: TextSearch) -> bool:
    # The inbox comes first, because its messages can move to the journal between two reads.
    for name in (log_records.INBOX, log_records.JOURNAL, log_records.STREAM):
        position = 0
        while page := await _read(service, id_, name, position):
            size_bytes = sum([len(chunk.value) for chunk in page.chunks])
            is_found, position = await compute(service, size_bytes, partial(_search, page, search))
            if is_found:
                return True
    return False


async def _read(service: ServiceApi, id_: str, name: str, position: int) -> LogPage | None:
    """Return a page of the log ``name``; None if it has no records from ``position`` on, or the task is gone."""
    query = queries.Logs(id_, max_bytes=PAGE_BYTES)._replace(**{name: position})
    # A stale read is enough, because this node has just listed the task.
    logs = (await service.read(query, stale=True)).value
    page: LogPage | None = getattr(logs, name, None)
    return page if page and page.chunks else None


def _search(page: LogPage, search: TextSearch) -> tuple[bool, int]:
    """Return whether a page has the text, and the position of the next page."""
    records = log_records.records_of(page)
    return any(_has_text(record, search) for record in records), page.position + len(records)


def _has_text(record: LogRecord, search: TextSearch) -> bool:
    plain = [record.name, record.text] if record.type == log_records.SIGNAL else [record.text]
    if not search.matches("", plain, record.value):
        return False  # most records need no decoding
    return search.matches("", plain, _contents_of(record))


def _contents_of(record: LogRecord) -> bytes:
    """Return the application's data in a record's value, as JSON. A value of an unknown form counts as a whole."""
    with suppress(MsgspecError, ValueError, RecursionError):
        if record.type == log_records.ENTRY:
            return json.encode([*_contents_of_entry(entries.decode_raw_entry(record.value))])
        if record.type == log_records.OUTCOME:
            outcome = json.decode(record.value, type=_Outcome)
            return b"\0".join([outcome.value, outcome.error])
    return record.value


def _contents_of_entry(entry: entries.JournalEntry) -> Iterator[object]:
    yield [row.arguments for row in entry.commands if row.kind != "timer"]
    yield [(reply.value, reply.reason) for reply in entry.replies.values()]
    yield [[*values.values()] for values in entry.decoded.values()]
    for event in (*entry.events, *entry.withheld):
        match event:
            case entries.Start():
                yield event.arguments, [*event.parents.values()]
            case entries.Signal():
                yield event.name, event.value, event.by
            case entries.Seen():
                yield [(reply.value, reply.reason) for reply in event.replies if reply]
            case entries.Cancel():
                yield event.reason
            case entries.Done():
                yield event.result
            case entries.Failed(error=error):
                yield error.text, error.args, error.fields, error.response
            case entries.Retry():
                yield event.error, event.snooze_reason
