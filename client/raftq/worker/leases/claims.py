"""Send the claims of a worker, and retry one whose outcome is unknown.

The cluster may commit a claim, and then be unreachable until the client times out. The worker then holds tasks that it
has never seen. To get them, it must repeat the claim with the same idempotency key.

Without that retry, the tasks' leases would expire. An expired lease counts as a crash of the worker, so an at-most-once
job would be dead-lettered without having run.
"""

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from raftq.client.async_client import AsyncClient
from raftq.errors import OutcomeUnknown, RaftqError, is_definitive
from raftq.model.tasks import Task

# How long a retried claim waits for tasks. The wait is short, because the retry asks for the original claim's queues,
# and the caller may want other queues by now. Do not set it to 0: when a call is cancelled, the client withdraws the
# claim only if the claim has a wait time.
RETRY_WAIT_S: Final = 0.1
READY_WAIT_S: Final = 0.001


class _Claim(NamedTuple):
    queues: Sequence[str]
    limit: int
    # The idempotency key with which to retry this claim. It is set only after an attempt whose outcome is unknown.
    key: str = ""


class Claims:
    """Sends claim requests, one after another.

    Each request waits up to ``wait_s`` for tasks. ``batch_queues`` names the queues from which whole batches are
    claimed instead of single tasks.
    """

    def __init__(
        self, client: AsyncClient, lease_s: float, wait_s: float, batch_queues: Collection[str] = ()
    ) -> None:
        self._batch_queues = batch_queues
        self._client = client
        self._lease_s = lease_s
        self.wait_s = wait_s
        self._unresolved: _Claim | None = None

    async def claim(
        self, queues: Sequence[str], limit: int, ready: Sequence[str] = ()
    ) -> list[Task]:
        """Claim up to ``limit`` tasks. If the last claim's outcome is unknown, retry that one instead.

        That retry is abandoned if this call is cancelled, or if ``queues`` no longer includes all queues of the earlier
        claim.

        If ``ready`` is given, a new claim asks only for that subset of ``queues``, with a minimal wait. If ``queues``
        is empty, the call only checks that the cluster responds, and sleeps.

        Raises:
            RaftqError: the claim has failed. The caller backs off before it calls again.
        """
        if not queues:
            await self._client.time()
            await self._client.clock.sleep(self.wait_s)
            return []
        claim, self._unresolved = self._unresolved, None
        if claim is None or not set(claim.queues) <= set(queues):
            claim = _Claim(ready or queues, limit)
        try:
            return await self._client.claim(
                *claim.queues,
                lease=self._lease_s,
                wait=RETRY_WAIT_S if claim.key else READY_WAIT_S if ready else self.wait_s,
                limit=claim.limit,
                batch_queues=[queue for queue in self._batch_queues if queue in claim.queues],
                idempotency_key=claim.key,
            )
        except OutcomeUnknown as error:
            self._unresolved = claim._replace(key=error.idempotency_key)
            # Show the caller the real problem. The cluster may have refused the client's retries, for example for a
            # missing permission. In that case, raise the refusal.
            if isinstance(refusal := error.__cause__, RaftqError) and not refusal.retryable:
                raise refusal from None
            raise
        except RaftqError as error:
            if claim.key and not is_definitive(error):
                self._unresolved = claim
            raise
