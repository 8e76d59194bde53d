"""A claim is late once its lease has ended, but never within its first second."""

import pytest
from tests.support.state_machine.task_table import claim, modify

from raftq_cluster.backends.late_claims import MIN_LATE_MS, TOO_LATE, without_late_claims
from raftq_cluster.core import operations as op
from raftq_cluster.core.machine import Machine

NOW = 1_700_000_000_000


@pytest.mark.parametrize(
    ("lease_ms", "delay_ms", "is_late"),
    [
        (5_000, 4_999, False),
        (5_000, 5_000, True),
        (1, MIN_LATE_MS - 1, False),
        (1, MIN_LATE_MS, True),
    ],
)
def test_without_late_claims_replaces_only_a_late_claim(lease_ms, delay_ms, is_late):
    operations = [
        modify(inserts=[op.Insert("/q", "a")]),
        claim("/q", lease_ms=lease_ms),
        claim("/q"),
    ]
    ((inserted, claimed, nothing),) = Machine().apply(1, NOW, 1, [operations]).outcomes
    delivered = []
    sink = without_late_claims(
        lambda _, outcomes: delivered.extend(outcomes), lambda: NOW + delay_ms
    )
    sink(1, [inserted, claimed, nothing])
    assert delivered == [inserted, TOO_LATE if is_late else claimed, nothing]
