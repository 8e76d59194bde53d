"""Store the schedules and the queue limits that a worker's code defines, unless a worker runs newer code.

:mod:`raftq.jobs.newest_code` decides for each function whether this worker's code is *current*, and so may store them.
"""

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from raftq.client import AsyncClient
from raftq.clock import Clock
from raftq.errors import RaftqError, TooBusy
from raftq.jobs.limits import write_limits
from raftq.jobs.newest_code import CHECK_INTERVAL_S, update_current_versions
from raftq.jobs.schedule_tasks import ScheduleRunner
from raftq.transport.api import WAITS_FOR_ROOM

if TYPE_CHECKING:
    from raftq.jobs.functions import JobFunction

_log: Final = logging.getLogger("raftq.worker")


class SchedulesAndLimits:
    """Keeps the stored schedules and limits of one worker's functions up to date."""

    def __init__(
        self, functions: Mapping[str, "JobFunction[..., Any]"], schedules: ScheduleRunner
    ) -> None:
        self._functions = functions  # by queue
        self._schedules = schedules
        self._current_queues: set[str] = set()  # the queues for which this code is current

    async def write(self, client: AsyncClient) -> None:
        """Store all schedules and limits, before the worker claims its first task.

        If the cluster is full, do not wait, because only running tasks can make room. :meth:`keep_updated` retries.
        """
        self._current_queues.clear()
        token = WAITS_FOR_ROOM.set(False)
        try:
            await self._write(client)
        except TooBusy as error:
            _log.warning("schedules and limits will be stored later: %s", error)
        finally:
            WAITS_FOR_ROOM.reset(token)

    async def keep_updated(self, client: AsyncClient, clock: Clock) -> None:
        """Check every ``CHECK_INTERVAL_S`` whether this code has become current, and if so, store its settings."""
        while True:
            await clock.sleep(CHECK_INTERVAL_S)
            try:
                await self._write(client)
            except RaftqError as error:  # if the problem lasts, the failing claims log it
                _log.debug("cannot update schedules and limits: %s", error)

    async def _write(self, client: AsyncClient) -> None:
        current = await update_current_versions(client, self._functions.values())
        newly_current = [
            function for function in current if function.queue not in self._current_queues
        ]
        still_current = [function for function in current if function.queue in self._current_queues]
        # Write limits only when this code becomes current, because an operator may have changed them since.
        await write_limits(
            client, [function for function in newly_current if not function.rules.is_external]
        )
        await self._schedules.write(client, newly_current, may_create=True)
        # Write existing schedules again, in case a write has failed or was overwritten: workers of raftq 0.1 from before
        # December 2026 store their schedules even if their code is not current.
        await self._schedules.write(
            client,
            [function for function in still_current if function.rules.schedule],
            may_create=False,
        )
        self._current_queues = {function.queue for function in current}
