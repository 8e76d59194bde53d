"""A worker's part in the job history: it turns the history on for its functions, and reports their results."""

import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from msgspec import UNSET, Raw, json

from raftq.client.async_client import AsyncClient
from raftq.errors import DependencyError, InvalidRequest, Overloaded, PermissionDenied, RaftqError
from raftq.jobs.cancel_and_rerun import MAX_TRIES
from raftq.jobs.definition import JobDefinition
from raftq.jobs.serialization.arguments import encode
from raftq.model.docs import DocInsert
from raftq.wire.durations import DAY_MS
from raftq.wire.history import DEFAULT_HISTORY_MS, FUNCTIONS_SUFFIX, MAX_FIELD_BYTES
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


async def write_retention(client: AsyncClient, functions: Sequence[JobDefinition]) -> None:
    """Declare the retention of functions with docs. Where a setting contradicts ``history=``, override that too.

    Only the latter needs the permission ``admin``. A refusal is logged, because jobs must run without a history too.

    Raises:
        Overloaded: the cluster has no room for the docs.
    """
    by_path: dict[str, dict[str, int | None]] = {}
    for function in functions:
        path, _, name = function.queue.rpartition("/")
        by_path.setdefault(path, {})[name] = function.config.history_ms
    for path, retentions in by_path.items():
        try:
            await _declare(client, path + FUNCTIONS_SUFFIX, retentions)
        except (PermissionDenied, InvalidRequest) as error:
            _warn(error, f"{path}/*", DEFAULT_HISTORY_MS)
    rows: Sequence[Settings] | None = None
    for function in functions:
        wanted = function.config.history_ms
        if wanted is None:
            continue
        try:
            rows = await client.settings() if rows is None else rows
            if _retention_ms(rows, function.queue) not in (None, wanted):
                await client.configure(function.queue, history=wanted / 1_000)
        except (PermissionDenied, Overloaded) as error:
            _warn(error, function.queue, wanted)


async def _declare(client: AsyncClient, namespace: str, wanted: dict[str, int | None]) -> None:
    """Store a doc for each function. ``wanted`` has the retention by function name: None for the default, 0 for off."""
    for _ in range(MAX_TRIES):
        docs = await client.docs(namespace, id=list(wanted), limit=len(wanted))
        missing = sorted(wanted.keys() - {doc.id for doc in docs})
        inserts = [DocInsert(namespace, name, wanted[name], id=name) for name in missing]
        changes = [doc.change(value=wanted[doc.id]) for doc in docs if doc.value != wanted[doc.id]]
        with suppress(DependencyError):  # another worker was faster
            if inserts or changes:
                await client.modify(doc_inserts=inserts, doc_changes=changes)
            return


def _warn(error: RaftqError, pattern: str, retention_ms: int) -> None:
    _log.warning(
        "cannot set the retention of the job history: %s. An administrator can: raftq queues set '%s' --history %s",
        error,
        pattern,
        f"{retention_ms / DAY_MS:g}d" if retention_ms else "off",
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
