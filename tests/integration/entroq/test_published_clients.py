"""EntroQ's published Python clients, unchanged, against real nodes: one, three whose leader dies, and on PostgreSQL."""

from collections.abc import Collection
from itertools import product
from pathlib import Path

import pytest
from tests.e2e.entroq.clients import VERSIONS, process, run_program
from tests.support.processes.cluster import ClusterProcess
from tests.support.processes.deployments import OF_ONE, OF_THREE
from tests.support.samples import bounded

pytestmark = [pytest.mark.slow]
TASKS = bounded(90, 300)  # scripts/e2e entroq does it with 10,000


def pairs(kinds: Collection[str]) -> list[tuple[str, str]]:
    """Each version, and each kind of nodes, once; or all versions over all kinds."""
    return bounded(list(zip(VERSIONS, kinds, strict=True)), list(product(VERSIONS, kinds)))


@pytest.mark.parametrize(("version", "kind"), pairs(OF_ONE))
def test_entroq_client_workers_docs_and_errors_match_its_own_server(
    version: str, kind: str, tmp_path: Path
) -> None:
    with OF_ONE[kind](tmp_path) as nodes:
        said = run_program(version, "semantics.py", nodes["n1"].http_url, timeout_s=120)
    assert said.endswith("done\n")


@pytest.mark.parametrize("version", bounded(VERSIONS[-1:], VERSIONS))
def test_entroq_client_works_through_follower(version: str, tmp_path: Path) -> None:
    with ClusterProcess(tmp_path, 3) as cluster:
        follower = cluster[cluster.follower()]
        said = run_program(version, "semantics.py", follower.http_url, timeout_s=120)
    assert said.endswith("done\n")


@pytest.mark.parametrize(("version", "kind"), pairs(OF_THREE))
def test_entroq_client_completes_tasks_once_across_two_leader_kills(
    version: str, kind: str, tmp_path: Path
) -> None:
    with OF_THREE[kind](tmp_path) as nodes:
        found = process(version, TASKS, nodes, tmp_path)
    assert found[:4] == (0, TASKS, TASKS, 2)
