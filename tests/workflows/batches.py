"""Random programs whose children are batch jobs, some of which make every call that they are in fail."""

import asyncio
from collections import Counter
from random import Random
from typing import Any, Final

import raftq
from tests.workflows.programs import DeclinedError, Interpreter, Node, Program, World, generate
from tests.workflows.simulation import FAULTS, Run

_ITEMS: Final = 4  # of each map; an item is a node's label times this, plus its position


class _World(World):
    def __init__(self, program: Program, seed: int) -> None:
        super().__init__(program)
        random = Random(f"batches {seed}")
        self.options: dict[str, Any] = {
            "size": random.choice((2, 3, 8)),
            "wait": random.choice((0, 2)),
            "attempts": random.choice((2, 3, 5)),
            "per_group": random.random() < 0.5,
            "order": random.choice(("random", "fifo", "priority")),
            "max_running": random.choice((None, 1)),
        }
        self.calls: list[list[int]] = []
        self.outcomes: list[tuple[int, object]] = []  # of items, as a body has seen them

    def interpreter(self, flow: Any) -> Interpreter:
        return _Interpreter(flow, self)

    def define_job(self, app: raftq.App, _nodes: dict[int, Node]) -> Any:
        async def pack(items: list[int]) -> list[int | Exception]:
            self.calls.append(items)
            assert [job.task.value["item"] for job in raftq.current_jobs()] == items
            await asyncio.sleep(0.5)
            if poison := [item for item in items if item % 7 == 0]:
                raise DeclinedError(poison[0])
            return [DeclinedError(item) if item % 11 == 0 else -item for item in items]

        return app.batch_job(**self.options)(pack)


class _Interpreter(Interpreter):
    _world: _World

    async def _job(self, node: Node) -> Any:
        items = range(node.label * _ITEMS, (node.label + 1) * _ITEMS)
        results = await self._flow.map(self._world.job, items, return_exceptions=True)
        self._world.outcomes += zip(items, results, strict=True)
        return node.label

    _failing_job = _flaky = _job


def _with_maps(node: Node) -> Node:
    kind = "job" if node.label % 2 and not node.parts else node.kind
    return node._replace(kind=kind, parts=[_with_maps(part) for part in node.parts])


def check_batches(seed: int) -> Counter[str]:
    """Each child gets its own outcome, regardless of the other jobs in its calls.

    Each kind of fault hits one random write.
    """
    program, random, counts = generate(seed), Random(seed), Counter[str]()
    program = program._replace(root=_with_maps(program.root))
    writes = 1
    for fault in (None, *FAULTS, "drains"):
        world = _World(program, seed)
        run = Run(program, fault, random.randint(1, writes), world=world)  # type: ignore[arg-type]
        writes = max(writes, run.writes) if fault is None else writes
        assert run.outcome[0] in ("finished", "cancelled"), run.reports
        for item, outcome in world.outcomes:
            is_failure = item % 7 == 0 or item % 11 == 0
            expected = DeclinedError(item) if is_failure else -item
            assert repr(outcome) == repr(expected), (seed, fault, item, outcome)
            counts["failures" if is_failure else "results"] += 1
        assert all(len(call) <= world.options["size"] for call in world.calls), world.calls
        runs = Counter(item for call in world.calls for item in call)
        assert max(runs.values(), default=0) <= world.options["attempts"] + bool(fault), runs
        counts["calls with several jobs"] += sum(len(call) > 1 for call in world.calls)
    return counts
