"""Identify each run of a schedule (a *tick*), so that it is sent only once, however many schedulers there are.

The schedule source writes the tick into a label of the task. The broker inserts the task atomically with a record of
the tick's time, and drops the task if the record shows that the tick was already sent.
"""

import math
from typing import Final, NamedTuple, Self

from taskiq.scheduler.scheduled_task import ScheduledTask

TICK_LABEL: Final = "raftq_tick"
MINUTE_S: Final = 60
# A scheduler wakes at whole seconds. If it wakes up to this much too early, its run counts for the coming second.
EARLY_S: Final = 0.1


class Tick(NamedTuple):
    """A run of a schedule at ``at_s``. It is a duplicate if a run at ``since_s`` or later was already sent."""

    schedule_id: str
    at_s: int
    since_s: int

    @classmethod
    def of(cls, schedule: ScheduledTask, now_s: float) -> Self:
        """Return the tick of a schedule whose task is being sent at ``now_s``."""
        id_, interval = schedule.schedule_id, schedule.interval
        at_s = math.floor(now_s)
        if schedule.cron is not None:  # at most one run in each minute
            minute_s = at_s - at_s % MINUTE_S
            return cls(id_, at_s=minute_s, since_s=minute_s)
        if interval is None:  # a one-off schedule: any earlier run makes this a duplicate
            return cls(id_, at_s=at_s, since_s=0)
        interval_s = interval if isinstance(interval, int) else round(interval.total_seconds())
        at_s = math.floor(now_s + EARLY_S)
        # With an interval of 10 s, a run at 111 may follow one at 101, but not one at 102 or later.
        return cls(id_, at_s=at_s, since_s=at_s - interval_s + 1)

    @classmethod
    def from_label(cls, label: str) -> Self:
        """Parse the result of :meth:`label`."""
        schedule_id, at_s, since_s = label.rsplit(" ", 2)
        return cls(schedule_id, int(at_s), int(since_s))

    def label(self) -> str:
        """Return the tick as the value of a label."""
        return f"{self.schedule_id} {self.at_s} {self.since_s}"

    def time_to_record(self, last_s: int | None) -> int | None:
        """Return the time to record, given the last recorded time. Return None if this tick is a duplicate."""
        return self.at_s if last_s is None or last_s < self.since_s else None
