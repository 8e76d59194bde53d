"""The SQL generator that lists the records of workflows in the order of their creation.

See ``database`` and ``search``.
"""

import time
from collections.abc import Sequence
from typing import Final, TypeAlias

from raftq.wire.documents import MAX_TASK_KEY_BYTES
from raftq.wire.workflows import WorkflowsRequest
from raftq_cluster.history import search
from raftq_cluster.history.database import SqlGenerator
from raftq_cluster.history.rows import CANCELLED, OUTCOMES, Row
from raftq_cluster.history.search import Condition, select

Position: TypeAlias = tuple[int, str]  # ``Row.created`` and ``Row.id``

_INDEXED: Final[Condition] = ("is_workflow > 0", ())  # the condition of the partial index
# A workflow that is requeued gets another record when it ends again.
_IS_LAST: Final = (
    "NOT EXISTS (SELECT 1 FROM raftq.history AS later WHERE later.id = history.id"  # noqa: S608 - constants
    f" AND later.created + 0 = history.created AND later.outcome + 0 <= {CANCELLED}"
    " AND later.ended >= history.ended AND (later.ended > history.ended OR later.position > history.position))"
)


def records(
    request: WorkflowsRequest,
    patterns: Sequence[str] | None,
    span: tuple[int, Position],
    now_ms: int,
) -> SqlGenerator[tuple[list[Row], Position | None]]:
    """Return the last records of the newest matching workflows, and the position to continue at; None at the end.

    Args:
        request: the filters, except for ``path``, and the limit.
        patterns: the queues that may be listed; None for all.
        span: the earliest ``created`` of interest, and the position that the workflows must precede.
        now_ms: the log time, at which records may have expired.
    """
    since, before = span
    filters = [*_filters(request, patterns), ("expires + 0 > ?", [now_ms]), (_IS_LAST, ())]
    by_key = yield from _by_key(request.exact_key or request.key_prefix)
    found: list[tuple[int, str, int, int]] = []
    deadline_s = time.monotonic() + search.SEARCH_S
    while True:
        start = since if by_key else (yield from _last_examined(since, before))
        created = "created + 0" if by_key else "created"
        conditions = [*(by_key or [_INDEXED]), _between(created, start, before), *filters]
        rest = f"ORDER BY {created} DESC, id DESC LIMIT {request.limit + 1 - len(found)}"
        found += yield select(f"created, id, position, {search.ROW_CHARS}", conditions, rest)
        before = (start, "")  # names no id, because the client may not read that workflow
        if start == since or len(found) > request.limit or time.monotonic() >= deadline_s:
            break
    count, rows = yield from _rows(found[: request.limit])
    if count < len(found):
        return rows, found[count - 1][:2]
    return rows, None if start == since else before


def _filters(request: WorkflowsRequest, patterns: Sequence[str] | None) -> list[Condition]:
    filters = [] if patterns is None else [search.in_queues(patterns)]
    if request.workflow:
        filters.append(("queue || '' = ?", [request.workflow]))
    if request.state:
        filters.append((f"outcome + 0 = {OUTCOMES.index(request.state)}", ()))
    if request.top_level:
        filters.append(("is_workflow + 0 = 1", ()))
    if request.group:
        filters.append(("task_group = ?", [request.group]))
    if request.key_prefix:
        filters.append((f"substr(key, 1, {len(request.key_prefix)}) = ?", [request.key_prefix]))
    if request.exact_key:
        filters.append(("key || '' = ?", [request.exact_key]))
    return filters


def _by_key(prefix: str) -> SqlGenerator[list[Condition]]:
    """Return conditions for the index of keys, if so few keys have the prefix that one statement can sort them."""
    highest = prefix + "\U0010ffff" * (MAX_TASK_KEY_BYTES // 4)
    in_range: Condition = ("key BETWEEN ? AND ? AND key <> ''", [prefix, highest])
    rest = f"LIMIT 1 OFFSET {search.MAX_EXAMINED_ROWS}"
    if not prefix or (yield select("1", [in_range], rest)):
        return []
    return [in_range, ("is_workflow + 0 > 0", ())]


def _between(created: str, since: int, before: Position) -> Condition:
    sql = f"{created} >= ? AND {created} <= ? AND ({created} < ? OR id || '' < ?)"
    return sql, [since, before[0], *before]


def _last_examined(since: int, before: Position) -> SqlGenerator[int]:
    """Return the earliest ``created`` that one statement may examine."""
    rest = f"ORDER BY created DESC LIMIT 1 OFFSET {search.MAX_EXAMINED_ROWS - 1}"
    rows = yield select("created", [_INDEXED, _between("created", since, before)], rest)
    return int(rows[0][0]) if rows else since


def _rows(found: Sequence[tuple[int, str, int, int]]) -> SqlGenerator[tuple[int, list[Row]]]:
    """Return how many of the rows fit in a page, and those of them that were not deleted meanwhile."""
    positions, chars = list[int](), 0
    for *_, position, row_chars in found:
        if chars >= search.MAX_PAGE_CHARS:
            break
        positions.append(position)
        chars += row_chars
    if not positions:
        return 0, []
    condition = f"position IN ({', '.join('?' * len(positions))})", positions
    return len(positions), list(map(Row._make, (yield select(search.COLUMNS, [condition], ""))))
