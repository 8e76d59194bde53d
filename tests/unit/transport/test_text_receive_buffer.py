"""How a connection of the text protocol reads from its socket."""

import asyncio
import socket
import tracemalloc

import pytest

from raftq.transport.text import _Connection


@pytest.mark.asyncio
async def test_connection_allocates_no_large_buffer_for_a_small_reply() -> None:
    """Buffers that are allocated and then shrunk fragment the heap, so that a worker's memory keeps growing."""
    ours, theirs = socket.socketpair()
    connect = asyncio.get_running_loop().create_connection
    _, connection = await connect(lambda: _Connection("n1", 60, 60), sock=ours)
    with theirs:
        theirs.sendall(b"1 ok 1 {}\n")
    tracemalloc.start()
    try:
        await connection._ended
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert connection._first_bytes == b"1 ok 1 {}\n"
    assert peak_bytes < 200_000  # asyncio's own buffer has 256 KiB
