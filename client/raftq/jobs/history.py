"""A worker's part in the job history: it sets the retention for its functions, and reports their results."""

import logging
from collections.abc import Iterable
from typing import Final

from msgspec import UNSET, Raw, json

from raftq.client.async_client import AsyncClient
from raftq.errors import Overloaded, PermissionDenied, RaftqError
from raftq.jobs.serialization.alignment import encode_as_any
from raftq.safe_text.command_line import command_line
from raftq.safe_text.printable import truncated
from raftq.wire.durations import DAY_MS
from raftq.wire.history import MAX_FIELD_BYTES
from raftq.wire.queue_settings import Settings

_MAX_REASON_CHARS: Final = 500
_log: Final = logging.getLogger("raftq.worker")


def result_for_history(result: object) -> dict[str, object]:
    """Encode a job's result for the job history. Truncate a large result, and omit one that cannot be encoded."""
    try:
        text = json.encode(encode_as_any(result, "the result"))
    except Exception as error:  # noqa: BLE001 - encoding runs the code of the result's class
        reason = (
            str(error)
            if type(error) is TypeError
            else f"encoding the result raised {type(error).__name__}"
        )
        return {"omitted": reason[:_MAX_REASON_CHARS].encode(errors="replace").decode()}
    if len(text) <= MAX_FIELD_BYTES:
        return {"value": Raw(text)}
    # Keep only half of the limit, because this JSON text is stored as a string, and escaping can double its size.
    start = truncated(text, MAX_FIELD_BYTES // 2 - 1)
    return {"value": start, "truncated": True}


async def write_retention(
    client: AsyncClient, rows: Iterable[Settings], queue: str, history_ms: int
) -> bool:
    """Apply a function's ``history=`` option: keep the job history of its queue for ``history_ms``.

    If the settings in ``rows`` give the queue a different retention, override them with a setting for this queue. That
    needs the permission ``admin``. If the node refuses, log a warning and return False, because the worker must run its
    jobs anyway.
    """
    try:
        if retention_ms_of(rows, queue) not in (None, history_ms):
            await client.configure(queue, history=history_ms / 1_000)
    except (PermissionDenied, Overloaded) as error:
        warn_about_retention(error, queue, history_ms)
        return False
    return True


def warn_about_retention(error: RaftqError, pattern: str, retention_ms: int) -> None:
    """Warn that the history retention could not be set for ``pattern``, and show the command that sets it."""
    retention = f"{retention_ms / DAY_MS:g}d" if retention_ms else "off"
    _log.warning(
        "cannot set the retention of the job history: %s. An administrator can: %s",
        error,
        command_line("raftq queues set", pattern, options=f"--history {retention}"),
    )


def retention_ms_of(rows: Iterable[Settings], queue: str) -> int | None:
    """Return the history retention that the settings in ``rows`` give a queue, or None.

    The most specific pattern wins.
    """
    matching = [
        (row.pattern == queue, len(row.pattern), row.history_ms)
        for row in rows
        if row.history_ms is not UNSET
        and (
            row.pattern == queue
            or (row.pattern.endswith("*") and queue.startswith(row.pattern[:-1]))
        )
    ]
    return max(matching)[2] if matching else None
