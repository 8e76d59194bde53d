"""A pytest plugin for ``scripts/e2e compiled``: the tests that the compiled build can pass, too.

Compiled modules have their constants built in, and nothing can be replaced in them. A class that is not compiled cannot
inherit from one that is.
"""

import pytest

from raftq_cluster.core import machine

PURE_ONLY = {"monkeypatch", "plant", "planted"}


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    assert not machine.__file__.endswith(".py"), "the state machine is not compiled"
    for item in list(items):
        assert isinstance(item, pytest.Function)
        if PURE_ONLY & {*item.fixturenames, *item.module.__dict__}:
            items.remove(item)
