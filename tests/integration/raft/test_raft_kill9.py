"""A Raft backend in a process of its own, killed at random moments, on a real disk."""

import asyncio
import os
import random
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.samples import bounded

from raftq_cluster.backends.raft.backend import RaftBackend
from raftq_cluster.core.queries import Digest, Tasks

REPOSITORY = Path(__file__).resolve().parents[3]
LINES = (20, 800)  # that a node prints before it is killed, at a random moment
IDS_PER_RUN = 1_000_000


class Reported:
    """What the child processes have reported, across all restarts."""

    def __init__(self):
        self.put = set()
        self.dropping = set()
        self.drop = set()

    def read(self, data):
        *lines, _torn = data.decode().split("\n")
        for line in lines:
            verb, _, id_ = line.partition(" ")
            if verb != "ready":
                getattr(self, verb).add(id_)


def run_and_kill(directory, run_number, rng):
    """Run the node until it is killed, and return its output."""
    command = [
        sys.executable,
        "-m",
        "tests.support.processes.raft_child",
        directory,
        str(run_number * IDS_PER_RUN),
    ]
    paths = (REPOSITORY / "client", REPOSITORY / "cluster", REPOSITORY)
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, paths))}
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment) as child:
        lines, said = rng.randint(*LINES), b""
        while said.count(b"\n") < lines and (more := os.read(child.stdout.fileno(), 65_536)):
            said += more
        child.kill()
        said += child.stdout.read()
        assert child.wait() == -9, "the node ended by itself"
    assert said.startswith(b"ready\n")
    return said


async def state(directory):
    """Ids and digest of what a node finds in the directory."""
    backend = RaftBackend(directory, on_fatal=pytest.fail)
    await backend.start()
    rows = (await backend.read(Tasks("/q", "", (), 10_000_000, True))).value
    digest = (await backend.read(Digest())).value
    await backend.stop()
    return {row.id for row in rows}, digest


def check(told, ids):
    assert told.put - told.dropping <= ids, "acknowledged and lost"
    assert not told.drop & ids, "ended and returned"


def test_kill_9_loses_no_acknowledged_write_and_resurrects_no_task(tmp_path):
    rng, told, directory = random.Random(2), Reported(), tmp_path / "data"
    for run_number in range(bounded(3, 20)):
        told.read(run_and_kill(directory, run_number, rng))
    ids, digest = asyncio.run(state(directory))
    check(told, ids)
    assert len(told.drop) > 10
    assert asyncio.run(state(directory)) == (ids, digest)
