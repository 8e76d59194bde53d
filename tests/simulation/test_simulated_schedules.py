"""Run the schedule workload and checkers of ``scripts/chaos`` on a simulated cluster under faults.

``scripts/simulate`` omits this workload, because adding it would change the runs that catch the mutants.
"""

from itertools import repeat
from typing import Any

import pytest
from msgspec.structs import replace

from raftq_cluster.service.schedules import runs
from tests.checkers.schedules import evidence
from tests.simulation.gateway import RenderingDriver
from tests.simulation.options import Options
from tests.simulation.simulation import CLIENTS_AFTER_S, Simulation, simulation_environment
from tests.support.samples import bounded
from tests.workloads.schedules import RECOVERY_S, ScheduleLoad

pytestmark = pytest.mark.slow
SECONDS = 25.0  # short enough that the run skips the backlog phase


class ScheduleSimulation(Simulation):
    """A simulation that runs only the schedule workload."""

    def __init__(self, seed: int, **options: Any) -> None:
        super().__init__(Options(seed, 3, SECONDS, clients=(), **options))
        self.load = ScheduleLoad(self.gateway, repeat(RenderingDriver(self.gateway)), str(seed))
        self.world.after_s(CLIENTS_AFTER_S, lambda: self.gateway.process.deliver(self.load.begin))

    def _stop_clients(self) -> None:
        ended = []

        async def finish() -> None:
            await self.load.finish()
            ended.append(True)

        self.gateway.process.spawn(finish)
        self._require_within(
            3 * RECOVERY_S, lambda: bool(ended), lambda: "the schedules are not checked"
        )

    def _check(self) -> None:
        """Do nothing, because the schedule workload checks its own history."""


@pytest.mark.parametrize("seed", bounded([1], range(1, 31)))
def test_schedules_run_each_time_once_under_faults(seed: int) -> None:
    with simulation_environment():
        run = ScheduleSimulation(seed)
        assert run.run().violations == []
    assert all(evidence(run.load.history).values())


@pytest.mark.weekly
@pytest.mark.parametrize(
    ("bug", "kind"),
    [
        (lambda new, old: replace(new, due=old.due), "time run twice"),
        (lambda new, _old: replace(new, due=new.due + 3_000), "time missed"),
        (lambda new, _old: replace(new, due=new.due + 3_600_000), "schedule stopped"),
        (lambda new, _old: replace(new, overlap=True), "runs overlap"),
    ],
)
def test_schedule_checks_catch_a_scheduler_that_stores_the_wrong_state(
    bug: Any, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    advance = runs.advance
    storing = runs.storing

    def wrong(task: Any, old: Any, *rest: Any) -> Any:
        with monkeypatch.context() as patch:
            patch.setattr(runs, "storing", lambda doc, _, new: storing(doc, task, bug(new, old)))
            return advance(task, old, *rest)

    monkeypatch.setattr(runs, "advance", wrong)
    with simulation_environment():
        violations = ScheduleSimulation(1, faults=()).run().violations
    assert kind in {text.partition(":")[0] for text in violations}
