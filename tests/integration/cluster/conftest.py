"""One cluster for tests that leave it as they found it."""

from collections.abc import Iterator

import pytest
from tests.support.processes.cluster import ClusterProcess
from tests.support.samples import bounded


@pytest.fixture(scope="module", params=bounded([3], [3, 5]), ids="{} nodes".format)
def cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ClusterProcess]:
    with ClusterProcess(tmp_path_factory.mktemp("cluster"), request.param) as running:
        yield running
