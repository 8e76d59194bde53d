"""Detect from a queue's events when a new release of the workers' code took over from another.

This lets a node report since which release tasks fail, even after a restart has cleared its list of workers. Events
contain the worker's name, which includes its release, and a node recreates the events when it replays its log.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from raftq.wire.worker_names import release_of

MAX_IDLE_MS: Final = 120_000  # a release that has not worked for longer counts as gone
MAX_PERIODS: Final = 8  # periods that are kept for each queue


class Period(NamedTuple):
    """A time span in which one release worked on a queue without a long pause. Times are log times in ms."""

    worker: str  # the name of the release's first worker
    since: int
    until: int
    is_change: bool  # another release was seen on the queue within ``MAX_IDLE_MS`` before


def update_periods(periods: list[Period], at: int, workers: Iterable[str]) -> None:
    """Update a queue's periods with the workers that claimed or failed tasks in the second that begins at ``at`` (ms).

    Workers without a release in their name are ignored.
    """
    recent = {  # release -> position of its current period
        release_of(period.worker): position
        for position, period in enumerate(periods)
        if period.until >= at - MAX_IDLE_MS
    }
    for worker in workers:
        release = release_of(worker)
        if release in recent:
            periods[recent[release]] = periods[recent[release]]._replace(until=at)
        elif release:
            periods.append(Period(worker, at, at, is_change=bool(recent)))
            recent[release] = len(periods) - 1
    if len(periods) > MAX_PERIODS:
        periods.sort(key=lambda period: period.until)  # keep those that were active last
        del periods[:-MAX_PERIODS]
