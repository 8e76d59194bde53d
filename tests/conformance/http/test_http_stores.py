"""That these suites run over the stores that their ids name: see findings/pytest-fixture-names.sh."""

import pytest
from tests.support.in_process.node import current_store


def test_a_node_keeps_its_tasks_where_the_id_of_the_test_says(
    request: pytest.FixtureRequest,
) -> None:
    assert current_store() == request.node.callspec.params["store"]
