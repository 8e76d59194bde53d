"""Same log, same state: on every Python, under every hash seed, through any snapshot."""

import json
import os
import subprocess
from pathlib import Path
from typing import Final

import msgpack
import pytest
from tests.support.processes.interpreters import interpreters
from tests.support.state_machine.golden import (
    LOG,
    LOG_DIGESTS,
    LOG_ENTRIES,
    golden_log,
    read_log,
    write_log,
)
from tests.support.state_machine.replay_golden_log import digests

from raftq_cluster.codec.entries import decode_entry
from raftq_cluster.core import operations as op
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.restore import restore

ROOT: Final = Path(__file__).resolve().parents[3]
PACKAGES: Final = Path(msgpack.__file__).parents[1]
DIGESTS: Final[dict[str, str]] = json.loads(LOG_DIGESTS.read_text(encoding="utf-8"))
ENTRIES: Final = list(read_log(LOG.read_bytes()))
REPLAY_S: Final = 300.0  # a busy machine takes many times as long as an idle one
# The installed msgspec is compiled for one Python. It packs entries, and this program only reads them.
PROGRAM: Final = """
import runpy, sys, unittest.mock
sys.modules["msgspec"] = unittest.mock.MagicMock()
runpy.run_module("tests.support.state_machine.replay_golden_log", run_name="__main__")
"""


def replay(python: Path, hash_seed: str, **variables: str) -> dict[str, str]:
    """Replay the log in a process of its own."""
    roots = [ROOT, ROOT / "client", ROOT / "cluster", PACKAGES]
    found: dict[str, str] = json.loads(
        subprocess.run(
            [python, "-c", PROGRAM],
            env=os.environ
            | {
                "PYTHONHASHSEED": hash_seed,
                "PYTHONPATH": os.pathsep.join(map(str, roots)),
                "PYTHONDONTWRITEBYTECODE": "1",
            }
            | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=True,
            timeout=REPLAY_S,
        ).stdout
    )
    return found


@pytest.mark.slow
def test_golden_log_yields_golden_digests() -> None:
    assert digests(Machine(), ENTRIES) == DIGESTS
    assert len(ENTRIES) == LOG_ENTRIES


@pytest.mark.parametrize("hash_seed", ["0", "1"])
@pytest.mark.slow
def test_replay_is_independent_of_hash_seed(hash_seed: str) -> None:
    assert replay(interpreters()[0].path, hash_seed) == DIGESTS


@pytest.mark.parametrize("python", interpreters(), ids=lambda python: python.label)
@pytest.mark.slow
def test_replay_is_independent_of_python_version(python: object) -> None:
    assert replay(python.path, "random") == DIGESTS


@pytest.mark.slow
def test_replay_is_independent_of_msgpack_implementation() -> None:
    """Other Pythons than the installed one read with the pure-Python reader; so does this one here."""
    assert replay(interpreters()[0].path, "0", MSGPACK_PUREPYTHON="1") == DIGESTS


@pytest.mark.slow
@pytest.mark.parametrize("index", [1, 250, 999, 1_777, LOG_ENTRIES])
def test_replay_from_snapshot_equals_replay_of_whole_log(
    index: int,
) -> None:
    machine = Machine()
    digests(machine, ENTRIES[:index])
    found = digests(restore(machine.snapshot()), ENTRIES)
    assert found == {at: digest for at, digest in DIGESTS.items() if int(at) > index}


def test_golden_log_covers_operation_kinds() -> None:
    kinds = {
        operation[0]
        for data in ENTRIES
        for segment in decode_entry(data).segments
        for operation in segment
    }
    assert kinds == {op.CHANGE_SETTINGS, 1, 2, 3, 4, 5, 6, 7}


def test_read_log_round_trips_write_log() -> None:
    assert list(read_log(write_log(ENTRIES[:10]))) == ENTRIES[:10]


@pytest.mark.slow
def test_golden_log_generator_reproduces_log() -> None:
    assert golden_log() == (ENTRIES, DIGESTS)
