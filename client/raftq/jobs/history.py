"""A worker's part in the job history: it turns the history on for its functions, and reports their results."""

import logging
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import UNSET, Raw, json

from raftq.client.async_client import AsyncClient
from raftq.errors import Overloaded, PermissionDenied
from raftq.jobs.definition import JobDefinition
from raftq.jobs.serialization.arguments import encode
from raftq.wire.documents import TaskResult
from raftq.wire.durations import DAY_MS
from raftq.wire.history import MAX_FIELD_BYTES
from raftq.wire.queue_settings import Settings

DEFAULT_HISTORY_MS: Final = 7 * DAY_MS
_MAX_REASON_CHARS: Final = 500
_log: Final = logging.getLogger("raftq.worker")


def result_for_history(id_: str, result: object) -> TaskResult:
    """Describe a job's result for its record. Never raises: a result is truncated or omitted instead."""
    try:
        text = json.encode(encode(result, "the result"))
    except Exception as error:  # noqa: BLE001 - encoding runs the code of the result's class
        reason = (
            str(error)
            if type(error) is TypeError
            else f"encoding the result raised {type(error).__name__}"
        )
        return TaskResult(
            id=id_, omitted=reason[:_MAX_REASON_CHARS].encode(errors="replace").decode()
        )
    if len(text) <= MAX_FIELD_BYTES:
        return TaskResult(id=id_, value=Raw(text))
    start = text[: MAX_FIELD_BYTES // 2 - 1].decode(errors="ignore")  # escaping can double its size
    return TaskResult(id=id_, value=Raw(json.encode(start)), truncated=True)


async def write_retention(client: AsyncClient, functions: Iterable[JobDefinition]) -> None:
    """Store the ``history=`` of functions, or the default for those whose queues have no such setting.

    If that is refused, log a warning, because jobs must run without a history too.
    """
    functions = list(functions)
    try:
        rows = await client.settings() if functions else []
        for function in functions:
            wanted, stored = function.config.history_ms, _retention_ms(rows, function.queue)
            if stored is None or wanted not in {None, stored}:
                wanted = DEFAULT_HISTORY_MS if wanted is None else wanted
                if wanted or stored:
                    await client.configure(function.queue, history=wanted / 1_000)
    except (PermissionDenied, Overloaded) as error:
        _log.warning(
            "cannot set the retention of the job history: %s. An administrator can: raftq queues set '%s/*' --history 7d",
            error,
            functions[0].app.path,
        )


def _retention_ms(rows: Sequence[Settings], queue: str) -> int | None:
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
