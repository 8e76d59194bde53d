"""An operator allows the newest rules while there are tasks, keys and locks: every node goes on alike."""

from typing import Final
from zlib import crc32

import pytest
from tests.support.golden import LOG, NEWEST_LOG, fingerprint, read_log

from raftq_cluster.codec.entries import decode_entry
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.restore import restore
from raftq_cluster.core.rules import FIRST, NEWEST

BEFORE: Final = list(read_log(LOG.read_bytes()))[:700]
AFTER: Final = list(read_log(NEWEST_LOG.read_bytes()))


def apply(machines: list[Machine], entries: list[bytes]) -> None:
    for data in entries:
        for machine in machines:
            machine.apply(machine.index + 1, *decode_entry(data), crc32(data))
    assert len({fingerprint(machine) for machine in machines}) == 1


@pytest.mark.slow
def test_a_node_that_restarts_before_or_after_the_change_has_the_state_of_the_others() -> None:
    live = Machine()
    live.rules = FIRST
    apply([live], BEFORE)
    restarted_before = restore(live.snapshot(), FIRST)
    machines = [live, restarted_before]
    for machine in machines:
        machine.rules = NEWEST
    machines.append(restore(live.snapshot(), NEWEST))
    apply(machines, AFTER[:100])
    machines.append(restore(live.snapshot(), NEWEST))
    apply(machines, AFTER[100:])
