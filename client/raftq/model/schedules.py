"""Schedules, as the client returns them."""

from msgspec import Struct, field

from raftq.model.tasks import Task
from raftq.wire import schedule_documents as wire


class ScheduleInfo(wire.ScheduleInfo, kw_only=True):
    """A schedule with its state. The fields are those of ``GET /v1/schedule``, and times are ms since the epoch.

    ``due`` is the next run, or None while the schedule is paused. If it has passed, ``error`` may
    say why the run is not enqueued yet. ``set_by`` names the token that has last set the schedule.
    A list leaves ``next_times`` and ``runs`` empty.
    """

    runs: list[Task] = field(default_factory=list)  # type: ignore[assignment] # the client's class


class SchedulePage(Struct, kw_only=True):
    """A page of schedules, and the cursor of the next one, or ""."""

    schedules: list[ScheduleInfo]
    next: str = ""
