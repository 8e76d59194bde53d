"""Fill a store with the tasks of a random application, start its workers, and check that all work finishes.

An application has a few jobs and workflows. Each starts others, or itself: as follow-ups, as children, or through a
topic. A call's ``depth`` bounds that, so each run is finite. A node, its clients and the workers run on virtual time.
"""

import asyncio
import time
from collections import Counter
from contextlib import AsyncExitStack
from random import Random
from typing import Any, Final, NamedTuple

import raftq
from raftq.transport.api import WAITS_FOR_CAPACITY
from raftq_cluster.auth.tokens import Cap
from raftq_cluster.backends.status import NodeLimit
from raftq_cluster.service.limits import Limits
from tests.support.client.workers import serving
from tests.support.in_process.node import RunningNode, listening, running, text_server

NOTE: Final = "x" * 8_000  # the argument of each call
MAX_RUN_CALLS: Final = 8
HEADROOM_BYTES: Final = 1_200_000  # an eighth of it holds one run, with its journals
HEADROOM_TASKS: Final = 8 * MAX_RUN_CALLS
ROOM_BYTES: Final = 400_000  # for the application, below the limit
OTHER_QUEUE: Final = "/shop/done/without-worker"
STALL_S: Final = 600


class Function(NamedTuple):
    """A function of the application. ``calls`` has pairs of how it starts another, and that one's number."""

    is_workflow: bool
    steps: int
    sleep_s: int
    calls: list[tuple[str, int]]


def calls_in_run(functions: list[Function], number: int, depth: int) -> Counter[int]:
    """Count how often each function runs because of one call."""
    calls = functions[number].calls if depth else []
    return sum((calls_in_run(functions, to, depth - 1) for _, to in calls), Counter([number]))


def random_application(random: Random) -> tuple[list[Function], int]:
    """Return the functions, and the depth of the calls of the first that fill the store."""
    while True:
        count, depth = random.randint(1, 4), random.randint(1, 3)
        functions = []
        for _ in range(count):
            is_workflow = random.random() < 0.6
            ways = ["enqueue", "publish", *["child", "child"] * is_workflow]
            calls = [
                (random.choice(ways), random.randrange(count)) for _ in range(random.randint(0, 3))
            ]
            functions.append(
                Function(is_workflow, random.randint(0, 2), random.choice((0, 0, 2)), calls)
            )
        if 2 < calls_in_run(functions, 0, depth).total() <= MAX_RUN_CALLS:
            return functions, depth


class Application:
    """The code of the functions. ``ended`` has the ids of the calls that have reached their end, by function."""

    def __init__(self, functions: list[Function], options: dict[str, Any]) -> None:
        self.app = raftq.App("/shop")
        self.ended: dict[int, set[str]] = {number: set() for number in range(len(functions))}
        self._topics = [self._topic(number) for number in self.ended]
        self.entries = [self._define(number, functions[number], options) for number in self.ended]

    def _topic(self, number: int) -> Any:
        def message(depth: int, note: str) -> None: ...

        message.__name__ = f"to_{number}"
        return self.app.topic(message)

    def _define(self, number: int, function: Function, options: dict[str, Any]) -> Any:
        def targets(depth: int) -> list[tuple[str, Any]]:
            calls = function.calls if depth else []
            return [
                (way, (self._topics if way == "publish" else self.entries)[to]) for way, to in calls
            ]

        async def charge(amount: int) -> int:
            return amount

        async def job(depth: int, note: str) -> None:
            for _, target in targets(depth):
                raftq.current_job().then(target, depth - 1, note)
            self.ended[number].add(raftq.current_job().id)

        async def workflow(flow: raftq.AsyncFlow, depth: int, note: str) -> None:
            for amount in range(function.steps):
                await flow.step(charge, amount)
            await asyncio.gather(*[
                (flow.child if way == "child" else flow.enqueue)(target, depth - 1, note)
                for way, target in targets(depth)
            ])  # fmt: skip
            if function.sleep_s:
                await flow.sleep(function.sleep_s)
            self.ended[number].add(flow.id)

        common = {"name": f"f{number}", "on": self._topics[number]}
        if function.is_workflow:
            return self.app.workflow(**common, **options)(workflow)
        return self.app.job(**common)(job)


def _limit_memory(node: RunningNode) -> int:
    node.service.limits = Limits(max_stored_bytes=4 * HEADROOM_BYTES)
    return 4 * HEADROOM_BYTES - ROOM_BYTES


def _limit_disk(node: RunningNode) -> int:
    load = node.backend.load
    node.service.limits = Limits(min_disk_free_bytes=2 * HEADROOM_BYTES)
    node.backend.load = lambda: load()._replace(
        disk_room=NodeLimit(ROOM_BYTES - load().logical_bytes, "n1")
    )
    return 0


def _limit_prefix_bytes(node: RunningNode) -> int:
    node.service.enable_quotas({"shop": Cap(max_stored_bytes=HEADROOM_BYTES)})
    return HEADROOM_BYTES - ROOM_BYTES


def _limit_prefix_tasks(node: RunningNode) -> int:
    node.service.enable_quotas({"shop": Cap(max_tasks=HEADROOM_TASKS)})
    return 0


# Each sets a limit, and returns how many bytes other tasks must take, so that only a small backlog fills the rest.
LIMITS: Final = (_limit_memory, _limit_disk, _limit_prefix_bytes, _limit_prefix_tasks)


async def check_drains(seed: int, error: str = "") -> Counter[str]:
    """Check the application of a seed. Return how many calls it had, and how many seconds they took.

    Once the store is full, each of its calls gets ``error``, as in an outage.
    """
    random = Random(seed)
    functions, depth = random_application(random)
    limit = LIMITS[seed % len(LIMITS)]
    # Kept workflows count as tasks, so with the default ``keep`` this limit would take days.
    code = Application(functions, {"keep": "5s"} if limit is _limit_prefix_tasks else {})
    names = [entry.queue.rpartition("/")[2] for entry in code.entries]
    pools = random.choice(([names], [[name] for name in names]))
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(running(lambda: int(time.time() * 1_000)))
        server = await stack.enter_async_context(listening(text_server(node.authenticator)))
        url = f"raftq://127.0.0.1:{server.address[1]}"
        client = await stack.enter_async_context(raftq.AsyncClient(url))
        for _ in range(limit(node) // 100_000):
            await client.modify(inserts=[raftq.Insert(OTHER_QUEUE, "x" * 100_000)])
        accepted = await _fill(client, code.entries[0].queue, depth)
        for task in await client.tasks(code.entries[0].queue) if error else ():
            await client.modify(changes=[task.change(err=error)])
        for pool in pools:
            own = await stack.enter_async_context(raftq.AsyncClient(url))
            worker = code.app.worker(client=own, only=pool, concurrency=random.choice((1, 4, 16)))
            await stack.enter_async_context(serving(worker))
        began_s = time.time()
        await _until_drained(client, code, (seed, limit.__name__, functions))
        took_s = round(time.time() - began_s)
    expected = calls_in_run(functions, 0, depth)
    ended = {number: len(ids) for number, ids in code.ended.items() if ids}
    assert ended == {number: accepted * count for number, count in expected.items()}, seed
    return Counter({"calls": accepted * expected.total(), "seconds": took_s})


async def _fill(client: raftq.AsyncClient, queue: str, depth: int) -> int:
    accepted = 0
    while True:
        insert = raftq.Insert(queue, {"depth": depth, "note": NOTE})
        token = WAITS_FOR_CAPACITY.set(False)
        try:
            await client.modify(inserts=[insert])
        except raftq.Overloaded:
            return accepted
        finally:
            WAITS_FOR_CAPACITY.reset(token)
        accepted += 1


async def _until_drained(client: raftq.AsyncClient, code: Application, about: object) -> None:
    ended, ended_s = 0, time.time()
    while left := {
        queue.name: queue.tasks for queue in await client.queues() if "/done/" not in queue.name
    }:
        assert not any(name.endswith("/err") for name in left), (about, left)
        if (now_ended := sum(map(len, code.ended.values()))) > ended:
            ended, ended_s = now_ended, time.time()
        assert time.time() - ended_s < STALL_S, ("no call has ended", about, left)
        await asyncio.sleep(2)
