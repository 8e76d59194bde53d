"""``raftq work --exec`` as process 1 of a container, which inherits all orphans."""

import asyncio
import ctypes
import os
import sys

import pytest
from tests.support.client.raftq_command import task

from raftq.cli.exec_handler import Executor

PATH = {"PATH": "/usr/bin:/bin"}


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs prctl")
def test_exec_as_pid_1_reaps_children_of_interrupted_command(tmp_path):
    set_child_subreaper = 36  # orphans become our children, as they do for process 1
    pid = tmp_path / "pid"
    command = f"(sleep 60 & echo $! > {pid}.new); mv {pid}.new {pid}; sleep 60"

    async def lose() -> None:
        running = asyncio.create_task(Executor(command, PATH)(task()))
        while not pid.exists():
            await asyncio.sleep(0)
        running.cancel()
        await asyncio.wait({running})

    ctypes.CDLL(None).prctl(set_child_subreaper, 1, 0, 0, 0)
    try:
        asyncio.run(lose())
    finally:
        ctypes.CDLL(None).prctl(set_child_subreaper, 0, 0, 0, 0)
    with pytest.raises(ProcessLookupError):
        os.kill(int(pid.read_text()), 0)
