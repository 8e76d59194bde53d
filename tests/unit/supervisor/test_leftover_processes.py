"""Terminating the processes that a worker has left behind."""

import os
import signal

import pytest

from raftq.supervisor.processes import signal_all


def test_signal_all_skips_process_of_other_user(monkeypatch: pytest.MonkeyPatch) -> None:
    tried: list[int] = []

    def refuse(pid: int, _number: int) -> None:
        tried.append(pid)
        raise PermissionError

    monkeypatch.setattr(os, "kill", refuse)
    signal_all(signal.SIGTERM, {7, 8})
    assert sorted(tried) == [7, 8]
