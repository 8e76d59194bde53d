"""The clients of ``scripts/bench instructions``. They also run on earlier commits, back to 0.2.0.

usage: workloads.py WORKLOAD ORDERS

Each line of the pipe ORDERS has a number of concurrent callers, and the number of calls that each makes. The file
``progress`` gets a byte for each operation. ``raftq work workloads`` runs the jobs of ``backlog``.
"""

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable
from functools import cache
from itertools import count, cycle

import uvloop
from http_client import Connection

import raftq

TEXT = "0123456789" * 100
app = raftq.App("/bench", f"raftq://{os.environ.get('BENCH_TEXT', 'localhost')}")
_http_addresses = cycle(os.environ.get("BENCH_HTTP", "").split(","))


@cache
def _progress() -> int:
    return os.open("progress", os.O_WRONLY | os.O_APPEND)


@app.job
async def nothing(enqueued_s: float) -> None:
    """Is only enqueued."""


@app.job(keep="1d")
def echo(text: str) -> str:
    os.write(_progress(), b".")
    return text


async def enqueue(calls: int) -> int:
    for _ in range(calls):
        await nothing.aenqueue(0.0)
    return calls


async def batch(calls: int) -> int:
    for _ in range(calls):
        async with app.batch():
            for _ in range(1_000):
                await nothing.aenqueue(0.0)
    return calls * 1_000


async def backlog(calls: int) -> int:
    async with app.batch():
        for _ in range(calls):
            await echo.aenqueue(TEXT)
    return calls


async def cycles(calls: int) -> int:
    host, _, port = next(_http_addresses).rpartition(":")
    started = count()
    _, connection = await asyncio.get_running_loop().create_connection(
        lambda: Connection(1, lambda: next(started) >= calls), host, int(port)
    )
    await connection.done
    return calls


@cache
def _serve_workflow() -> tuple[Callable[[], Awaitable[int]], asyncio.Task[object]]:
    """Return a function that runs a workflow of ten steps, and its worker. Only this workload imports pydantic."""
    from order_model import ORDER, Order

    async def revise(order: Order) -> Order:
        return order.model_copy(update={"revision": order.revision + 1})

    @app.workflow(name="revisions")
    async def revisions(flow: raftq.AsyncFlow) -> int:
        order = ORDER
        for _ in range(10):
            order = await flow.step(revise, order)
        return order.revision

    async def run() -> int:
        return await (await revisions.aenqueue()).aresult()

    return run, asyncio.create_task(app.worker(concurrency=256).serve())


async def steps(calls: int) -> int:
    run, _ = _serve_workflow()
    return sum([await run() for _ in range(calls)])


async def obey(workload: Callable[[int], Awaitable[int]], path: str) -> None:
    orders = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(orders), os.fdopen(os.open(path, os.O_RDONLY))
    )
    async for order in orders:
        callers, calls = map(int, order.split())
        done = await asyncio.gather(*(workload(calls) for _ in range(callers)))
        os.write(_progress(), bytes(sum(done)))


if __name__ == "__main__":
    uvloop.run(obey(globals()[sys.argv[1]], sys.argv[2]))
