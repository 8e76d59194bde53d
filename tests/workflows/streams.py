"""Let the body, steps and jobs of a random program emit, and check what a reader keeps, under a fault at any write."""

import asyncio
from collections import Counter, defaultdict
from itertools import count
from random import Random
from typing import Any, get_args

import raftq
from raftq.jobs.streams import StreamReader
from tests.workflows.programs import Interpreter, Node, Program, World, generate
from tests.workflows.simulation import Fault, Run


class EmittingInterpreter(Interpreter):
    """Emits when each node begins and ends. The time tells a node that a requeue repeats from its first run."""

    def __init__(self, flow: Any, world: World) -> None:
        super().__init__(flow, world)
        self.emitted: list[Any] = []

    def _emit(self, node: Node, what: str) -> None:
        chunk = [node.label, what, round(asyncio.get_running_loop().time() * 1_000)]
        self._flow.emit(chunk)
        self.emitted.append(chunk)

    async def run(self, node: Node) -> Any:
        self._emit(node, "begins")
        result = await super().run(node)
        self._emit(node, "ends")
        return result


class EmittingWorld(World):
    """Each call emits a few chunks before and after its work: its label, the number of the call, and a counter."""

    def __init__(self, program: Program, seed: int) -> None:
        super().__init__(program)
        # By label, the output of each success.
        self.succeeded = defaultdict[int, list[list[Any]]](list)
        self.used = set[int]()  # the labels of the steps whose results the body has got
        self.bodies: dict[str, EmittingInterpreter] = {}  # the last replay of each task
        self._random, self._calls = Random(f"streams {seed}"), count()

    def interpreter(self, flow: Any) -> Interpreter:
        def ask(row: Any, *args: Any) -> Any:
            command = type(flow)._ask(flow, row, *args)
            asyncio.Future.add_done_callback(command, note)
            return command

        def note(command: Any) -> None:
            if command.kind == "step" and not (command.cancelled() or command.exception()):
                self.used.add(command.result())

        flow._ask = ask
        self.bodies[flow._machine._task_id] = body = EmittingInterpreter(flow, self)
        return body

    async def call(self, node: Node, attempt: int) -> int:
        source = raftq.current_job() if node.kind.endswith("job") else raftq.current_step()
        number, chunks = next(self._calls), list[Any]()

        def emit_some() -> None:
            for _ in range(self._random.choice((0, 1, 3))):
                chunks.append([node.label, number, len(chunks)])
                source.emit(chunks[-1])

        emit_some()
        result = await super().call(node, attempt)
        emit_some()
        self.succeeded[node.label].append(chunks)
        return result


class StreamedRun(Run):
    """Also reads the stream of each task: that of the workflow while it runs, and the others at the end."""

    async def _drive(self) -> None:
        following = asyncio.create_task(self._read("order"))
        await super()._drive()
        self.streams = {id_: await self._read(id_) for id_ in self._ended_ids()}
        live = (await following)[:-1]  # a requeue continues it
        assert live == self.streams.get("order", [])[: len(live)], live

    def _ended_ids(self) -> list[str]:
        tasks = [self.machine.tasks[id_] for id_ in self.machine.logs]
        return [task.id for task in tasks if task.has_ended() or task.is_dead_lettered()]

    async def _read(self, id_: str) -> list[raftq.StreamEvent]:
        reader, events = StreamReader(id_, 0), []
        while not reader.is_over:
            events += await reader.read(self.client)
        return events


def kept_by_reader(events: list[raftq.StreamEvent]) -> dict[str, list[Any]]:
    """Return the chunks of each step that no event has discarded."""
    assert [event.cursor for event in events[:-1]] == list(range(1, len(events))), events
    kept = defaultdict[str, list[Any]](list)
    for event in events[:-1]:
        kept[event.step] = [*kept[event.step], event.value] if event.type == "chunk" else []
    return kept


def _check_body(chunks: list[Any], body: EmittingInterpreter, *, is_requeued: bool) -> bool:
    """Return whether a stream has each chunk of the body once. The path that a requeue has taken back adds others."""
    if not is_requeued:
        return chunks == body.emitted
    return len(set(map(tuple, chunks))) == len(chunks) and all(it in chunks for it in body.emitted)


def check_streams(seed: int, runs: int = 6) -> Counter[str]:
    """A reader keeps one attempt of each step and job, without gaps: all of its output if its result counts."""
    program, random, counts = generate(seed), Random(f"stream faults {seed}"), Counter[str]()
    fault: Fault | None = None
    position = 0
    for _ in range(runs):
        world = EmittingWorld(program, seed)
        run = StreamedRun(program, fault, position, world=world, requeues=seed % 2 == 0)
        where = f"seed {seed}: {fault} write {position}"
        kept = {id_: kept_by_reader(events) for id_, events in run.streams.items()}
        for id_, body in world.bodies.items():
            if id_ in kept:
                own_chunks = kept[id_].pop("", [])
                is_exact = _check_body(own_chunks, body, is_requeued=seed % 2 == 0)
                assert is_exact, (where, id_, own_chunks, body.emitted)
                counts["chunks of bodies"] += len(own_chunks)
        for chunks in [chunks for steps in kept.values() for chunks in steps.values() if chunks]:
            assert chunks == [[*chunks[0][:2], at] for at in range(len(chunks))], (where, chunks)
        for step in [step for step in run.reports[-1].steps if step.state == "done"]:
            if step.kind in ("step", "job") and step.result:  # an undo has no result
                own = kept.get(step.child or "order", {}).values()
                chunks = [chunk for each in own for chunk in each if chunk[0] == step.result]
                is_used = step.kind == "job" or step.result in world.used
                assert chunks in (world.succeeded[step.result] if is_used else [[]]), (where, step)
        labels = {chunks[0][0] for chunks in kept.get("order", {}).values() if chunks}
        assert labels <= world.used, (where, labels)
        counts.update(f"{it.type} events" for each in run.streams.values() for it in each)
        fault, position = random.choice(get_args(Fault)), random.randint(1, run.writes)
    return counts
