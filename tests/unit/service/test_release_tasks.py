"""The release of tasks whose claim has lost its client."""

import pytest
from tests.support.state_machine.task_table import LEASE_MS, TaskTable, claim

from raftq_cluster.service.waiters import release_tasks


@pytest.mark.asyncio
async def test_release_of_claim_without_key_keeps_the_count_of_expired_leases():
    table = TaskTable()
    table.insert("/a", "x")
    table.claim_one("/a")
    table.pass_ms(LEASE_MS)
    request = claim("/a")

    def submit(operations, on_outcomes):
        on_outcomes(0, [table.do(operation) for operation in operations])

    release_tasks(submit, request, table.do(request))
    assert (table.task("x").claimant, table.task("x").expired_leases) == ("", 1)
