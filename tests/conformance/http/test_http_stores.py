"""That these suites run over the stores that their ids name: see findings/pytest-fixture-names.sh."""

import pytest
from tests.support.in_process.node import current_store


def test_store_fixture_matches_parameter_id(
    request: pytest.FixtureRequest,
) -> None:
    assert current_store() == request.node.callspec.params["store"]
