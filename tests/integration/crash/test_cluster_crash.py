"""Nodes that crash, stall and restart under load lose no acknowledged write."""

from pathlib import Path

import pytest
from tests.e2e.crash.cluster_rounds import ClusterRounds
from tests.support.samples import bounded

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

ROUNDS = 6  # each fault once; scripts/e2e crash --nodes N runs 200


@pytest.mark.parametrize("nodes", bounded([3], [1, 3, 5]))
async def test_cluster_crashes_lose_duplicate_or_resurrect_no_task(
    tmp_path: Path, nodes: int
) -> None:
    rounds = ClusterRounds(tmp_path, nodes, nodes, "--snapshot-bytes", "65536")
    load = await rounds.run(ROUNDS)
    assert load.findings == []
    assert len(set(rounds.done)) == ROUNDS
