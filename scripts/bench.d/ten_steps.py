"""A workflow of ten steps that add two numbers, in one library. For each number of callers, prints its steps/s
and the microseconds of CPU time that a step takes in this process.

usage: ten_steps.py LIBRARY KIND URL SECONDS CALLERS...

Each caller starts the function, waits for its result, checks it, and starts the next one. The callers and the library's
worker share this process. ``workflows.py`` runs this file, with a Python that has the library.
"""

import asyncio
import json
import sys
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial
from importlib import import_module
from typing import Any, Final, TypeAlias

LIBRARY, KIND, URL, SECONDS, *CALLERS = sys.argv[1:]
MOST: Final = max(map(int, CALLERS))
STEPS: Final = 10
Run: TypeAlias = Callable[[int], Awaitable[int]]


def add(a: int, b: int) -> int:
    return a + b


async def add_async(a: int, b: int) -> int:
    return a + b


@asynccontextmanager
async def in_raftq() -> AsyncIterator[Run]:
    import raftq

    app = raftq.App("/bench", URL)

    def ten(flow: raftq.Flow, total: int) -> int:
        for number in range(STEPS):
            total = flow.step(add, total, number)
        return total

    async def ten_async(flow: raftq.AsyncFlow, total: int) -> int:
        for number in range(STEPS):
            total = await flow.step(add_async, total, number)
        return total

    body: Any = ten if KIND == "def" else ten_async
    function = app.workflow(keep="1h")(body)

    async def run(total: int) -> Any:
        return await (await function.aenqueue(total)).aresult()

    worker = app.worker(concurrency=MOST)
    serving = asyncio.create_task(worker.serve())
    yield run
    worker.stop()
    await serving


@asynccontextmanager
async def in_dbos() -> AsyncIterator[Run]:
    """The caller runs the function itself, which is faster than through a queue of DBOS."""
    dbos = import_module("dbos").DBOS
    dbos(config={"name": "bench", "system_database_url": URL, "log_level": "ERROR"})
    step, step_async = dbos.step()(add), dbos.step()(add_async)

    def ten(total: int) -> int:
        for number in range(STEPS):
            total = step(total, number)
        return total

    async def ten_async(total: int) -> int:
        for number in range(STEPS):
            total = await step_async(total, number)
        return total

    function = dbos.workflow()(ten if KIND == "def" else ten_async)
    dbos.launch()
    with ThreadPoolExecutor(MOST) as threads:
        in_thread = partial(asyncio.get_running_loop().run_in_executor, threads, function)
        yield in_thread if KIND == "def" else function
    dbos.destroy()


if LIBRARY == "Temporal":  # it refuses a class that is defined in a function
    workflow = import_module("temporalio.workflow")

    class Ten:
        async def run(self, total: int) -> int:
            is_local = KIND == "local activities"
            step = workflow.execute_local_activity if is_local else workflow.execute_activity
            for number in range(STEPS):
                total = await step(
                    add_async, args=[total, number], start_to_close_timeout=timedelta(minutes=1)
                )
            return total


@asynccontextmanager
async def in_temporal() -> AsyncIterator[Run]:
    """Without the sandbox, which costs time."""
    workers = import_module("temporalio.worker")
    client = await import_module("temporalio.client").Client.connect(URL)
    workflow.run(Ten.run)
    queue = uuid.uuid4().hex
    async with workers.Worker(
        client,
        task_queue=queue,
        workflows=[workflow.defn(sandboxed=False)(Ten)],
        activities=[import_module("temporalio.activity").defn(add_async)],
    ):
        yield lambda total: client.execute_workflow(
            Ten.run, total, id=uuid.uuid4().hex, task_queue=queue
        )


async def measure(run: Run, callers: int, seconds: float) -> tuple[float, float]:
    began_s, cpu_s = time.perf_counter(), time.process_time()
    done = 0

    async def call() -> None:
        nonlocal done
        while time.perf_counter() < began_s + seconds:
            total = done
            if await run(total) != total + sum(range(STEPS)):
                raise SystemExit(f"{LIBRARY} has given a wrong result")
            done += 1

    await asyncio.gather(*[call() for _ in range(callers)])
    steps = done * STEPS
    return steps / (time.perf_counter() - began_s), (time.process_time() - cpu_s) / steps * 1e6


async def main() -> None:
    async with {"raftq": in_raftq, "DBOS": in_dbos, "Temporal": in_temporal}[LIBRARY]() as run:
        await measure(run, min(MOST, 8), 0.5)  # opens the connections
        rates = [await measure(run, int(callers), float(SECONDS)) for callers in CALLERS]
    print(json.dumps(rates))


if __name__ == "__main__":
    asyncio.run(main())
