"""Random programs that combine steps, children, timers, signals and updates with asyncio, and their interpreter.

The same interpreter runs as the body of a workflow, and on plain asyncio. Its result includes when each part ended.
"""

import asyncio
import logging
import sys
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator
from itertools import count
from random import Random
from typing import Any, Final, NamedTuple

import raftq

WORK: Final = ("step", "step", "step", "flaky", "snoozing", "failing")
ONLY_IN_WORKFLOWS: Final = ("undoable", "job", "failing_job", "child")
LEAVES: Final = (*WORK, "undoable", "job", "failing_job", "sleep", "signal")
# Each kind with its number of parts; 0 means two or three.
BRANCHES: Final = {
    "sequence": 0, "loop": 0, "gather": 0, "race": 0, "group": 0, "as_completed": 0,
    "wait_for": 1, "timeout": 1, "lock": 1, "child": 1, "catch": 2, "finally": 2,
}  # fmt: skip
SIGNALS: Final = "ab"
UPDATE: Final = raftq.Signal(SIGNALS[1], int, reply=int)


class Node(NamedTuple):
    kind: str
    label: int
    seconds: float
    parts: list["Node"]

    def walk(self) -> Iterator["Node"]:
        yield self
        for part in self.parts:
            yield from part.walk()


class Program(NamedTuple):
    root: Node
    messages: list[tuple[float, str]]  # when a signal with this name is sent, or "cancel"
    hides_labels: bool  # whether all steps look alike, so that only their order tells them apart
    limits_undos: bool = False  # whether every other undo is a job that uses a shared limit

    def is_plain(self) -> bool:
        """Return whether plain asyncio can run it with only one outcome. Equal durations may end in any order."""
        timed = (n for n in self.root.walk() if not n.parts or n.kind in ("wait_for", "timeout"))
        durations = [n.seconds for n in timed]
        if len(set(durations)) < len(durations):
            return False
        is_cancelled = any(what == "cancel" for _, what in self.messages)
        return not is_cancelled and all(n.kind not in ONLY_IN_WORKFLOWS for n in self.root.walk())


def generate(seed: int, depth: int = 3) -> Program:
    """Return the program of a seed. Those of every third seed run on plain asyncio."""
    random, labels, is_plain = Random(seed), count(1), seed % 3 == 0

    def node(height: int) -> Node:
        is_leaf = height == 0 or (height < depth and random.random() < 0.3)
        kinds = LEAVES if is_leaf else BRANCHES
        kind = random.choice([k for k in kinds if not (is_plain and k in ONLY_IN_WORKFLOWS)])
        size = 0 if is_leaf else BRANCHES[kind] or random.randint(2, 3)
        seconds = random.randrange(1_000, 20_000) / 1_000
        return Node(kind, next(labels), seconds, [node(height - 1) for _ in range(size)])

    root = node(depth)
    messages = [random.choice(SIGNALS) for _ in range(random.randrange(5))]
    messages += ["cancel"] if not is_plain and random.random() < 0.35 else []
    times = random.sample(range(1, 40_000), len(messages))
    return Program(
        root, sorted(zip([ms / 1_000 for ms in times], messages, strict=True)), seed % 2 == 1
    )


def signal_value(number: int) -> object:
    """Return the value of a program's signal. Some have a type that no receiver accepts."""
    return "no number" if number % 3 == 1 else number


def with_undos(node: Node) -> Node:
    """Return a node with undoable steps in the place of its plain steps and sleeps."""
    kind = "undoable" if node.kind in ("step", "sleep") else node.kind
    return node._replace(kind=kind, parts=[with_undos(part) for part in node.parts])


def with_updates(node: Node) -> Node:
    """Return a node in which every other leaf receives an update."""
    kind = "signal" if node.label % 2 and not node.parts else node.kind
    return node._replace(kind=kind, parts=[with_updates(part) for part in node.parts])


class DeclinedError(Exception):
    pass


class World:
    """The services that steps call. They are idempotent: a call ends a fixed time after it was first made."""

    def __init__(self, program: Program) -> None:
        self.hides_labels = program.hides_labels
        self.is_repaired = False  # whether failing work succeeds
        self.job: Any = None
        self.workflow: Any = None
        self.limited_undo: Any = None
        self.began: dict[tuple[int, int], float] = {}  # by label and attempt; an undo has -label
        self.starts: Counter[tuple[int, int]] = Counter()
        self.successes: Counter[int] = Counter()
        self.received: set[object] = set()  # the values that ``receive`` has returned to the body
        self.answers: dict[object, tuple[str, int | None]] = {}  # states and replies, by value

    def interpreter(self, flow: Any) -> "Interpreter":
        return Interpreter(flow, self)

    def define_job(self, app: raftq.App, nodes: dict[int, Node]) -> Any:
        async def pack(label: int) -> int:
            return await self.call(nodes[label], 0)

        return app.job(attempts=1)(pack)

    async def call(self, node: Node, attempt: int) -> int:
        now = asyncio.get_running_loop().time()
        first = self.began.get((node.label, 0), now)
        if node.kind == "snoozing":  # a snooze is no new attempt, so the time tells the calls apart
            attempt = int(now > first + 1.5 * node.seconds)
        self.starts[node.label, attempt] += 1
        began = self.began.setdefault((node.label, attempt), now)
        await asyncio.sleep(began + node.seconds - now)
        if node.kind == "flaky" and attempt < 2:
            raise raftq.RetryError("again", delay=node.seconds)
        if node.kind == "snoozing" and not attempt:
            raise raftq.Snooze(node.seconds)
        if node.kind.startswith("failing") and not self.is_repaired:
            raise DeclinedError(node.label)
        self.successes[node.label] += 1
        return node.label


_log = logging.getLogger(__name__)  # so that commits have logs, which must change no outcome
_log.propagate = False
_log.addHandler(raftq.JobLogHandler())


class Work:
    """A step without arguments. A closure hides its node from the digest of the call."""

    def __init__(self, world: World, node: Node) -> None:
        self.label = 0 if world.hides_labels else node.label
        self.call: Callable[[int], Awaitable[int]] = lambda attempt: world.call(node, attempt)

    async def run(self) -> int:
        _log.warning("step %d", self.label)
        return await self.call(raftq.current_step().attempt)

    async def undo(self, _result: int) -> None:
        await self.call(0)


class PlainFlow:
    """The model: what a flow would be without a journal."""

    def __init__(self) -> None:
        self.signals = {name: asyncio.Queue[object]() for name in SIGNALS}

    async def step(self, run: Any) -> int:
        attempt = 0
        while True:
            try:
                return int(await run.__self__.call(attempt))
            except (raftq.RetryError, raftq.Snooze) as error:
                attempt += isinstance(error, raftq.RetryError)
                await asyncio.sleep((error.delay_ms or 0) / 1_000)

    def send(self, name: str, value: object) -> None:
        """Drop other types here. A receiver that dropped one would lose its place among those that wait."""
        if isinstance(value, int):
            self.signals[name].put_nowait(value)

    async def receive(self, name: str, _type: type[int], timeout: float) -> object:
        async with asyncio.timeout(timeout):
            return await self.signals[name].get()


class Interpreter:
    """Runs the nodes of a program. A method's name is the kind of node that it runs."""

    def __init__(self, flow: Any, world: World) -> None:
        self._flow, self._world = flow, world
        self._began = asyncio.get_running_loop().time()
        self._locks = defaultdict[int, asyncio.Lock](
            asyncio.Lock
        )  # by height, so none is taken twice
        self._requests: list[raftq.UpdateRequest[int, int]] = []  # that are not answered yet
        self.trace: list[list[int]] = []

    async def run(self, node: Node) -> Any:
        result = await getattr(self, "_step" if node.kind in WORK else f"_{node.kind}")(node)
        now = asyncio.get_running_loop().time()
        self.trace.append([node.label, round((now - self._began) * 1_000)])
        # So an answer comes at once, from another task, or never.
        while self._requests and node.label % 3:
            self._answer(self._requests.pop(), node.label)
        return result

    def _answer(self, request: raftq.UpdateRequest[int, int], label: int) -> None:
        if request.value == 2:
            request.reject("no")
            self._world.answers[request.value] = "rejected", None
        else:
            request.reply(label)
            self._world.answers[request.value] = "replied", label

    def _tasks(self, node: Node) -> list[asyncio.Task[Any]]:
        return [asyncio.create_task(self.run(part)) for part in node.parts]

    async def _step(self, node: Node) -> Any:
        return await self._flow.step(Work(self._world, node).run)

    async def _undoable(self, node: Node) -> Any:
        undo = Work(self._world, node._replace(label=-node.label)).undo
        undo = (node.label % 2 and self._world.limited_undo) or undo
        return await self._flow.options(undo=undo).step(Work(self._world, node).run)

    async def _job(self, node: Node) -> Any:
        return await self._flow.child(self._world.job, node.label)

    _failing_job = _job

    async def _child(self, node: Node) -> Any:
        group = f"{self._flow.id}-{node.label}"[-60:]  # its parent holds a slot of its own group
        return await self._flow.child(
            self._world.workflow.options(group=group), node.parts[0].label
        )

    async def _sleep(self, node: Node) -> None:
        await asyncio.sleep(node.seconds)

    async def _signal(self, node: Node) -> Any:
        name, timeout = SIGNALS[node.label % 2], 3 * node.seconds
        if name == UPDATE.name and not isinstance(self._flow, PlainFlow):
            self._requests.append(request := await self._flow.receive(UPDATE, timeout=timeout))
            value = request.value
        else:
            value = await self._flow.receive(name, int, timeout=timeout)
        self._world.received.add(value)
        return value

    async def _sequence(self, node: Node) -> Any:
        return [await self.run(part) for part in node.parts]

    async def _loop(self, node: Node) -> Any:
        results = []
        for part in node.parts:
            try:
                results.append(await self.run(part))
            except (DeclinedError, TimeoutError) as error:
                results.append(type(error).__name__)
        return results

    async def _gather(self, node: Node) -> Any:
        results = await asyncio.gather(*self._tasks(node), return_exceptions=True)
        return [type(r).__name__ if isinstance(r, BaseException) else r for r in results]

    async def _race(self, node: Node) -> Any:
        racers = self._tasks(node)
        try:
            done, _ = await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for racer in set(racers):  # in the order of a set, on purpose
                racer.cancel()
        return next(racer for racer in racers if racer in done).result()

    async def _group(self, node: Node) -> Any:
        group: Any = asyncio.TaskGroup()
        try:
            async with group:
                members = [group.create_task(self.run(part)) for part in node.parts]
        finally:
            # Before Python 3.13, a group whose member fails during its exit leaves the task marked as
            # cancelled. A timeout around it then raises CancelledError, on any event loop.
            if sys.version_info < (3, 13) and group._parent_cancel_requested:
                group._parent_task.uncancel()
        return [member.result() for member in members]

    async def _as_completed(self, node: Node) -> Any:
        return [await task for task in asyncio.as_completed(self._tasks(node))]

    async def _wait_for(self, node: Node) -> Any:
        return await asyncio.wait_for(self.run(node.parts[0]), node.seconds)

    async def _timeout(self, node: Node) -> Any:
        async with asyncio.timeout(node.seconds):
            return await self.run(node.parts[0])

    async def _lock(self, node: Node) -> Any:
        async with self._locks[_height(node)]:
            return await self.run(node.parts[0])

    async def _catch(self, node: Node) -> Any:
        try:
            return await self.run(node.parts[0])
        except (DeclinedError, TimeoutError, ExceptionGroup) as error:
            label = error.args[0] if isinstance(error, DeclinedError) else None
            return [type(error).__name__, label, await self.run(node.parts[1])]

    async def _finally(self, node: Node) -> Any:
        try:
            return await self.run(node.parts[0])
        finally:
            await self.run(node.parts[1])


def _height(node: Node) -> int:
    return 1 + max(map(_height, node.parts), default=-1)


async def interpret(interpreter: Interpreter, node: Node, *, may_fail: bool = False) -> list[Any]:
    """Return the result of a node, or else the name of its exception, and when each part ended."""
    try:
        result = await interpreter.run(node)
    except Exception as error:
        if may_fail:
            raise
        result = type(error).__name__
    return [result, list(interpreter.trace)]


def app_of(
    program: Program,
    world: World,
    *,
    may_fail: bool = False,
    code: Callable[[Any], Interpreter] | None = None,
) -> raftq.App:
    """Return an app with a workflow and a job. The argument of each is the label of a node.

    ``code`` takes the flow, and replaces the interpreter of the world.
    """
    app, nodes = (
        raftq.App("/shop", logs="WARNING"),
        {node.label: node for node in program.root.walk()},
    )

    async def order(flow: raftq.AsyncFlow, label: int) -> Any:
        return await interpret((code or world.interpreter)(flow), nodes[label], may_fail=may_fail)

    world.workflow = app.workflow(retry_on=())(order)
    world.job = world.define_job(app, nodes)

    async def undo(label: int) -> None:
        await world.call(nodes[label]._replace(label=-label), 0)

    if program.limits_undos:
        limit = app.limit("partner", max_running=10)
        world.limited_undo = app.job(name="limited.undo", uses=limit)(undo)
    return app
