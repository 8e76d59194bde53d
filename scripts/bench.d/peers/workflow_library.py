"""The workflows of ``workflows.py`` in one library: ten steps, a fan-out and an update. Prints their figures.

usage: workflow_library.py LIBRARY SECONDS URL [ADMIN_URL WORKER_PORT]

Each caller starts a workflow, waits for its result, checks it, and starts the next one. The callers and the library's
worker share this process. ``workflows.py`` runs this file, with a Python that has the library.
"""

import asyncio
import json
import os
import sys
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from importlib import import_module
from itertools import count
from typing import Any, Final, NamedTuple, TypeAlias

from order_model import ORDER, Order

LIBRARY, SECONDS, URL, *RESTATE = sys.argv[1:]
CALLERS: Final = 50
STEPS: Final = 10
CHILDREN: Final = 1_000
Call: TypeAlias = Callable[[int], Awaitable[Any]]


class Calls(NamedTuple):
    """The workloads of one library. Each must return its argument: a step count, child count or update number."""

    steps: Call
    model_steps: Call
    fan_out: Call
    update: Call


async def add(a: int, b: int) -> int:
    return a + b


async def revise(order: Order) -> Order:
    return order.model_copy(update={"revision": order.revision + 1})


async def revised(step: Callable[[Order], Awaitable[Order]], number: int) -> int:
    """Pass the order through a number of steps, and return its revision."""
    order = ORDER
    for _ in range(number):
        order = await step(order)
    return order.revision


@asynccontextmanager
async def in_raftq() -> AsyncIterator[Calls]:
    import raftq

    app = raftq.App("/bench", URL)
    bump = raftq.Signal("bump", int, reply=int)

    @app.workflow
    async def steps(flow: raftq.AsyncFlow, number: int) -> int:
        total = 0
        for _ in range(number):
            total = await flow.step(add, total, 1)
        return total

    @app.workflow
    async def model_steps(flow: raftq.AsyncFlow, number: int) -> int:
        return await revised(lambda order: flow.step(revise, order), number)

    @app.job
    async def child(value: int) -> int:
        return value

    @app.workflow
    async def fan_out(flow: raftq.AsyncFlow, number: int) -> int:
        return sum(await flow.map(child, [1] * number, concurrency=number))

    @app.workflow
    async def counter(flow: raftq.AsyncFlow) -> None:
        for total in count(1):
            (await flow.receive(bump)).reply(total)

    async def run(function: Any, number: int) -> Any:
        return await (await function.aenqueue(number)).aresult(timeout=120)

    worker = app.worker(concurrency=256)
    serving = asyncio.create_task(worker.serve())
    handle = await counter.aenqueue()
    yield Calls(
        lambda number: run(steps, number),
        lambda number: run(model_steps, number),
        lambda number: run(fan_out, number),
        lambda number: handle.aupdate(bump, number, timeout="30s"),
    )
    worker.stop()
    await serving


@asynccontextmanager
async def in_dbos() -> AsyncIterator[Calls]:
    """Set up DBOS. Workflows run in their caller, which is faster than a queue. An update is a message and an event."""
    dbos = import_module("dbos").DBOS
    dbos(config={"name": "bench", "system_database_url": URL, "log_level": "ERROR"})
    step = dbos.step()(add)
    model_step = dbos.step()(revise)

    async def steps(number: int) -> int:
        total = 0
        for _ in range(number):
            total = await step(total, 1)
        return total

    async def model_steps(number: int) -> int:
        return await revised(model_step, number)

    async def child() -> int:
        return 1

    async def fan_out(number: int) -> int:
        handles = [await dbos.start_workflow_async(child_workflow) for _ in range(number)]
        return sum([await handle.get_result() for handle in handles])

    async def counter() -> None:
        for total in count(1):
            await dbos.set_event_async(await dbos.recv_async("bump", timeout_seconds=3_600), total)

    async def update(number: int) -> Any:
        await dbos.send_async(handle.workflow_id, str(number), "bump")
        return await dbos.get_event_async(handle.workflow_id, str(number))

    child_workflow = dbos.workflow()(child)
    counter_workflow = dbos.workflow()(counter)
    calls = Calls(
        dbos.workflow()(steps), dbos.workflow()(model_steps), dbos.workflow()(fan_out), update
    )
    dbos.launch()
    handle = await dbos.start_workflow_async(counter_workflow)
    yield calls


def restate_app() -> Any:
    """Return the Restate application. An update is a call that changes the state of a virtual object."""
    restate = import_module("restate")
    flow = restate.Workflow("flow")
    jobs = restate.Service("jobs")
    model_flow = restate.Workflow("model_flow")
    counter = restate.VirtualObject("counter")

    async def steps(context: Any, number: int) -> int:
        total = 0
        for _ in range(number):
            total = await context.run_typed("add", add, a=total, b=1)
        return total

    async def model_steps(context: Any, number: int) -> int:
        return await revised(lambda order: context.run_typed("revise", revise, order=order), number)

    async def child(_context: Any, _number: int) -> int:
        return 1

    async def fan_out(context: Any, number: int) -> int:
        calls = [context.service_call(child_handler, each) for each in range(number)]
        return sum([await call for call in calls])

    async def bump(context: Any, _number: int) -> int:
        total: int = (await context.get("total") or 0) + 1
        context.set("total", total)
        return total

    child_handler = jobs.handler()(child)
    jobs.handler()(fan_out)
    flow.main()(steps)
    model_flow.main()(model_steps)
    counter.handler()(bump)
    return restate.app([flow, model_flow, jobs, counter])


@asynccontextmanager
async def in_restate() -> AsyncIterator[Calls]:
    import aiohttp

    admin_url, port = RESTATE
    server = import_module("granian.server.embed").Server(
        restate_app(), address="127.0.0.1", port=int(port), interface="asginl", log_enabled=False
    )
    serving = asyncio.create_task(server.serve())
    async with aiohttp.ClientSession(raise_for_status=True) as session:

        async def post(url: str, body: object) -> Any:
            async with session.post(url, json=body) as response:
                return await response.json()

        for tries_left in reversed(range(60)):  # until Restate and this worker have started
            try:
                deployment = {"uri": f"http://127.0.0.1:{port}", "force": True}
                await post(f"{admin_url}/deployments", deployment)
                await post(f"{URL}/jobs/child", 0)
                break
            except aiohttp.ClientError:
                if not tries_left:
                    raise
                await asyncio.sleep(0.5)
        yield Calls(
            lambda number: post(f"{URL}/flow/{uuid.uuid4().hex}/steps", number),
            lambda number: post(f"{URL}/model_flow/{uuid.uuid4().hex}/model_steps", number),
            lambda number: post(f"{URL}/jobs/fan_out", number),
            lambda number: post(f"{URL}/counter/one/bump", number),
        )
    serving.cancel()


async def rate(call: Call, number: Callable[[], int], callers: int, seconds: float) -> float:
    """Return the calls per second. Each caller makes at least one."""
    began_s = time.perf_counter()
    done = 0

    async def keep_calling() -> None:
        nonlocal done
        while not done or time.perf_counter() < began_s + seconds:
            if await call(expected := number()) != expected:
                raise SystemExit(f"{LIBRARY} has given a wrong result")
            done += 1

    await asyncio.gather(*[keep_calling() for _ in range(callers)])
    return done / (time.perf_counter() - began_s)


async def main() -> None:
    seconds = float(SECONDS)
    updates = count(1)
    async with {"DBOS": in_dbos, "Restate": in_restate}.get(LIBRARY, in_raftq)() as calls:
        await rate(calls.steps, lambda: 2, 8, 0.5)  # opens the connections
        figures = [
            await rate(calls.steps, lambda: STEPS, 1, seconds),
            await rate(calls.steps, lambda: STEPS, CALLERS, seconds),
            await rate(calls.model_steps, lambda: STEPS, CALLERS, seconds),
            1e3 / await rate(calls.update, lambda: next(updates), 1, seconds),
            1e3 / await rate(calls.fan_out, lambda: CHILDREN, 1, 0),
        ]
        print(json.dumps(figures), flush=True)
        os._exit(0)  # a normal exit would hang, because DBOS waits for the endless counter workflow


if __name__ == "__main__":
    import_module("uvloop").run(main())
