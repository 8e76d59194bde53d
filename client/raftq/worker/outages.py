"""Log within seconds when the cluster stops answering, and when it answers again.

Claims alone would show an outage only after most of a minute, because they wait for tasks and are retried.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from raftq.client import AsyncClient
from raftq.clock import SYSTEM_CLOCK, Clock
from raftq.errors import ConnectionLost, RaftqError, Unavailable

PROBE_INTERVAL_S: Final = 9.0  # the shortest pause between a response and the next probe
SILENCE_S: Final = 5  # a probe unanswered for this long is an outage; an election is shorter
RETRY_PAUSE_S: Final = 1.0  # the pause before a failed probe is repeated

_log = logging.getLogger("raftq.worker")


async def log_outages(
    client: AsyncClient, on_success: Callable[[], None], clock: Clock = SYSTEM_CLOCK
) -> None:
    """Probe the cluster until cancelled, by asking for its time. That succeeds only while a majority of nodes runs.

    ``on_success`` is called after each successful probe. It tells the worker that its token was accepted.
    """
    is_outage = False
    while True:
        probe = asyncio.create_task(_probe(client, on_success, clock))
        try:
            # Sleep one second at a time, so that a handler that blocks the event loop does not look like an outage.
            for _ in range(SILENCE_S):
                if not probe.done():
                    await clock.sleep(1.0)
            if not probe.done() and not is_outage:
                is_outage = True
                _log.warning(
                    "the cluster does not answer: check that a majority of its nodes is running, and that the worker has their URL"
                )
            has_succeeded = await probe
        finally:
            probe.cancel()
        if has_succeeded and is_outage:
            is_outage = False
            _log.info("the cluster answers again")
        await clock.sleep(PROBE_INTERVAL_S)


async def _probe(client: AsyncClient, on_success: Callable[[], None], clock: Clock) -> bool:
    """Repeat the probe until a node answers. Return False if the answer is an error."""
    while True:
        try:
            await client.time()
        except (ConnectionLost, Unavailable):
            await clock.sleep(RETRY_PAUSE_S)
        except RaftqError:  # claims get the same error and log it
            return False
        else:
            on_success()
            return True
