"""Retry a mutating call until its outcome is known."""

import logging
from collections.abc import Callable, Coroutine
from itertools import count
from typing import Any, Final, TypeVar

from raftq.errors import OutcomeUnknown, RaftqError
from raftq.transport.backoff import Backoff
from raftq.transport.clock import Clock

R = TypeVar("R")

RETRY_BACKOFF: Final = Backoff(0.1, 5.0)

_log = logging.getLogger("raftq.adapters")


async def retry_until_resolved(
    clock: Clock, description: str, call: Callable[[str], Coroutine[Any, Any, R]]
) -> R:
    """Retry ``call`` until a node responds, and return its result.

    ``call`` takes an idempotency key. It gets "" at first, so the client generates a key. After an unknown outcome it
    gets that key. Nodes forget a key after five minutes, so use this only for idempotent calls. ``description`` names
    the call in log messages.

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
                if key and not error.definitive:  # the error says nothing about the earlier attempt
                    detail = f"it is not known whether the call was applied: {error}"
                    raise OutcomeUnknown(detail, idempotency_key=key) from error
                raise
            if isinstance(error, OutcomeUnknown):
                key = error.idempotency_key
            _log.warning("retrying %s: %s", description, error)
        await clock.sleep(RETRY_BACKOFF.delay_s(tries))
    raise AssertionError("unreachable: count() is infinite")
