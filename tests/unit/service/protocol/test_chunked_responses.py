"""A chunked reply equals the unchunked one, and yields to the event loop."""

import asyncio

import pytest
from msgspec import UNSET, Raw

from raftq.wire.documents import Task, TasksReply
from raftq.wire.formats import encode
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.protocol.long_replies import (
    BATCH_ROWS,
    CHUNK_BYTES,
    convert_rows,
    encoded,
)
from raftq_cluster.service.quotas.tenants import Quotas, Reservation


def reply(tasks: int, value: bytes = b"1") -> TasksReply:
    """Return a listing, with a claimant that looks like the end of one."""
    rows = [
        Task(
            id=f"t{number}", version=0, queue="q", at=0, claimant='"tasks":[]', claims=0, attempt=0,
            priority=0, err="", origin="", expired_leases=0, created=0, modified=0, value=Raw(value),
        )
        for number in range(tasks)
    ]  # fmt: skip
    return TasksReply(index=7, tasks=rows, next="cursor")


@pytest.mark.parametrize("tasks", [0, 1, 2, 20, BATCH_ROWS, BATCH_ROWS + 1, 3 * BATCH_ROWS])
@pytest.mark.asyncio
async def test_encoded_chunks_concatenate_to_whole_response(tasks: int) -> None:
    whole = reply(tasks)
    pieces = await encoded(whole, Reservation(Quotas(Limits()).unread, ""))
    assert len(pieces) == max(1, -(-tasks // BATCH_ROWS))
    assert b"".join(pieces) == encode(whole)


@pytest.mark.asyncio
async def test_encoded_splits_on_large_values() -> None:
    large = encode("x" * CHUNK_BYTES)
    pieces = await encoded(reply(5, large), Reservation(Quotas(Limits()).unread, ""))
    assert len(pieces) == 5
    assert b"".join(pieces) == encode(reply(5, large))


@pytest.mark.asyncio
async def test_encoded_does_not_overestimate_from_one_large_value() -> None:
    whole = reply(1_000)
    whole.tasks[0] = reply(1, encode("x" * 1_000_000)).tasks[0]
    unread = Reservation(Quotas(Limits()).unread, "shop")
    pieces = await encoded(whole, unread)
    assert unread.amount == len(b"".join(pieces)) == len(encode(whole))


@pytest.mark.asyncio
async def test_encoded_returns_one_chunk_without_rows() -> None:
    whole = TasksReply(index=7, tasks=[], next=UNSET)
    assert await encoded(whole, Reservation(Quotas(Limits()).unread, "")) == [
        b'{"index":7,"tasks":[]}'
    ]


@pytest.mark.asyncio
async def test_row_conversion_yields_to_event_loop() -> None:
    turns = 0

    async def others() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    task = asyncio.create_task(others())
    rows = await convert_rows(range(5 * BATCH_ROWS), str)
    task.cancel()
    assert rows == [str(number) for number in range(5 * BATCH_ROWS)]
    assert turns == 5
