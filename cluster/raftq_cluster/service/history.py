"""Answer a client's requests about the job history, with the permissions of its token."""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from itertools import accumulate
from typing import Final, TypeVar, cast

from msgspec import UNSET, Raw, UnsetType, json
from msgspec.structs import replace

from raftq.wire import history as wire
from raftq.wire.durations import HOUR_MS
from raftq.wire.worker_names import release_of
from raftq.wire.workflows import WorkflowsRequest
from raftq_cluster.backends.api import Backend, BackendError
from raftq_cluster.core import permissions
from raftq_cluster.core.events import VIA
from raftq_cluster.core.features import upgrade_note
from raftq_cluster.core.handlers.guards.authorization import forbidden
from raftq_cluster.core.permissions import EVERYWHERE, Grants, covers
from raftq_cluster.core.rules import DELETES_WHOLE_WORDS, TEXT_IN_ANY_LAYOUT
from raftq_cluster.history import search, store, workflow_list
from raftq_cluster.history.coverage import Coverage
from raftq_cluster.history.database import SqlGenerator
from raftq_cluster.history.deletions import Space
from raftq_cluster.history.keeper import History
from raftq_cluster.history.rows import ACTION, OUTCOMES, RELEASED, Details, Row
from raftq_cluster.service.checks import paths
from raftq_cluster.service.checks.names import check_key, check_task_key
from raftq_cluster.service.quotas.tenants import NO_TOKEN, Quotas
from raftq_cluster.service.refusals import Refusal, refusal_of

MAX_PERIODS: Final = 1_000
# A response lists at most this many gaps (periods for which records may be missing). The newest gaps are kept.
MAX_GAPS: Final = 100
_EVERYTHING: Final[Grants] = ((EVERYWHERE, permissions.ALL),)
T = TypeVar("T")


class HistoryView:
    """The job history, restricted to one client's permissions.

    Its methods raise ``Refusal``: ``forbidden``, ``invalid``, or the code of a ``BackendError`` from the history.
    """

    def __init__(
        self,
        history: History,
        backend: Backend,
        quotas: Quotas,
        space: Space,
        grants: Grants = _EVERYTHING,
        tenant: str = NO_TOKEN,
    ) -> None:
        self._history = history
        self._backend = backend
        self._quotas = quotas
        self._space = space
        self._grants = grants
        self._tenant = tenant

    def restricted(self, grants: Grants, tenant: str) -> "HistoryView":
        """Return the view for a client with these permissions."""
        return HistoryView(self._history, self._backend, self._quotas, self._space, grants, tenant)

    async def search(self, request: wire.SearchRequest) -> wire.SearchReply:
        """Return a page of records."""
        check_task_key(request.key or "")
        readable = self._readable_of(request)
        now_ms = self._backend.now_ms()
        name = paths.name_of(request.path)
        self._check_whole_words(request)
        in_any_layout = self._backend.status().log_format >= TEXT_IN_ANY_LAYOUT.log_format

        def generator() -> SqlGenerator[tuple[list[list[Row]], search.Cursor | None, list[Row]]]:
            # If no queue below the path has records, search only the queue that the path itself names. That is faster,
            # because a search for one queue can use the database index.
            is_single_queue = name and not (yield from search.has_rows([f"{name}/*"]))
            narrowed = replace(request, queue=name) if is_single_queue else request
            page, cursor = yield from search.records(
                narrowed, readable, now_ms, in_any_layout=in_any_layout
            )
            return page, cursor, (yield from search.open_attempts(request, readable, now_ms))

        (page, cursor, attempts), coverage = await self._read(
            generator(), readable or [request.queue or EVERYWHERE]
        )
        return wire.SearchReply(
            records=[_record(rows, with_steps=bool(request.id)) for rows in page],
            next="" if cursor is None else _cursor_text(*cursor),
            gaps=_gaps(coverage, request.queue or "", readable, request.since, request.until),
            attempts=[*map(_attempt, attempts)],
        )

    async def workflows(
        self, request: WorkflowsRequest, since: int, before: workflow_list.Position
    ) -> tuple[list[wire.Record], workflow_list.Position | None, list[wire.Gap]]:
        """Return a page of workflow records, the position of the next page, and the periods with missing records."""
        readable = self._readable(request.workflow, request.path)
        generator = workflow_list.records(
            request, readable, (since, before), self._backend.now_ms()
        )
        (rows, position), coverage = await self._read(
            generator, readable or [request.workflow or EVERYWHERE]
        )
        records = [_record([row], with_steps=False) for row in rows]
        return records, position, _gaps(coverage, request.workflow or "", readable, since, 0)

    async def statistics(self, request: wire.StatsRequest) -> wire.StatsReply:
        """Return the job counts and run times for each period of ``request.hours`` hours."""
        now_ms = self._backend.now_ms()
        period_ms = request.hours * HOUR_MS
        last_ms = min(request.until - 1, now_ms) if request.until else now_ms
        since = max(request.since, last_ms - last_ms % period_ms - (MAX_PERIODS - 1) * period_ms)
        readable = self._readable_of(request)
        generator = search.statistics(
            request.queue or "", readable, (since, request.until), period_ms, now_ms
        )
        # Before it reads, ``_read`` applies the pending deletions of history records in the queues that match its
        # second argument. Pass ``()`` to skip that step, because deleting records does not change the statistics.
        rows, coverage = await self._read(generator, ())
        periods = [
            wire.Period(
                at=at,
                histogram=[[ms, count]] if ms >= 0 else [],
                **({} if outcome == RELEASED else {OUTCOMES[outcome]: count}),
            )
            for at, outcome, ms, count in rows
        ]
        return wire.StatsReply(
            periods=add_periods(periods),
            gaps=_gaps(coverage, request.queue or "", readable, since, request.until),
        )

    async def delete(self, request: wire.DeleteRequest, id_: str) -> wire.DeleteReply:
        """Delete records on all nodes. ``id_`` is a new id for this deletion."""
        check_key(key := request.idempotency_key)
        check_task_key(request.key or "")
        selection = store.DeletedRows(
            id=request.id, key=request.key, text=request.text, group=request.group
        )
        patterns = await self._deletable(request, has_filter=selection != store.DeletedRows())
        self._check_whole_words(request)
        selection.in_any_layout = selection.whole_words = request.whole_words
        selections = {
            f"{id_}-{at}" if at else id_: replace(selection, queue=pattern or UNSET)
            for at, pattern in enumerate(patterns)
        }
        delete = partial(self._history.delete, selections, key, self._tenant, self._space)
        return wire.DeleteReply(deleted=await self._run(delete))

    def _check_whole_words(self, selection: wire.Selection) -> None:
        """Refuse a deletion by text, and its preview, while older nodes could only apply it to longer words too."""
        if (
            selection.whole_words
            and self._backend.status().log_format < DELETES_WHOLE_WORDS.log_format
        ):
            detail = (
                f"select by id, key or group, because text is {upgrade_note([DELETES_WHOLE_WORDS])}"
            )
            raise Refusal("invalid", detail, field="text")

    async def _deletable(self, request: wire.DeleteRequest, *, has_filter: bool) -> list[str]:
        """Check the permissions for a deletion, and return the queue patterns that it applies to.

        A deletion needs ``read`` permission as well as ``admin``, so that the client can first search for the records
        that it would delete.
        """
        if not request.path:
            for permission in (permissions.ADMIN, permissions.READ):
                if not covers(self._grants, permission, request.queue or EVERYWHERE):
                    raise refusal_of(forbidden(permission, request.queue or EVERYWHERE))
            if not (request.queue or has_filter):
                raise Refusal(
                    "invalid", "path, queue, id, key, text or group must be given", field="path"
                )
            return [request.queue or ""]
        patterns = paths.permitted(
            self._readable_of(request) or (), self._grants, permissions.ADMIN
        )
        if not patterns:
            raise refusal_of(forbidden(permissions.ADMIN, request.path))
        if has_filter or request.path.endswith("*"):
            return patterns
        name = paths.name_of(request.path)
        below = [pattern for pattern in patterns if pattern != name]
        if name not in patterns or (await self._read(search.has_rows(below), below))[0]:
            raise Refusal(
                "invalid",
                f"to delete all records below it, give the path as '{name}/*'",
                field="path",
            )
        return [name]

    def _readable_of(
        self, request: wire.SearchRequest | wire.StatsRequest | wire.DeleteRequest
    ) -> list[str] | None:
        """Return the readable queue patterns for a request, as :meth:`_readable` does.

        Raise ``forbidden`` if the request has a path, and the client may read no queue under that path.
        """
        if request.queue and request.path:
            raise Refusal("invalid", "at most one of queue and path can be given", field="path")
        readable = self._readable(request.queue, request.path)
        if request.path and not readable:
            raise refusal_of(forbidden(permissions.READ, request.path))
        return readable

    def _readable(self, pattern: str | UnsetType, path: str | UnsetType) -> list[str] | None:
        """Return the queue patterns that the client may read, within ``path`` if that is given.

        Return None if no filter is needed, because the client may read everything that ``pattern`` matches.
        """
        if not path and covers(self._grants, permissions.READ, pattern or EVERYWHERE):
            return None
        if not path and pattern and not pattern.endswith("*"):
            raise refusal_of(forbidden(permissions.READ, pattern))
        return paths.permitted(
            paths.patterns_of(path) or [EVERYWHERE], self._grants, permissions.READ
        )

    async def _read(
        self, generator: SqlGenerator[T], patterns: Sequence[str]
    ) -> tuple[T, Coverage]:
        def with_coverage() -> SqlGenerator[tuple[T, Coverage]]:
            return (yield from generator), (yield from store.coverage())

        return await self._run(partial(self._history.read, with_coverage(), patterns))

    async def _run(self, call: Callable[[], Awaitable[T]]) -> T:
        """Run a call to the history store. Concurrent calls are limited per tenant, so no tenant crowds out others."""
        try:
            async with self._quotas.slow_reads[self._tenant]:
                return await call()
        except BackendError as error:
            raise Refusal(error.code, error.detail) from error


def _cursor_text(ended: int, position: int) -> str:
    return f"{ended}-{position}"


def _record(rows: Sequence[Row], *, with_steps: bool) -> wire.Record:
    """Build the API's history record for a job. ``rows`` has the job's actions and attempts, and its record last."""
    row = rows[-1]
    details = json.decode(row.details or "{}", type=Details)
    token, _, via = details.token.partition(VIA)
    return wire.Record(
        cursor=_cursor_text(row.ended, row.position),
        id=row.id,
        queue=row.queue,
        key=row.key,
        state=OUTCOMES[row.outcome],  # type: ignore[arg-type] # a record has one of the states
        created=row.created,
        ended=row.ended,
        expires=row.expires,
        by=details.by,
        token=token,
        via=via,
        reason=details.reason,
        error=row.error,
        group=row.task_group,
        priority=details.priority,
        cost=details.cost or None,
        headers=details.headers,
        value=UNSET if details.encoding else _embedded(row.value),
        value_b64=_bytes_in(row.value, details.encoding) if details.encoding else UNSET,
        job_header=_embedded(details.job_header),
        result=_embedded(row.result),
        result_omitted=details.result_omitted,
        truncated=details.truncated,
        attempts=[_attempt(attempt) for attempt in rows if attempt.worker],
        actions=[_action(action) for action in rows if action.outcome == ACTION],
        parents=details.parents,
        is_workflow=bool(row.is_workflow),
        steps=details.steps if with_steps else [],
        signals=details.signals if with_steps else [],
        maps=details.maps if with_steps else [],
        signal_waits=details.signal_waits if with_steps else [],
        parent=details.parent,
        schedule=details.schedule,
        scheduled_at=details.scheduled_at,
    )


def _bytes_in(text: str, encoding: str) -> bytes:
    if encoding == "base64":
        return json.decode(text, type=bytes)
    return json.decode(text, type=str).encode()


def _embedded(text: str) -> Raw | UnsetType:
    return Raw(text.encode()) if text else UNSET


def _action(row: Row) -> wire.RecordedAction:
    details = json.decode(row.details, type=Details)
    kind = cast("wire.ActionKind", details.action)
    return wire.RecordedAction(kind=kind, at=row.ended, by=details.by, token=details.token)


def _attempt(row: Row) -> wire.Attempt:
    details = json.decode(row.details or "{}", type=Details)
    return wire.Attempt(
        number=row.claims,
        outcome=OUTCOMES[row.outcome],
        started=row.started,
        ended=row.ended,
        worker=row.worker,
        release=release_of(row.worker),
        error=row.error,
        reason=details.reason if row.outcome == RELEASED else "",
        log=details.log,
    )


def _gaps(
    coverage: Coverage, queue: str, readable: Sequence[str] | None, since: int, until: int
) -> list[wire.Gap]:
    """Return the periods between ``since`` and ``until`` for which records of the requested queues may be missing.

    Only readable queues count. An ``until`` of 0 means no upper bound.
    """
    gaps = [wire.Gap(since=gap.since, until=gap.until, reason="missed") for gap in coverage.gaps]
    evicted = [
        eviction.until
        for eviction in coverage.evictions
        if eviction.concerns(queue or EVERYWHERE)
        and (readable is None or any(map(eviction.concerns, readable)))
    ]
    if any(evicted):
        gaps.insert(0, wire.Gap(since=0, until=max(evicted), reason="evicted"))
    overlapping = [gap for gap in gaps if gap.until >= since and not 0 < until <= gap.since]
    return overlapping[-MAX_GAPS:]


def add_periods(periods: Iterable[wire.Period]) -> list[wire.Period]:
    """Add up the periods that begin at the same time, compute their percentiles, and sort them."""
    totals: dict[int, tuple[wire.Period, Counter[int]]] = {}
    for period in periods:
        total, histogram = totals.setdefault(period.at, (wire.Period(at=period.at), Counter()))
        total.finished += period.finished
        total.failed += period.failed
        total.cancelled += period.cancelled
        total.retried += period.retried
        for ms, count in period.histogram:
            histogram[ms] += count
    for total, histogram in totals.values():
        total.histogram = [[ms, count] for ms, count in sorted(histogram.items())]
        total.p50_ms = _percentile(total.histogram, 50)
        total.p95_ms = _percentile(total.histogram, 95)
    return [totals[at][0] for at in sorted(totals)]


def _percentile(histogram: Sequence[Sequence[int]], percent: int) -> int | None:
    """Return a percentile of a sorted histogram of ``[ms, count]`` pairs, or None if the histogram is empty."""
    counts = list(accumulate(count for _, count in histogram))
    pairs = zip(histogram, counts, strict=True)
    return next((ms for (ms, _), count in pairs if count * 100 >= counts[-1] * percent), None)
