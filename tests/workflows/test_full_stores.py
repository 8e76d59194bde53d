"""A sample of the random applications of ``full_stores``. ``HYPOTHESIS_PROFILE=long`` runs many more seeds."""

import logging

import pytest

from raftq_cluster.core.handlers.guards import draining
from tests.support.samples import bounded
from tests.workflows import full_stores

pytestmark = [pytest.mark.asyncio, pytest.mark.slow, pytest.mark.adds_no_coverage]


@pytest.fixture(autouse=True)
def _quiet(caplog):
    caplog.set_level(logging.CRITICAL, "raftq")


@pytest.mark.parametrize("seed", bounded([0, 1, 3, 34, 58], range(200)))
async def test_full_store_finishes_the_work_of_a_random_application(seed):
    await full_stores.check_drains(seed)


async def test_full_store_drains_although_errors_have_filled_its_headroom():
    await full_stores.check_drains(0, error="x" * 32_000)


async def test_check_drains_notices_if_no_run_leads(monkeypatch):
    monkeypatch.setattr(draining, "_may_lead", lambda *_: False)
    monkeypatch.setattr(full_stores, "STALL_S", 30)
    with pytest.raises(AssertionError, match="no call has ended"):
        await full_stores.check_drains(3)
