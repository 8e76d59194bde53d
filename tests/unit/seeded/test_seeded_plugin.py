"""What a run of pytest with the plugin reports."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
SAMPLES = """
import asyncio, os, threading, time
import pytest

pytestmark = pytest.mark.asyncio

async def test_unmarked():
    threading.Thread(name="mine").start()

@pytest.mark.real_time
async def test_marked():
    threading.Thread(name="mine").start()

@pytest.mark.parametrize("case", ["a b"])
async def test_draw(case):
    await asyncio.sleep(0)
    pytest.fail(f"drew {os.urandom(8).hex()} at {time.time_ns()}.", pytrace=False)
"""


@pytest.fixture
def output_of(tmp_path):
    (tmp_path / "test_samples.py").write_text(SAMPLES)

    def run(*arguments, seed="0"):
        plugins = ["-p", "pytest_asyncio.plugin", "-p", "tests.support.seeded.plugin"]
        env = os.environ | {
            "PYTEST_ADDOPTS": "",
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "PYTHONPATH": str(ROOT),
            "RAFTQ_TEST_SEED": seed,
        }
        command = [sys.executable, "-m", "pytest", "-rN", *plugins, *arguments]
        return subprocess.run(
            command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False
        ).stdout

    return run


def test_plugin_fails_a_test_that_starts_a_thread_without_the_mark(output_of):
    output = output_of("-k", "marked")
    assert "This test starts the thread 'mine'" in output
    assert "-m pytest test_samples.py::test_unmarked" in output
    assert "1 failed, 1 passed" in output


def test_plugin_prints_the_command_that_repeats_a_failure(output_of):
    failures = re.findall(
        r"(drew .*?\.).*?RAFTQ_TEST_SEED=(\d+) \S+ -m pytest '(.*?)'",
        output_of("--reseed=.", "-k", "draw"),
        re.DOTALL,
    )
    assert len({drawn for drawn, _, _ in failures}) == 4
    drawn, seed, test_id = failures[-1]
    assert drawn in output_of(test_id, seed=seed)
