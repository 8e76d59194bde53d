"""A sample of ``scripts/e2e powercuts`` for CI. Each version of the code samples different file operations."""

import re
import subprocess

import pytest

from tests.simulation.power_cuts import Cut
from tests.simulation.series import version
from tests.support.processes.node import REPOSITORY, run_module
from tests.support.samples import bounded

EVERY = bounded(700, 100)


def power_cuts(*options: str) -> "subprocess.CompletedProcess[str]":
    # Only pytest limits the time, because CI runs this at the lowest priority.
    return run_module("tests.simulation.power_cuts", *options, cwd=REPOSITORY, timeout_s=None)


@pytest.mark.slow
def test_powercuts_loses_no_acknowledged_write() -> None:
    offset = int(version(), 16) % EVERY
    process = power_cuts("--every", f"{EVERY}", "--offset", f"{offset}", "--one-variant")
    assert process.returncode == 0, process.stdout + process.stderr
    first, coverage, last = process.stdout.splitlines()[-3:]
    calls = {word.split()[1]: int(word.split()[0]) for word in first.split(": ")[1].split(", ")}
    assert {"write", "sync_data", "sync", "sync_directory", "create", "rename", "unlink"} <= {
        *calls
    }
    installed, configurations, leaderships = (
        int(number) for number in re.findall(r"\d+", coverage)
    )
    assert installed >= 2  # on the lagging follower and on the new node
    assert configurations >= 4  # initial, with a learner, with four voters, and after the removal
    assert leaderships >= 3  # initial, after the transfer, and after the leader is killed
    assert int(last.split()[0]) >= sum(calls.values()) // EVERY >= bounded(5, 25)


def test_cut_command_includes_mutant() -> None:
    assert Cut(3, "AGAIN").command() == "scripts/e2e powercuts --only 3 --variant AGAIN"
    command = "scripts/e2e powercuts --only 3 --variant AGAIN --mutant apply_twice"
    assert Cut(3, "AGAIN", "apply_twice").command() == command


@pytest.mark.slow
@pytest.mark.weekly
def test_powercuts_catches_snapshot_published_before_sync() -> None:
    process = power_cuts(
        "--mutant", "publish_a_snapshot_unsynced", "--every", "1200", "--variant", "EVERYTHING"
    )
    assert process.returncode == 1, process.stdout
    assert "--mutant publish_a_snapshot_unsynced" in process.stdout
