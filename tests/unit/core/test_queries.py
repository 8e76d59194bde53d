"""mypy trusts the result type that a query declares, so these tests compare it with the query's handler."""

from collections.abc import Generator
from typing import get_args, get_origin, get_type_hints

import pytest

from raftq_cluster.core import queries
from raftq_cluster.core.handlers.queries.reads import HANDLERS

QUERIES = [it for it in queries.Query.__subclasses__() if it.__module__ == queries.__name__]


@pytest.mark.parametrize("query", QUERIES)
def test_query_declares_what_its_handler_returns(query: type) -> None:
    (declared,) = get_args(query.__orig_bases__[0])
    returned = get_type_hints(HANDLERS[query])["return"]
    assert declared == (get_args(returned)[2] if get_origin(returned) is Generator else returned)
