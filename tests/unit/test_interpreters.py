"""The search for this machine's Pythons runs while pytest collects tests, so an error in it stops the whole suite."""

import sys
from pathlib import Path

from tests.support.processes.interpreters import interpreters


def test_pyenv_folder_that_cannot_be_read_is_skipped(monkeypatch, tmp_path):
    # Root may read every folder, but even root cannot open one whose name is too long.
    monkeypatch.setenv("PYENV_ROOT", str(tmp_path / ("x" * 300)))
    monkeypatch.setenv("PATH", "")
    monkeypatch.delenv("RAFTQ_TEST_PYTHONS", raising=False)
    assert [found.path for found in interpreters.__wrapped__()] == [Path(sys.executable)]
