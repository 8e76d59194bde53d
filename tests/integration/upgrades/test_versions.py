"""Nodes go from this version to a simulated later one, back and forth, under load: nothing is lost or done twice."""

from pathlib import Path

import pytest
from tests.support.samples import bounded
from tests.support.state_machine.later_version import LATER
from tests.support.upgrades.rounds import UpgradeRounds, Versions
from tests.support.upgrades.versions import later_environment

from raftq_cluster.core.rules import NEWEST

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


@pytest.fixture(scope="module")
def versions(tmp_path_factory: pytest.TempPathFactory) -> Versions:
    """Shared, so that Python compiles the later version's modules once."""
    return Versions(None, later_environment(tmp_path_factory.mktemp("later")), LATER)


# scripts/e2e upgrades runs longer, and starts from the latest release.
@pytest.mark.parametrize(
    ("nodes", "order"), [(1, "n1 n1 n1"), (3, "n1 n2 n3 n3 n2 n2 n3")][: bounded(1, 2)]
)
async def test_downgrade_works_until_cluster_upgrade_command(
    tmp_path: Path, nodes: int, order: str, versions: Versions
) -> None:
    rounds = UpgradeRounds(tmp_path, nodes, nodes, versions, "--snapshot-bytes", "65536")
    load = await rounds.change_versions(order.split())
    assert load.broken == []
    refusal = rounds.refusal_of_the_earlier_version()
    assert (
        f"the log continues in format {LATER}, and this version of raftq reads formats up to {NEWEST}"
        in refusal
    )
