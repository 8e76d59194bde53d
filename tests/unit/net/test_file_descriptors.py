"""How many connections the limit on open files allows."""

import resource

import pytest

from raftq_cluster.net.file_descriptors import connections_that_fit

INFINITE = resource.RLIM_INFINITY


@pytest.mark.parametrize(
    ("soft", "hard", "soft_after", "connections"),
    [
        (1_024, 524_288, 9_216, 4_096),
        (1_024, INFINITE, 9_216, 4_096),
        (INFINITE, INFINITE, INFINITE, 4_096),
        (10_000, 10_000, 10_000, 4_096),
        (1_024, 4_096, 4_096, 1_536),
        (1_024, 1_024, 1_024, 256),
    ],
)
def test_connections_that_fit_raises_soft_limit_and_reserves_descriptors(
    monkeypatch: pytest.MonkeyPatch, soft: int, hard: int, soft_after: int, connections: int
) -> None:
    limits = [(soft, hard)]
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", lambda _, pair: limits.append(pair))
    assert connections_that_fit(4_096) == connections
    assert limits[-1] == (soft_after, hard)
