"""Reading a backup for ``raftq import``."""

import pytest
from tests.support.thread_shortage import no_new_threads

from raftq import Unavailable
from raftq.cli.backup import read_chunks_async


@pytest.mark.asyncio
async def test_read_chunks_async_is_unavailable_only_while_no_thread_can_start(tmp_path):
    path = tmp_path / "export"
    path.write_bytes(b"tasks")
    with no_new_threads(), pytest.raises(Unavailable, match="can't start new thread"):
        await anext(read_chunks_async(str(path)))
    assert [chunk async for chunk in read_chunks_async(str(path))] == [b"tasks"]
