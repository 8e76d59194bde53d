"""The options of ``@app.job``, and their validation."""

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from datetime import tzinfo
from typing import Literal, get_args

from raftq.jobs.scheduling.schedule import Schedule
from raftq.wire.documents import Order
from raftq.wire.durations import DAY_MS, Duration, duration_ms
from raftq.wire.queue_settings import INVALID_RATE_MESSAGE, MAX_HISTORY_MS, RATE_PATTERN
from raftq.worker.exceptions import Reject, RetryError
from raftq.worker.execution import WorkTimeoutError


@dataclass(frozen=True, kw_only=True, slots=True)
class JobConfig:
    """The options of ``@app.job``. None means that the option is not set."""

    attempts: int  # 0 means no limit
    backoff_s: float | None
    retry_on: tuple[type[Exception], ...]
    expires_ms: int | None
    timeout_s: float | None = None
    keep_ms: int | None
    history_ms: int | None  # 0 turns the history off
    max_running: int | None = None
    rate: str | None = None
    max_running_per_group: int | None = None
    rate_per_group: str | None = None
    order: Order | None = None
    schedule: Schedule | None
    is_external: bool = False  # workers do not run the job; a person or another program finishes it

    def __post_init__(self) -> None:
        """Check ``attempts`` now, because a string, say from the environment, would crash the worker at a failure."""
        if not isinstance(self.attempts, int):
            raise TypeError(f"attempts= must be an integer, 0 for no limit, not {self.attempts!r}")

    def is_final(self, error: BaseException | None, attempt: int) -> bool:
        """Return whether a job is not retried after this error. ``attempt`` is the number of earlier failures."""
        retryable = (RetryError, WorkTimeoutError, *self.retry_on)
        if isinstance(error, Reject) or not isinstance(error, retryable):
            return True
        return 0 < self.attempts <= attempt + 1


def check_limits(
    queue: str, running: Sequence[int | None], rates: Sequence[str | None], order: Order | None
) -> None:
    """Raise ValueError if a setting of ``queue`` is invalid.

    ``running`` is ``(max_running, max_running_per_group)``, and ``rates`` is ``(rate, rate_per_group)``.
    """
    if order is not None and order not in get_args(Order):
        raise ValueError(f"{queue}: order= is one of {', '.join(get_args(Order))}")
    for limit in running:
        if limit is not None and not (isinstance(limit, int) and limit >= 1):
            raise ValueError(
                f"{queue}: max_running= and max_running_per_group= must be integers of 1 or more"
            )
    for rate in rates:
        if rate is not None and not re.match(RATE_PATTERN, str(rate)):
            raise ValueError(f"{queue}: {INVALID_RATE_MESSAGE}")


def history_ms_of(history: Duration | Literal[False] | None) -> int | None:
    """Return the option ``history`` in milliseconds; 0 for False. Raise ValueError if it is invalid."""
    if history is None:
        return None
    ms = 0 if history is False else duration_ms(history)
    if ms > MAX_HISTORY_MS:
        raise ValueError(f"history= can be at most {MAX_HISTORY_MS // DAY_MS} days")
    return ms


def exceptions_of(retry_on: object) -> tuple[type[Exception], ...]:
    """Return the option ``retry_on``, which is one exception class or several, as a tuple."""
    kinds = tuple(retry_on) if isinstance(retry_on, Collection) else (retry_on,)
    if not all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in kinds):
        raise TypeError(f"retry_on= is an exception class, or several in a tuple, not {retry_on!r}")
    return kinds


def schedule_of(schedule: Duration | Schedule, timezone: str | tzinfo) -> Schedule | None:
    """Return the schedule that the options ``schedule`` and ``timezone`` describe, or None if there is none."""
    if not isinstance(schedule, Schedule):
        return None if schedule in ("", None) else Schedule(schedule, timezone)
    if timezone != "UTC":  # the default of ``@app.job``
        raise ValueError("give the time zone to raftq.Schedule(…), not to @app.job")
    return schedule
