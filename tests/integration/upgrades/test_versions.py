"""Nodes go from the earlier version to this one, back and forth, under load: nothing is lost or done twice."""

import os
from pathlib import Path

import pytest
from tests.support.upgrades.earlier_version import FIRST_FORMAT, NoHistoryError, environment_of
from tests.support.upgrades.rounds import UpgradeRounds

from raftq_cluster.core.rules import NEWEST

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


@pytest.fixture(scope="module")
def earlier(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The environment of the earlier version. It is shared, so that Python compiles its modules once."""
    try:
        return environment_of(FIRST_FORMAT, tmp_path_factory.mktemp("versions") / "earlier")
    except NoHistoryError as error:
        if "CI" in os.environ:
            raise
        pytest.skip(str(error))


# scripts/e2e upgrades has a longer version.
@pytest.mark.parametrize(("nodes", "order"), [(1, "n1 n1 n1"), (3, "n1 n2 n3 n3 n2 n2 n3")])
async def test_nodes_return_to_the_earlier_version_until_an_operator_allows_more(
    tmp_path: Path, nodes: int, order: str, earlier: dict[str, str]
) -> None:
    rounds = UpgradeRounds(tmp_path, nodes, nodes, earlier, "--snapshot-bytes", "65536")
    load = await rounds.change_versions(order.split())
    assert load.broken == []
    refusal = rounds.refusal_of_the_earlier_version()
    assert (
        f"the log goes on in format {NEWEST}, and this version of raftq reads formats up to 1"
        in refusal
    )
