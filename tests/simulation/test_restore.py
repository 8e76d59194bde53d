"""A backup replaces the state of a simulated cluster under load and faults.

The restore deliberately discards later writes, so the clients' history is not checked. Raft's invariants are still
checked, and the import verifies the backup's digest.
"""

import pytest

from raftq_cluster.backends.api import BackendError
from tests.simulation.node import SimNode
from tests.simulation.options import Options
from tests.simulation.simulation import Simulation, simulation_environment
from tests.support.samples import bounded
from tests.support.state_machine.later_version import LATER
from tests.support.state_machine.moves import Cut

BACKUP_S = 3.0
END_S = 6.0


class RestoreSimulation(Simulation):
    """A run with an operator who takes a backup, and later asks the leader each second to restore it."""

    backup: Cut | None = None

    def operate(self) -> None:
        """Take the backup, or try to restore it. Repeat every second until it is restored."""
        leader = self.cluster.leader
        if self.is_restored():
            return
        if leader is not None and leader.is_serving:
            if self.backup is None:
                self._back_up(leader)
            else:
                leader.process.spawn(lambda: self._restore(leader))
        self.world.after_s(1.0, self.operate)

    def _back_up(self, node: SimNode) -> None:
        snapshot = node.running.applier.machine.snapshot()
        records = node.probe.loaded([record for chunk in snapshot for record in chunk])
        self.backup = Cut([records])
        self.backup.replaces = True

    async def _restore(self, node: SimNode) -> None:
        assert self.backup is not None
        try:
            await node.backend.import_state(self.backup)
        except BackendError as error:
            # A refusal is expected if an earlier attempt has completed the import. Any other refusal is a violation.
            if error.code == "import_refused" and not self.is_restored():
                self.cluster.checker.report(error.detail)

    def is_restored(self) -> bool:
        """Tell whether a node has completed the import."""
        return any(
            node.running and node.running.applier.machine.imported for node in self.cluster.alive()
        )

    def _check(self) -> None:
        if not self.is_restored():
            self.cluster.checker.report("no progress: the backup is not restored")


@pytest.mark.slow
@pytest.mark.parametrize("seed", bounded([5], range(1, 21)))
def test_backup_is_restored_under_faults_and_load(seed: int) -> None:
    with simulation_environment():
        run = RestoreSimulation(Options(seed, 3, END_S))
        run.cluster.new_log_format = LATER
        run.world.after_s(BACKUP_S, run.operate)
        assert run.run().violations == []
