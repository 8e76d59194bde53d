"""No group of a generated application starves, or loses its order. ``HYPOTHESIS_PROFILE=long`` runs more seeds.

The seeds are fixed, because the bound on waits is observed, not proved. To see the application of a seed that fails,
run ``scripts/bench.d/claim_order.py --seed SEED --beside main``.
"""

import pytest
from tests.support.progress.applications import generate
from tests.support.progress.simulator import Simulator
from tests.support.samples import bounded

pytestmark = pytest.mark.slow

# Groups starve in 32 and 46 unless idle time pays their debts. Requeues or `after` test the order in 19 and 24.
SEEDS = bounded(range(18, 47), range(150))


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.adds_no_coverage
def test_claim_keeps_sequential_groups_in_order_and_lets_no_group_starve(seed):
    application = generate(seed)
    reports = Simulator(application).run()
    violations = {
        f"{group.function.queue} {group.name}": report
        for group, report in zip(application.groups, reports, strict=True)
        if report.out_of_order or report.excessive_waits
    }
    assert violations == {}
    # Waits are counted in starts, so an application that stands still would break no bound.
    assert any(report.starts for report in reports)
