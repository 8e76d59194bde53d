"""When a scheduled job runs: cron expressions and intervals, in a time zone.

Clients check them, and nodes apply them.
"""

import hashlib
import math
import re
from collections.abc import Iterator
from datetime import UTC, datetime, tzinfo
from itertools import count
from typing import Final

from cronsim import CronSim, CronSimError

from raftq.system.time_zones import packaged_zone
from raftq.wire.durations import Duration, duration_ms

# cronsim does not understand these aliases.
_ALIASES: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
# cronsim 2.8 reads ``5-5/10`` as ``5-59/10``, and 2.9 as ``5``. All nodes must agree on the runs.
_ONE_VALUE_RANGE: Final = re.compile(r"\b0?(\w{1,3})-0?\1/0?[1-9]\d*", re.IGNORECASE)
# For cronsim, SUN is 0, so a range to it would go backwards.
_RANGE_TO_SUNDAY: Final = re.compile(r"(?<!SUN)(?<!0)-SUN", re.IGNORECASE)
_MONTHS: Final = "JAN FEB MAR APR MAY JUN JUL AUG SEP OCT NOV DEC".split()  # noqa: SIM905 - one line
_SECOND_MS: Final = 1_000
NEVER_MS: Final = 221_845_392_000_000  # the year 9000: Python's dates end soon after


class _Cron(CronSim):
    """A search that always moves forward.

    cronsim 2.9 can return to a time that it has passed, and then hang. This search continues at the next full hour.
    """

    _reached_s = -math.inf

    def tick(self, seconds: int = 1) -> None:
        super().tick(seconds)
        if (zone := self.dt.tzinfo) is None:  # a fixed time of day is searched without its zone
            return
        if self.dt.timestamp() <= self._reached_s:
            self.dt = datetime.fromtimestamp(self._reached_s, zone)
            super().tick(3_600 - 60 * self.dt.minute - self.dt.second)
        self._reached_s = self.dt.timestamp()


class Schedule:
    """A five-field cron expression in a time zone, or an interval such as ``15m``, counted from ``start`` or the epoch.

    If both the day of the month and the day of the week are restricted, either must match. If one of them begins with
    ``*``, both must, as in Vixie cron: ``0 0 */2 * 1`` means Mondays with an odd date.

    With six fields, the first is the second. Other cron dialects put the second or the year last, so nodes refuse a new
    expression that is also valid in that order, such as ``0 3 * * * *``. Name its months: ``0 3 * * JAN-DEC *``.

    A job at a fixed time of day runs once a day. If daylight saving time skips that time, it runs at the end of the
    gap; if the time occurs twice, it runs the first time. A cron expression whose minute or hour begins with ``*``
    keeps its interval across such changes.

    Args:
        text: the cron expression, or the interval as a string, a timedelta or seconds; at least one second.
        timezone: the time zone of the cron expression: a name such as ``"Europe/Berlin"``, or a ``ZoneInfo``.
            Its rules come from the ``tzdata`` package. An interval has no time zone.
        jitter: delay each run by a different time of up to this length, so that not all schedules run at once.
            If it is longer than the time between two runs, some runs are skipped.
        start: no run before this time; a datetime without a time zone is local time.
        end: the last time for which a run is enqueued. A run can still start later if it was missed, waits in the
            queue or has ``jitter``. To limit how late it starts, give the function ``expires``.
        overlap: if false, skip a run while the last one is running. While that is waiting, runs are always skipped.

    Raises:
        ValueError: ``text`` is neither a cron expression nor an interval, the time zone does not exist or would have no
            effect, or ``end`` is before ``start``.
    """

    def __init__(
        self,
        text: Duration,
        timezone: str | tzinfo = "UTC",
        *,
        jitter: Duration = 0,
        start: datetime | None = None,
        end: datetime | None = None,
        overlap: bool = True,
    ) -> None:
        self.timezone = str(timezone)  # str() of a ZoneInfo is its name
        self.jitter_ms = duration_ms(jitter)
        self.start_ms = None if start is None else round(start.timestamp() * _SECOND_MS)
        self.end_ms = None if end is None else round(end.timestamp() * _SECOND_MS)
        self.overlap = overlap
        zone = packaged_zone(self.timezone)
        if zone is None:
            raise ValueError(f"there is no time zone {self.timezone!r}")
        self._zone = zone
        try:
            self.text = normalized(text) if isinstance(text, str) else f"{duration_ms(text)}ms"
            self._line = _ONE_VALUE_RANGE.sub(r"\1", _ALIASES.get(self.text, self.text))
            is_cron = " " in self._line
            self._interval_ms = 0 if is_cron else duration_ms(self._line)
            if not self._interval_ms:
                # This raises for a cron expression that is invalid or never matches, and for an interval of 0.
                next(_Cron(self._line, datetime.now(self._zone)))
        except (ValueError, CronSimError, StopIteration) as error:
            raise ValueError(
                f"{text!r} is not a valid schedule: write it as 0 3 * * * or 15m"
            ) from error
        if 0 < self._interval_ms < _SECOND_MS:
            raise ValueError(f"the interval {self.text} is too short: the minimum is 1s")
        if self._interval_ms and self.timezone != "UTC":
            raise ValueError(
                "an interval has no time zone: give it a start, or write it as 0 3 * * *"
            )
        if self.end_ms is not None and self.end_ms < (self.start_ms or 0):
            raise ValueError("this schedule would never run: its end is before its start")

    def next_times(self, after: datetime, number: int = 5, queue: str = "") -> list[datetime]:
        """Return the next runs after a time, in the schedule's zone."""
        times: list[datetime] = []
        ms = round(after.timestamp() * _SECOND_MS)
        while len(times) < number and (run_ms := next_run_ms(self, ms, queue)) is not None:
            ms = run_ms
            times.append(datetime.fromtimestamp(ms / _SECOND_MS, UTC).astimezone(self._zone))
        return times

    def _times(self, after_ms: int) -> Iterator[int]:
        """Return the planned times of the runs after ``after_ms``, without jitter."""
        if not self._interval_ms:
            return self._cron_times(after_ms)
        since_last_ms = (after_ms - (self.start_ms or 0)) % self._interval_ms
        return count(after_ms - since_last_ms + self._interval_ms, step=self._interval_ms)

    def _cron_times(self, after_ms: int) -> Iterator[int]:
        after_s = after_ms / _SECOND_MS
        # Compare timestamps, because in the repeated hour at the end of DST cronsim can yield a time in the past.
        for time in _Cron(self._line, datetime.fromtimestamp(after_s, self._zone)):
            if time.timestamp() > after_s:
                yield round(time.timestamp() * _SECOND_MS)


def normalized(text: str) -> str:
    """Return a schedule without tabs and without ranges to ``SUN``, so that nodes of all versions can read it."""
    return _RANGE_TO_SUNDAY.sub("-7", text).replace("\t", " ")


def check_unambiguous(text: str) -> None:
    """Raise ``ValueError`` if a valid schedule has six fields, and is also valid with the second or the year last."""
    fields = text.split()
    if len(fields) != 6 or re.search(r"[A-Za-z#]", fields[5]):
        return
    minute_first = " ".join(fields[:5])
    try:
        CronSim(minute_first, datetime.fromtimestamp(0, UTC))
    except CronSimError:
        return
    # No dialect takes a month's name for a weekday. Naming the weekdays could change which days match.
    months = re.sub(r"(?<![/\d])\d+", lambda number: _MONTHS[int(number[0]) - 1], fields[4])
    second_first = " ".join([*fields[:4], months.replace("*", "JAN-DEC"), fields[5]])
    raise ValueError(
        f"{text!r} is ambiguous, because cron dialects disagree about six fields. If the first is the minute,"
        f" write {minute_first!r}. If it is the second, write {second_first!r}"
    )


def next_run_ms(
    schedule: Schedule, after_ms: int, seed: str, planned_after_ms: int = -1
) -> int | None:
    """Return the first run after ``after_ms``, in ms since the epoch; None if there are no more runs.

    ``seed`` chooses the delays of the jitter. Before its delay, the run is also later than ``planned_after_ms``.
    """
    # Look back by the longest jitter, because a run that was planned before ``after_ms`` may be delayed past it.
    before_start_ms = (schedule.start_ms or 0) - 1  # so that a run exactly at the start counts
    search_after_ms = max(after_ms - schedule.jitter_ms, before_start_ms, planned_after_ms)
    end_ms = NEVER_MS if schedule.end_ms is None else min(schedule.end_ms, NEVER_MS)
    if search_after_ms > end_ms:
        return None
    for planned_ms in schedule._times(search_after_ms):  # noqa: SLF001 - the accessor
        if planned_ms > end_ms:
            break
        digest = hashlib.blake2b(f"{seed} {planned_ms}".encode(), digest_size=8).digest()
        run_ms = planned_ms + int.from_bytes(digest) % (schedule.jitter_ms + 1)
        if run_ms > after_ms:
            return run_ms
    return None


def utc_offset_ms(schedule: Schedule, time_ms: int) -> int:
    """Return by how much the schedule's time zone is ahead of UTC at a time."""
    offset = datetime.fromtimestamp(time_ms / _SECOND_MS, schedule._zone).utcoffset()  # noqa: SLF001 - the accessor
    return round(offset.total_seconds() * _SECOND_MS) if offset else 0


def has_fixed_times(schedule: Schedule) -> bool:
    """Return whether a schedule runs at fixed times of day, instead of keeping its interval when the clocks change."""
    fields = schedule._line.split()  # noqa: SLF001 - the accessor
    return len(fields) > 1 and not any(field.startswith("*") for field in fields[:-3])


def jitter_seed(function: str, key: str) -> str:
    """Return what gives each schedule its own delays."""
    return f"{function} {key}" if key else function
