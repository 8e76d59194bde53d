"""A worker's part in the job history: it sets the retention for its functions, and reports their results."""

import logging
from collections.abc import Iterable
from typing import Final

from msgspec import UNSET, Raw, json

from raftq.client.async_client import AsyncClient
from raftq.errors import Overloaded, PermissionDenied, RaftqError
from raftq.jobs.serialization.json_types import encode
from raftq.wire.durations import DAY_MS
from raftq.wire.history import MAX_FIELD_BYTES
from raftq.wire.queue_settings import Settings

_MAX_REASON_CHARS: Final = 500
_log: Final = logging.getLogger("raftq.worker")


def result_for_history(result: object) -> dict[str, object]:
    """Describe a job's result for its record. Never raises: a result is truncated or omitted instead."""
    try:
        text = json.encode(encode(result, "the result"))
    except Exception as error:  # noqa: BLE001 - encoding runs the code of the result's class
        reason = (
            str(error)
            if type(error) is TypeError
            else f"encoding the result raised {type(error).__name__}"
        )
        return {"omitted": reason[:_MAX_REASON_CHARS].encode(errors="replace").decode()}
    if len(text) <= MAX_FIELD_BYTES:
        return {"value": Raw(text)}
    start = text[: MAX_FIELD_BYTES // 2 - 1].decode(errors="ignore")  # escaping can double its size
    return {"value": start, "truncated": True}


async def write_retention(
    client: AsyncClient, rows: Iterable[Settings], queue: str, history_ms: int
) -> bool:
    """Store ``history=`` as a queue setting if ``rows`` has another value, because queue settings take precedence.

    That needs the permission ``admin``. After a refusal, log it and return False: jobs must run without a history too.
    """
    try:
        if _retention_ms(rows, queue) not in (None, history_ms):
            await client.configure(queue, history=history_ms / 1_000)
    except (PermissionDenied, Overloaded) as error:
        warn_about_retention(error, queue, history_ms)
        return False
    return True


def warn_about_retention(error: RaftqError, pattern: str, retention_ms: int) -> None:
    """Log that the history of some queues may not have this retention, and how to set it."""
    _log.warning(
        "cannot set the retention of the job history: %s. An administrator can: raftq queues set '%s' --history %s",
        error,
        pattern,
        f"{retention_ms / DAY_MS:g}d" if retention_ms else "off",
    )


def _retention_ms(rows: Iterable[Settings], queue: str) -> int | None:
    """Return the ``history_ms`` of the most specific pattern that matches a queue and has one."""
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
