"""The stored form of a schedule, and the computation of its next run time. This module does no I/O."""

import re
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from operator import attrgetter
from typing import Final, Self

from msgspec import Raw, Struct, json
from msgspec.structs import replace

from raftq.wire.documents import DurationMs, TaskKey, TimeMs
from raftq.wire.schedule_documents import RunHeaders
from raftq.wire.schedules import Schedule, has_fixed_times, jitter_seed, next_run_ms, utc_offset_ms

# The exceptions that a stored schedule raises if this node cannot read it, for example because only newer nodes know
# its time zone.
UNREADABLE: Final = (ValueError, OverflowError, RecursionError)
NO_FIELDS: Final = Raw(b"{}")

_Times = tuple[str, str, int, int | None, int | None]
_times_of: Final = attrgetter("schedule", "timezone", "jitter_ms", "start", "end")
_run_fields_of: Final = attrgetter("arguments", "meta", "keep_ms", "expires_ms", "history")
# Matches the names of the tracing headers of W3C Trace Context, Zipkin, Jaeger, OpenTracing, Sentry, Datadog, AWS and
# Google Cloud. These headers differ each time that a program sets a schedule, so they are ignored when two schedules
# are compared.
_TRACE_HEADER: Final = re.compile(
    r"traceparent|tracestate|b3|x-b3-.*|uber-trace-id|ot-tracer-.*|sentry-trace|x-datadog-.*"
    r"|x-amzn-trace-id|x-cloud-trace-context",
    re.IGNORECASE,
)


class StoredSchedule(
    Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """A schedule, as it is stored in the value of its task.

    See ``ScheduleInfo`` for the fields. The group, the priority and the error are fields of the task itself.

    Decoding fails on an unknown field, because this node would lose that field when it wrote the schedule back.
    Decoding also validates the fields that are copied into the scheduled jobs, because a schedule from an imported
    backup can contain invalid values.
    """

    queue: str
    key: TaskKey
    schedule: str
    timezone: str = "UTC"
    arguments: Raw = NO_FIELDS
    meta: Raw = NO_FIELDS
    headers: RunHeaders = {}
    jitter_ms: int = 0
    start: int | None = None
    end: int | None = None
    overlap: bool = True
    keep_ms: DurationMs | None = None
    expires_ms: DurationMs | None = None
    history: bool = True
    set_by: str = ""
    paused: bool = False
    due: TimeMs | None = None
    last_job: str = ""
    # Whether the arguments, options or headers have changed since ``last_job`` was enqueued.
    is_corrected: bool = False
    undeclared_since: int | None = None
    previous_due: TimeMs | None = None
    # The time zone's UTC offsets that were used to compute ``due`` and ``previous_due``. They are stored because a node
    # with another ``tzdata`` may compute different offsets.
    due_offset_ms: int = 0
    previous_offset_ms: int = 0

    def next_ms(self, after_ms: int, planned_after_ms: int = -1) -> int | None:
        """Return the first run after a time, as :func:`next_run_ms` does. Raises one of ``UNREADABLE``."""
        seed = jitter_seed(self.queue, self.key) if self.jitter_ms else ""
        planned_after_ms = max(planned_after_ms, self._moved_previous_ms())
        return _next_ms(_times_of(self), after_ms, seed, planned_after_ms)

    def _moved_previous_ms(self) -> int:
        """Return the previous run's time, corrected for this node's time zone data; -1 if no correction is needed.

        This keeps a run from being repeated when nodes have different time zone data. For example, another node started
        the 09:00 run at 07:00 UTC, but this node's data puts 09:00 at 08:00 UTC. Without the correction, this node
        would start the same run again at 08:00 UTC.
        """
        if self.previous_due is None:
            return -1
        times = _parsed(_times_of(self))
        shift_ms = self.previous_offset_ms - utc_offset_ms(times, self.previous_due)
        return self.previous_due + shift_ms if shift_ms and has_fixed_times(times) else -1

    def with_due(self, due: int | None) -> Self:
        """Return a copy whose next run is at ``due``. None means no next run.

        The copy also stores the time zone's UTC offset at that time, as this node computes it.
        """
        offset_ms = 0 if due is None else utc_offset_ms(_parsed(_times_of(self)), due)
        return replace(self, due=due, due_offset_ms=offset_ms)

    def advanced(self, now_ms: int) -> Self:
        """Return a copy that records the current ``due`` as the previous run, and is next due after ``now_ms``."""
        passed = replace(self, previous_due=self.due, previous_offset_ms=self.due_offset_ms)
        return passed.with_due(passed.next_ms(now_ms))

    def last_due_ms(self, now_ms: int) -> int:
        """Return a recent time at which a run was scheduled, between ``due`` and now. It may not be the latest.

        After a long outage, visiting every missed run would be slow. So the search looks back from now by 1 s, 2 s, 4 s
        and so on, until it finds a run.
        """
        due_ms = self.due or now_ms
        back_ms = 1_000
        while now_ms - back_ms // 2 > due_ms:
            run_ms = self.next_ms(max(due_ms, now_ms - back_ms))
            if run_ms is not None and run_ms <= now_ms:
                return run_ms
            back_ms *= 2
        return due_ms

    def replacing(
        self, stored: "StoredSchedule", now_ms: int, *, has_new_priority: bool = False
    ) -> Self:
        """Return a copy that takes over the state of ``stored``, the schedule that it replaces.

        That state includes the pause and the last run. The copy's ``due`` is computed even if the schedule is paused.
        """
        differs = (
            has_new_priority
            or _run_fields_of(self) != _run_fields_of(stored)
            or _without_trace(self.headers) != _without_trace(stored.headers)
        )
        has_same_zone = self.timezone == stored.timezone
        new = replace(
            self,
            paused=stored.paused,
            last_job=stored.last_job,
            is_corrected=stored.is_corrected or (differs and stored.last_job != ""),
            previous_due=stored.previous_due if has_same_zone else None,
            previous_offset_ms=stored.previous_offset_ms,
        )
        due = new.due_after(stored, now_ms)
        if due == stored.due and has_same_zone:
            return replace(new, due=due, due_offset_ms=stored.due_offset_ms)
        return new.with_due(due)

    def due_after(self, stored: "StoredSchedule", now_ms: int) -> int | None:
        """Return the time of the next run, for the case that this schedule replaces the schedule ``stored``.

        A run that is already due stays due, and no past run is repeated.
        """
        if stored.due is None:
            return self.next_ms(now_ms)
        if _times_of(self) == _times_of(stored):
            # The timing is unchanged, but ``stored.due`` may be too late if it was computed while the clock was wrongly
            # set ahead. So recompute the next run, and take the earlier of the two times. For the same reason,
            # ``stored.previous_due`` may lie in the future. In that case, ignore it by passing -1.
            previous_ms = stored.previous_due or -1
            next_ms = self.next_ms(now_ms, previous_ms if previous_ms <= now_ms else -1)
            return min(stored.due, next_ms or stored.due)
        has_same_jitter = self.jitter_ms == stored.jitter_ms
        before_plan_ms = stored.due - stored.jitter_ms - 1
        if (self.start or 0) <= stored.due <= min(now_ms, now_ms if self.end is None else self.end):
            # A run of the old schedule is due now, so normally keep its time. But the new schedule may plan the same
            # run with a different jitter (random delay). In that case, drop the old time. Otherwise the run could be
            # enqueued twice: once with the old delay, and once with the new delay.
            planned_ms = replace(self, jitter_ms=0).next_ms(before_plan_ms)
            if has_same_jitter or planned_ms is None or planned_ms > now_ms:
                return stored.due
        if has_same_jitter:
            return self.next_ms(min(now_ms, stored.due - 1))
        # The jitter has changed, which shifts every run. To avoid skipping or repeating a run, search by the planned
        # times, which do not include the jitter.
        return self.next_ms(min(now_ms, before_plan_ms), min(now_ms, before_plan_ms))


decode_schedule: Final = json.Decoder(StoredSchedule).decode


def _without_trace(headers: dict[str, str]) -> dict[str, str]:
    """Return the headers without the trace context, which differs each time that a program sets a schedule."""
    # The header ``baggage`` is a comma-separated list. Remove only its Sentry entries, because the other entries are
    # application data, such as a tenant's name.
    members = [member.strip() for member in headers.get("baggage", "").split(",")]
    baggage = ",".join(member for member in members if not member.startswith("sentry-"))
    others = {name: value for name, value in headers.items() if not _TRACE_HEADER.fullmatch(name)}
    return others | {"baggage": baggage}


@lru_cache(1_024)  # cached because schedules that are due together mostly have the same rule
def _next_ms(times: _Times, after_ms: int, seed: str, planned_after_ms: int) -> int | None:
    return next_run_ms(_parsed(times), after_ms, seed, planned_after_ms)


@lru_cache(1_024)
def _parsed(times: _Times) -> Schedule:
    text, timezone, jitter_ms, *range_ms = times
    start, end = [
        None if ms is None else datetime.fromtimestamp(ms / 1_000, UTC) for ms in range_ms
    ]
    return Schedule(text, timezone, jitter=timedelta(milliseconds=jitter_ms), start=start, end=end)
