"""A call is repeated until its outcome is known, and an unknown outcome is not reported as a failure."""

import pytest

from raftq.errors import DependencyError, OutcomeUnknown, RaftqError
from raftq.transport.backoff import Backoff
from raftq.transport.clock import SystemClock
from raftq.worker import outages


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("second", "raised"),
    [(RaftqError(code="unauthenticated"), OutcomeUnknown), (DependencyError(), DependencyError)],
)
async def test_retry_until_resolved_resolves_unknown_outcome_only_by_definitive_rejection(
    monkeypatch, second, raised
):
    monkeypatch.setattr(outages, "RETRY_BACKOFF", Backoff(0, 0))

    async def call(key: str) -> None:
        raise second if key else OutcomeUnknown(idempotency_key="k")

    with pytest.raises(raised):
        await outages.retry_until_resolved(SystemClock(), "a call", call)
