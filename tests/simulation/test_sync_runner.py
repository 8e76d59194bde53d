"""The simulator's runner of disk syncs ends as a real one does."""

import asyncio
from pathlib import Path
from random import Random
from unittest import mock

import pytest

from raftq_cluster.backends.raft.storage.errors import StorageFailedError
from raftq_cluster.backends.raft.storage.runners import ThreadRunner
from tests.simulation.disk import SimRunner


@pytest.mark.asyncio
@pytest.mark.parametrize("is_real", [True, False])
async def test_close_runs_all_syncs_and_reports_none_even_if_one_fails(is_real: bool) -> None:
    runner: ThreadRunner | SimRunner
    if is_real:
        runner = ThreadRunner(asyncio.get_running_loop(), "sync", join_timeout_s=3_600.0)
    else:
        runner = SimRunner(mock.Mock(), mock.Mock(), Random(1), mock.Mock())
    sync = mock.Mock(side_effect=[StorageFailedError(Path("log"), "syncing failed"), None])
    done = mock.Mock()
    runner.submit(sync, done)
    runner.submit(sync, done)
    runner.close()
    await asyncio.sleep(0)
    assert (sync.call_count, done.call_count) == (2, 0)
