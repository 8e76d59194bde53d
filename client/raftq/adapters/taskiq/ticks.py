"""Identify each run of a schedule (a tick), so that it is sent only once, however many schedulers there are.

The schedule source writes the tick into a label of the task. The broker passes such a task to ``SentTicks``, which
inserts it unless the tick was already sent.
"""

import math
from typing import Final, NamedTuple, Self

from taskiq.scheduler.scheduled_task import ScheduledTask

from raftq.adapters.expiring_docs import ExpiringDocs
from raftq.adapters.names import doc_id
from raftq.client.async_client import AsyncClient
from raftq.model.tasks import Insert
from raftq.wire.names import MAX_LEASE_MS
from raftq.worker.outages import retry_until_resolved

TICK_LABEL: Final = "raftq_tick"
MINUTE_S: Final = 60
# A scheduler wakes at whole seconds. If it wakes up to this much too early, the run of an interval counts for the
# coming second. Otherwise the run would seem to follow the previous one too soon, and be dropped.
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
        if schedule.cron is not None:  # at most one run in each minute
            minute_s = math.floor(now_s / MINUTE_S) * MINUTE_S
            return cls(id_, at_s=minute_s, since_s=minute_s)
        if interval is None:  # a one-off schedule: any earlier run makes this a duplicate
            return cls(id_, at_s=math.floor(now_s), since_s=0)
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

    def is_duplicate(self, last_sent_s: int | None) -> bool:
        """Return whether this run was sent already, given the time of the schedule's last run, if it had one."""
        return last_sent_s is not None and last_sent_s >= self.since_s


class SentTicks:
    """Remembers the time of each schedule's last run, in one doc for each schedule.

    The doc expires after 7 days (``MAX_LEASE_MS``). So with a longer interval, each scheduler may send its own run.
    """

    def __init__(self, queue: str) -> None:
        self._docs = ExpiringDocs(f"{queue}/raftq-ticks", MAX_LEASE_MS)

    async def insert_once(self, client: AsyncClient, tick: Tick, insert: Insert) -> None:
        """Insert the task and record its tick in one modification. Do nothing if the tick is a duplicate."""

        def new_time(last_sent_s: int | None) -> int | None:
            return None if tick.is_duplicate(last_sent_s) else tick.at_s

        # A retry after an unknown outcome is a duplicate like any other, so it needs no idempotency key.
        await retry_until_resolved(
            client.clock,
            f"schedule {tick.schedule_id}",
            lambda _key: self._docs.write(client, doc_id(tick.schedule_id), new_time, [insert]),
        )
