"""The job of the Python worker. ``worker.ts`` has the same one."""

import asyncio
import os

import raftq

app = raftq.App("/shop")


@app.job(attempts=1)
async def charge(order: int, duration_ms: int) -> None:
    os.write(1, b"ran %d\n" % order)
    await asyncio.sleep(duration_ms / 1_000)
