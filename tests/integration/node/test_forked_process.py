"""Children that begin with raftq imported are like any others."""

import ctypes
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.processes.forked_process import PR_SET_CHILD_SUBREAPER, ForkedProcess

TOOL = [sys.executable, "-m", "json.tool", "--compact"]


def begun(folder: Path) -> ForkedProcess:
    pipe = subprocess.PIPE
    return ForkedProcess(TOOL, cwd=folder, env={}, stdin=pipe, stdout=pipe, stderr=pipe, text=True)


@pytest.mark.parametrize(
    ("given", "out", "err", "code"), [("[1, 2]", "[1,2]\n", "", 0), ("[", "", "Expecting value", 1)]
)
def test_forked_process_has_pipes_and_exit_code(tmp_path, given, out, err, code):
    with begun(tmp_path) as child:
        said = child.communicate(given)
    assert (said[0], child.returncode) == (out, code)
    assert err in said[1]


def test_forked_process_can_be_killed(tmp_path):
    with begun(tmp_path) as child:
        assert child.poll() is None
        child.kill()
        assert child.wait() == -signal.SIGKILL


def test_forked_process_has_exit_code_after_another_test_has_given_up_orphans(tmp_path):
    """``Popen`` reports 0 for a process that is not its child."""
    for _ in range(2):
        with begun(tmp_path) as child:
            child.communicate("[")
        assert child.returncode == 1
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 0)
