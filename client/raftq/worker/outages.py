"""The retry policy for the requests that a worker makes while it holds a lease: retry until a node responds.

A request that times out does not mean that the lease is lost, because the cluster extends leases after an outage.
Giving up would discard finished work, which would then have to be repeated. If the lease really is lost, its next
renewal fails, and the worker cancels the code that is retrying.

The modules ``leases`` and ``commits`` follow the same rule in loops of their own, because they also split batches and
handle the case that the cluster's storage is full. The module ``claims`` retries claim requests in the same way.
"""

import logging
from collections.abc import Callable, Coroutine
from itertools import count
from typing import Any, Final, TypeVar

from raftq.client.async_client import AsyncClient
from raftq.errors import OutcomeUnknown, RaftqError, is_definitive
from raftq.transport.backoff import Backoff
from raftq.transport.clock import Clock
from raftq.transport.event_loop import enter_loop

R = TypeVar("R")

RETRY_BACKOFF: Final = Backoff(0.1, 5.0)

_log = logging.getLogger("raftq.worker")


async def retry_until_resolved(
    clock: Clock, description: str, call: Callable[[str], Coroutine[Any, Any, R]]
) -> R:
    """Retry ``call`` until a node responds, and return its result.

    ``call`` takes an idempotency key. The first attempt passes "", which makes the client generate a key. If an
    attempt's outcome is unknown, the retries reuse that attempt's key. They can outlast the key, so use
    this only for idempotent calls. ``description`` names the call in log messages.

    Raises:
        OutcomeUnknown: an attempt may have been applied, and no retry can find out, e.g. because the token was revoked.
        RaftqError: any other error that a retry cannot solve.
    """
    key = ""
    for tries in count():
        try:
            return await call(key)
        except RaftqError as error:
            if not error.retryable:
                # If ``key`` is set, an earlier attempt may have been applied. Report that outcome as unknown, unless
                # this error proves that the call has failed.
                if key and not is_definitive(error):
                    detail = f"it is not known whether the call was applied: {error}"
                    raise OutcomeUnknown(detail, idempotency_key=key) from error
                raise
            if isinstance(error, OutcomeUnknown):
                key = error.idempotency_key
            _log.warning("retrying %s: %s", description, error)
        await enter_loop()
        await clock.sleep(RETRY_BACKOFF.delay_s(tries))
    raise AssertionError("unreachable: count() is infinite")


async def through_outages(client: AsyncClient, call: Callable[[], Coroutine[Any, Any, R]]) -> R:
    """Like :func:`retry_until_resolved`, for a call of ``client`` that is harmless to repeat, such as a read."""
    return await retry_until_resolved(client.clock, "a request", lambda _key: call())
