"""The probes report lost entries and values, and excuse only what a fault has destroyed."""

import errno
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from raftq_cluster.core import operations as op
from tests.simulation.clearing import configure
from tests.simulation.faults.damage import first_destroyed_index
from tests.simulation.node import SimNode
from tests.simulation.probes import LogModel
from tests.simulation.simulation import simulation_environment
from tests.simulation.steady_run import Run
from tests.support.state_machine.task_table import modify


@dataclass
class RecoveredLog:
    """A recovered log. ``terms`` holds the term of each entry after ``base_index``."""

    base_index: int
    terms: tuple[int, ...]

    @property
    def last_index(self) -> int:
        return self.base_index + len(self.terms)

    def term_at(self, index: int) -> int:
        return self.terms[index - self.base_index - 1]


def three_synced_and_one_not() -> LogModel:
    written = LogModel()
    for index in (1, 2, 3):
        written.append(index, 1)
    written.begin_sync()
    written.append(4, 1)
    written.end_sync(None)
    return written


def test_first_lost_index_allows_missing_unsynced_entry() -> None:
    assert three_synced_and_one_not().first_lost_index(RecoveredLog(0, (1, 1, 1))) == 0
    assert three_synced_and_one_not().first_lost_index(RecoveredLog(0, (1, 1, 1, 1))) == 0


def test_first_lost_index_reports_missing_or_changed_synced_entry() -> None:
    assert three_synced_and_one_not().first_lost_index(RecoveredLog(0, (1, 1))) == 3
    assert three_synced_and_one_not().first_lost_index(RecoveredLog(0, (1, 2, 1))) == 2


def test_first_lost_index_allows_entries_covered_by_snapshot() -> None:
    assert three_synced_and_one_not().first_lost_index(RecoveredLog(3, ())) == 0
    assert three_synced_and_one_not().first_lost_index(RecoveredLog(2, ())) == 3


# --- what a fault excuses --------------------------------------------------------------------------


@pytest.fixture
def node() -> Iterator[SimNode]:
    """A follower with the values of the tasks a and b in one file."""
    with simulation_environment():
        run = Run(1, 3, configure).form()
        inserts = [
            op.Insert("/q", id_, value=id_.encode() * 600, encoding=op.BYTES) for id_ in "ab"
        ]
        run.result(run.leader(), lambda: run.leader().service.run([modify(inserts=inserts)]))
        run.wait(1.0)
        yield run.follower()


def place_of(node: SimNode, id_: str) -> tuple[Path, int]:
    """Return the file of a task's value, and the value's first bit."""
    path, span = node.probe._place_of(node.running.applier.machine.tasks[id_].value)
    return path, 8 * span.start


def violations_of(node: SimNode) -> str:
    node.probe.digest()
    return " ".join(node.cluster.checker.violations)


def test_digest_is_unchanged_by_a_destroyed_value(node: SimNode) -> None:
    before = node.probe.digest()
    node.destroyed.flip(node.disk, *place_of(node, "a"))
    assert (node.probe.digest(), violations_of(node)) == (before, "")


def test_probe_reports_a_lost_value_beside_a_destroyed_one(node: SimNode) -> None:
    assert place_of(node, "a")[0] == place_of(node, "b")[0]
    node.destroyed.flip(node.disk, *place_of(node, "a"))
    node.disk.flip(*place_of(node, "b"))
    assert "has lost a value" in violations_of(node)


def test_probe_reports_a_value_that_is_lost_after_its_repair(node: SimNode) -> None:
    node.destroyed.flip(node.disk, *place_of(node, "a"))
    stored = node.running.applier.machine.tasks["a"].value
    node.running._files.store.values.restore([(stored, b"a" * 600)])
    assert violations_of(node) == ""
    node.disk.flip(*place_of(node, "a"))
    assert "has lost a value" in violations_of(node)


@pytest.mark.parametrize(
    ("error", "message", "is_excused"),
    [
        (errno.EIO, "syncing failed: Input/output error", True),
        (errno.EIO, "the state is newer than the snapshot says", False),
        (errno.ENOSPC, "start: writing failed: No space left on device", True),
        (errno.ENOSPC, "writing failed: No space left on device", False),
        (errno.ENOSPC, "syncing failed: Input/output error", False),
    ],
)
def test_disk_error_excuses_only_a_stop_that_names_it(
    node: SimNode, error: int, message: str, is_excused: bool
) -> None:
    node.disk.errors.add(error)
    node._on_fatal(node.process, message)
    assert ("stopped unexpectedly" not in violations_of(node)) == is_excused


def test_first_destroyed_index_is_that_of_the_first_damaged_record(node: SimNode) -> None:
    (path,) = [path for path in node.disk.paths() if path.suffix == ".log"]
    segment = node.disk.content(path)
    last_index = node.probe.wal.memory.last_index
    assert first_destroyed_index(segment, segment) == sys.maxsize
    assert first_destroyed_index(segment, segment[: segment.index(b"a" * 600)]) == last_index
    assert first_destroyed_index(segment, b"") == 1


def test_removal_is_checked_against_the_cluster_and_not_a_deposed_leader() -> None:
    with simulation_environment():
        run = Run(1, 5).form()
        cluster, deposed, removed = run.cluster, run.leader(), run.follower()
        deposed.process.pause()
        removed.kill("killed")  # a running voter cannot be removed while another is lost
        run.wait(3.0)
        cluster.run_as_operator(lambda: cluster.remove(removed.name))
        run.wait(30.0, lambda: removed.name not in [m.id for m in cluster.raft.committed_members()])
        member = run.leader()
        member.kill("killed")
        assert cluster.leader is deposed
        cluster.record_removal(removed, "rightly")
        cluster.record_removal(member, "wrongly")
        assert cluster.checker.violations == [
            f"{member.name} reports its removal, but is still a member: wrongly"
        ]
