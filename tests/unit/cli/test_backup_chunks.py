"""Reading a backup for ``raftq import``."""

import asyncio
import threading
from types import SimpleNamespace

import pytest
from tests.support.client.workers import WAIT_TIMEOUT_S
from tests.support.thread_shortage import no_new_threads
from tests.support.waiting import until

from raftq import Unavailable
from raftq.cli.backup import read_chunks_async


@pytest.mark.asyncio
async def test_read_chunks_async_is_unavailable_only_while_no_thread_can_start(tmp_path):
    path = tmp_path / "export"
    path.write_bytes(b"tasks")
    with no_new_threads(), pytest.raises(Unavailable, match="can't start new thread"):
        await anext(read_chunks_async(str(path)))
    assert [chunk async for chunk in read_chunks_async(str(path))] == [b"tasks"]


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_cancelling_read_of_stalled_stdin_does_not_block_event_loop(monkeypatch):
    began, released, ended = threading.Event(), threading.Event(), threading.Event()

    def read(_size: int) -> bytes:
        began.set()
        released.wait(WAIT_TIMEOUT_S)
        ended.set()
        return b""

    monkeypatch.setattr("sys.stdin", SimpleNamespace(buffer=SimpleNamespace(read=read)))
    reading = asyncio.ensure_future(anext(read_chunks_async("-")))
    await until(began.is_set)
    reading.cancel()
    await asyncio.wait([reading])
    assert not ended.is_set()
    released.set()
