"""Retry requests for EntroQ's clients while the cluster has no leader.

EntroQ's clients do not retry a modification whose outcome is unknown, and their workers exit after an unexpected error.
So the node retries for them while there is no leader, with the same idempotency key, for up to ``RETRY_TIMEOUT_S``. If
an attempt may have succeeded and the last one fails with a temporary error, the outcome is reported as unknown.

The key of a completed request is spent. A later request of the same token deletes spent keys, to free the cluster's
memory early. That may fail or never happen, which does no harm, because all keys expire.
"""

import asyncio
import secrets
from collections import deque
from typing import Any, Final, TypeGuard

from raftq.wire.codes import CODES
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.outcomes import Claimed, NotDone, Outcome, Refused, TaskRow
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.protocol.responses import checked
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import STOPPING

RETRY_TIMEOUT_S: Final = 20.0  # how long the node retries; much longer than an election
RETRY_BACKOFF_S: Final = 0.1  # between two attempts
# The length of one wait for a task. When it ends, the node starts another one.
WAIT_MS: Final = 86_400_000
# The wait of a retried claim, which only has to learn the outcome of the previous attempt.
RETRY_WAIT_MS: Final = 1
_UNKNOWN: Final = "outcome_unknown"
SPENT_KEYS_BATCH: Final = 64  # a token's spent keys are deleted once it has this many
# How many spent keys are remembered for each token, and for how many tokens. Beyond that, the oldest are dropped.
MAX_SPENT_KEYS: Final = 256
MAX_SPENT_OWNERS: Final = 1_000


class _Attempts:
    """Combines the outcomes of all attempts of one request."""

    def __init__(self) -> None:
        self._may_be_done = False  # whether any attempt had an unknown outcome

    def should_retry(self, outcome: Outcome) -> bool:
        """Record the outcome of an attempt, and return whether to retry."""
        if isinstance(outcome, NotDone):
            self._may_be_done |= outcome.code == _UNKNOWN
            return True
        # A temporary refusal is retried only to learn whether an earlier attempt was done.
        return self._may_be_done and _is_retryable(outcome)

    def final_outcome(self, last: Outcome) -> Outcome:
        """Return the overall outcome: ``last``, or unknown if it is temporary and an earlier attempt may be done."""
        if self._may_be_done and _is_retryable(last) and last.code != _UNKNOWN:
            return NotDone(
                _UNKNOWN,
                f"an earlier attempt may have succeeded; the last one failed: {last.detail}",
            )
        return last


def _is_retryable(outcome: Outcome) -> TypeGuard[Refused | NotDone]:
    return isinstance(outcome, Refused | NotDone) and CODES[outcome.code].retryable


class RetryingCaller:
    """Retries operations and queries while there is no leader. Many requests share one instance."""

    def __init__(self) -> None:
        # The spent keys by owner (the name of a token), because only the token that has used a key can delete it.
        self._spent: dict[str, deque[str]] = {}

    def new_key(self) -> str:
        """Return an unguessable idempotency key, so that no other client can use it first or delete it."""
        return f"entroq.{secrets.token_hex(16)}"

    async def run(self, service: ServiceApi, operation: Any) -> tuple[int, Outcome]:
        """Run an operation whose key is from :meth:`new_key`. Retry for up to ``RETRY_TIMEOUT_S``."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + RETRY_TIMEOUT_S
        operations = [*self._pop_forget_operations(service), operation]
        attempts = _Attempts()
        while True:
            index, outcomes = await service.run(operations)
            if not attempts.should_retry(outcomes[-1]) or loop.time() > deadline:
                self._mark_spent(service, operation.key)
                return index, attempts.final_outcome(outcomes[-1])
            operations = [operation]
            await asyncio.sleep(RETRY_BACKOFF_S)

    async def wait_for_task(self, service: ServiceApi, operation: op.Claim) -> TaskRow:
        """Wait until a claim gets a task, and return that task.

        A change of leader does not end the wait. The node retries the claim with the same idempotency key, to learn
        whether it got a task.

        Raises:
            Refusal: the claim was refused, the node is stopping, or there was no leader for ``RETRY_TIMEOUT_S``.
        """
        wait_ms = WAIT_MS
        loop = asyncio.get_running_loop()
        attempts = _Attempts()
        deadline: float | None = None  # set while there is no leader
        while True:
            index, outcome = await service.wait_claim(operation, wait_ms)
            if attempts.should_retry(outcome) and outcome != STOPPING:
                deadline = deadline or loop.time() + RETRY_TIMEOUT_S
                if loop.time() < deadline:
                    wait_ms = RETRY_WAIT_MS
                    await asyncio.sleep(RETRY_BACKOFF_S)
                    continue
            rows = checked(attempts.final_outcome(outcome), index, Claimed).tasks  # raises errors
            self._mark_spent(service, operation.key)
            if rows:
                return rows[0]
            # Either the claim got no task, or it got one that has changed since. In the second case its key would only
            # ever replay this empty outcome, so wait again with a new key.
            deadline = None
            attempts = _Attempts()
            operation = operation._replace(key=self.new_key())
            wait_ms = WAIT_MS

    async def read(self, service: ServiceApi, query: queries.Query) -> Any:
        """Run a query. Retry while the cluster is unavailable, for up to ``RETRY_TIMEOUT_S``."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + RETRY_TIMEOUT_S
        while True:
            try:
                return (await service.read(query)).value
            except Refusal as refusal:
                if refusal.code != "unavailable" or loop.time() > deadline:
                    raise
            await asyncio.sleep(RETRY_BACKOFF_S)

    def _mark_spent(self, service: ServiceApi, key: str) -> None:
        """Mark an idempotency key as no longer needed, so that a later request deletes it."""
        self._spent.setdefault(service.tenant, deque(maxlen=MAX_SPENT_KEYS)).append(key)
        if len(self._spent) > MAX_SPENT_OWNERS:
            del self._spent[next(iter(self._spent))]

    def _pop_forget_operations(self, service: ServiceApi) -> list[op.Operation]:
        """Return the operation that deletes this token's spent keys, once there are enough of them."""
        if len(self._spent.get(service.tenant, ())) < SPENT_KEYS_BATCH:
            return []
        return [op.Forget(op.FORGET, tuple(self._spent.pop(service.tenant)))]
