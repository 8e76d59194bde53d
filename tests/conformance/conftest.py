"""The suites of what a node serves run over each store that it can have, and through another shard.

Three marks change that for a test or a file:

- ``every_store`` adds Raft, in a long run.
- ``memory_only`` omits the other stores: for what is refused before a store is asked, for exact log indexes, and for
  what holds at once only if nothing is awaited.
- ``one_shard`` omits the run through another shard: for what each shard has for itself, such as metrics.
"""

from collections.abc import Iterator
from unittest.mock import patch

import pytest
from tests.support.in_process.backend_subjects import ANSWER_S
from tests.support.in_process.node import ELSEWHERE, MEMORY, POSTGRES, QUICK, STORES, stored_in
from tests.support.samples import bounded

# The suites of the client and the worker have their own deployments.
STORES_BY_FOLDER = {
    "entroq": bounded(QUICK, STORES),
    "http": QUICK,
    "sqs": QUICK,
    "taskq_http": bounded(QUICK, STORES),
    "text": QUICK,
}


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    test = metafunc.definition
    stores = STORES_BY_FOLDER.get(test.path.parent.name)
    names_its_stores = any("store" in mark.args[0] for mark in test.iter_markers("parametrize"))
    if stores is None or names_its_stores:
        return
    if test.get_closest_marker("memory_only"):
        stores = (MEMORY,)
    elif test.get_closest_marker("every_store"):
        stores = bounded(QUICK, STORES)
    if not test.get_closest_marker("one_shard"):
        stores = (*stores, ELSEWHERE)
    # A protocol does not know its store. In CI, the suites of the backend and the client run on PostgreSQL.
    cases = [
        pytest.param(name, marks=pytest.mark.weekly if name == POSTGRES else ()) for name in stores
    ]
    metafunc.parametrize("store", cases, indirect=True)


# A fixture that only ``fixturenames`` has is dropped again, by pytest 8 and later.
@pytest.fixture(autouse=True)
def store(request: pytest.FixtureRequest) -> Iterator[str]:
    name = getattr(request, "param", MEMORY)
    # A database on a busy machine is not one that has failed.
    patient = patch("raftq_cluster.backends.postgres.backend.REQUEST_TIMEOUT_S", ANSWER_S)
    with patient, stored_in(name):
        yield name
