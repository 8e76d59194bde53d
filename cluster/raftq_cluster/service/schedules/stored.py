"""The value of a schedule's task, and the time of its next run. Pure."""

from datetime import UTC, datetime, timedelta
from functools import lru_cache
from operator import attrgetter
from typing import Final, Self

from msgspec import Raw, Struct, json
from msgspec.structs import replace

from raftq.wire.documents import DurationMs, TaskKey, TimeMs
from raftq.wire.schedule_documents import RunHeaders
from raftq.wire.schedules import Schedule, jitter_seed, next_run_ms

# What a value can raise that this node cannot read, such as one with a time zone that only newer nodes know.
UNREADABLE: Final = (ValueError, OverflowError, RecursionError)
NO_FIELDS: Final = Raw(b"{}")

_Times = tuple[str, str, int, int | None, int | None]
_times_of: Final = attrgetter("schedule", "timezone", "jitter_ms", "start", "end")


class StoredSchedule(
    Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """The fields are those of ``ScheduleInfo``. The task has the group, the priority and the error.

    A node does not read a value with an unknown field, because it would lose the field when it writes the value. An
    import can store any value, so the fields that runs get have their limits here.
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
    is_corrected: bool = False  # whether the arguments have changed since ``last_job`` was enqueued
    undeclared_since: int | None = None

    def next_ms(self, after_ms: int, planned_after_ms: int = -1) -> int | None:
        """Return the first run after a time, as :func:`next_run_ms` does. Raises one of ``UNREADABLE``."""
        seed = jitter_seed(self.queue, self.key) if self.jitter_ms else ""
        return _next_ms(_times_of(self), after_ms, seed, planned_after_ms)

    def last_due_ms(self, now_ms: int) -> int:
        """Return a recent one of the runs from ``due`` to now. The search doubles its range, to skip long outages."""
        due_ms, back_ms = self.due or now_ms, 1_000
        while now_ms - back_ms // 2 > due_ms:
            run_ms = self.next_ms(max(due_ms, now_ms - back_ms))
            if run_ms is not None and run_ms <= now_ms:
                return run_ms
            back_ms *= 2
        return due_ms

    def replacing(self, stored: "StoredSchedule", now_ms: int) -> Self:
        """Return a copy with the state of the schedule that it replaces, and its next run even if that is paused."""
        differs = (self.arguments, self.meta) != (stored.arguments, stored.meta)
        return replace(
            self,
            paused=stored.paused,
            due=self._due_after(stored, now_ms),
            last_job=stored.last_job,
            is_corrected=stored.is_corrected or (differs and stored.last_job != ""),
        )

    def _due_after(self, stored: "StoredSchedule", now_ms: int) -> int | None:
        """Return the next run after a replacement. A run that is due stays due, and none is repeated."""
        if stored.due is None:
            return self.next_ms(now_ms)
        if _times_of(self) == _times_of(stored):
            return stored.due
        has_same_jitter = self.jitter_ms == stored.jitter_ms
        before_plan_ms = stored.due - stored.jitter_ms - 1
        if (self.start or 0) <= stored.due <= min(now_ms, now_ms if self.end is None else self.end):
            # If the new rule has planned the due run too, another jitter could repeat it.
            planned_ms = replace(self, jitter_ms=0).next_ms(before_plan_ms)
            if has_same_jitter or planned_ms is None or planned_ms > now_ms:
                return stored.due
        if has_same_jitter:
            return self.next_ms(min(now_ms, stored.due - 1))
        # The new jitter must apply to the run that is planned next, whatever the old one has done to it or the last.
        return self.next_ms(min(now_ms, before_plan_ms), min(now_ms, before_plan_ms))


decode_schedule: Final = json.Decoder(StoredSchedule).decode


@lru_cache(1_024)  # schedules that are due together mostly have the same times
def _next_ms(times: _Times, after_ms: int, seed: str, planned_after_ms: int) -> int | None:
    return next_run_ms(_parsed(times), after_ms, seed, planned_after_ms)


@lru_cache(1_024)
def _parsed(times: _Times) -> Schedule:
    text, timezone, jitter_ms, *range_ms = times
    start, end = [
        None if ms is None else datetime.fromtimestamp(ms / 1_000, UTC) for ms in range_ms
    ]
    return Schedule(text, timezone, jitter=timedelta(milliseconds=jitter_ms), start=start, end=end)
