"""Random programs whose arguments, results and signals are validating models, under faults, deploys and forks.

The models' validators refuse a value as soon as time has passed, and change it each time they run. The second release
adds a field with a random default. After each part of a program, a step *witnesses* the values that the body has. Each
replay must have what the stored result of that step says.
"""

from collections import Counter
from collections.abc import Callable
from datetime import datetime
from random import Random
from typing import Annotated, Any, Final
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
from pydantic import AfterValidator, BaseModel, Field

import raftq
from tests.workflows.programs import (
    SIGNALS,
    UPDATE,
    Interpreter,
    Node,
    World,
    generate,
    interpret,
)
from tests.workflows.simulation import FAULTS, Run

BERLIN: Final = ZoneInfo("Europe/Berlin")


def _parcel_class(now: Callable[[], float], **new_fields: Any) -> Any:
    def is_fresh(made_at: float) -> float:
        if now() > made_at + 0.001:
            raise ValueError("it has expired")
        return made_at

    weight = Annotated[int, AfterValidator(lambda grams: grams + 1)]
    content = pydantic.create_model("Content", grams=(weight, ...), **new_fields)

    class Parcel(BaseModel):
        label: int
        contents: list[content]  # type: ignore[valid-type]
        made_at: Annotated[float, AfterValidator(is_fresh)] = Field(default_factory=now)
        ref: UUID = Field(default_factory=uuid4)
        due: datetime = datetime(2030, 1, 7, 9, tzinfo=BERLIN)

        @pydantic.model_validator(mode="before")
        @classmethod
        def from_label(cls, value: Any) -> Any:
            """Accept what the program's producers send."""
            return {"label": value, "contents": [{"grams": 0}]} if type(value) is int else value

    return Parcel


def _facts_of(parcel: Any) -> dict[str, str]:
    facts = dict(parcel) | dict(parcel.contents[0]) | {"set": sorted(parcel.model_fields_set)}
    return {name: repr(value) for name, value in facts.items() if name != "contents"}


class _Courier(Interpreter):
    """Runs a program with parcels in the place of labels."""

    def __init__(self, releases: "_Releases", flow: Any, world: World, first: Any) -> None:
        super().__init__(flow, world)
        self._releases, self._parcels, self._class = releases, [first], type(first)

    async def run(self, node: Node) -> Any:
        result = await super().run(node)
        facts = list(map(_facts_of, self._parcels))

        async def witness(_label: int) -> list[dict[str, str]]:
            return facts

        for then, now in zip(await self._flow.step(witness, node.label), facts, strict=True):
            self._releases.compare(then, now)
        return result

    def _keep(self, parcel: Any) -> int:
        self._parcels.append(parcel)
        return int(parcel.label)

    async def _step(self, node: Node) -> Any:
        async def work(_label: int) -> Any:
            label = await self._world.call(node, raftq.current_step().attempt)
            return self._class.model_validate(label)

        work.__annotations__["return"] = self._class
        return self._keep(await self._flow.step(work, node.label))

    async def _job(self, node: Node) -> Any:
        job = self._flow.child(
            self._releases.functions[self._class][1], node.label, self._parcels[0]
        )
        return self._keep(await job)

    _failing_job = _job

    async def _child(self, node: Node) -> Any:
        parcel = self._parcels[-1].model_copy(update={"label": node.parts[0].label})
        return await self._flow.child(self._releases.functions[self._class][0], parcel)

    async def _signal(self, node: Node) -> Any:
        if SIGNALS[node.label % 2] == UPDATE.name:
            return await super()._signal(node)
        return self._keep(await self._flow.receive(SIGNALS[0], self._class, timeout=node.seconds))


class _Releases:
    """Deploys the release with the new field, rolls it back, and deploys it again."""

    def __init__(self, root: Node, random: Random) -> None:
        self.functions: dict[type, tuple[Any, Any]] = {}  # the workflow and the job, by class
        self.violations: list[str] = []
        self.counts = Counter[str]()
        self._nodes = {node.label: node for node in root.walk()}
        self._times = sorted(ms / 1_000 + 0.0003 for ms in random.sample(range(40_000), 4))
        self._run: Run | None = None

    def _now(self) -> float:
        return 0.0 if self._run is None else self._run.clock.monotonic()

    def compare(self, then: dict[str, str], now: dict[str, str]) -> None:
        """Compare a parcel with what a step has witnessed, in the fields that both releases have."""
        is_intact = now["grams"] == "1" and "Europe/Berlin" in now["due"]
        if not is_intact or any(now.get(name, fact) != fact for name, fact in then.items()):
            self.violations.append(f"{then} has become {now}")
        self.counts["parcels of two releases"] += then.keys() != now.keys()

    def _app(self, world: World, **new_fields: Any) -> raftq.App:
        app, parcel_class = raftq.App("/shop"), _parcel_class(self._now, **new_fields)

        async def order(flow: raftq.AsyncFlow, parcel: parcel_class) -> Any:  # type: ignore[valid-type]
            courier = _Courier(self, flow, world, parcel)
            return await interpret(courier, self._nodes[parcel.label])  # type: ignore[attr-defined]

        async def pack(label: int, parcel: parcel_class) -> parcel_class:  # type: ignore[valid-type]
            await world.call(self._nodes[label], 0)
            return parcel

        world.workflow, world.job = app.workflow(retry_on=())(order), app.job(attempts=1)(pack)
        self.functions[parcel_class] = world.workflow, world.job
        return app

    def first_app(self, world: World, *, may_fail: bool) -> raftq.App:
        del may_fail
        self._new = self._app(world, serial=(UUID, Field(default_factory=uuid4)))
        self._old = self._app(world)
        return self._old

    async def roll_out(self, run: Run) -> None:
        self._run = run
        stages = [[self._old, self._new], [self._new], [self._old], [self._new]]
        for at_s, apps in zip(self._times, stages, strict=True):
            await run.clock.sleep_until(at_s)
            run.deploy(apps)

    async def send_signals(self, run: Run) -> None:
        """Each receive has a timeout, so the program's own signals suffice."""

    async def collect(self, run: Run) -> None:
        """The witnesses have seen all."""


def check_values(seed: int) -> Counter[str]:
    """Each value is validated once, and is then the same in each replay, release and fork."""
    program, random = generate(seed), Random(f"values {seed}")
    releases = _Releases(program.root, random)
    fault, position = random.choice(FAULTS), random.randrange(12)
    run = Run(program, fault, position, fork_at=random.random(), deploys=releases)
    assert not releases.violations, releases.violations[0]
    for report in run.reports:
        assert report.state in ("finished", "cancelled"), (report.state, report.error)
        errors = [step.error for step in report.steps] + [it.reason for it in report.signals]
        assert not any("expired" in error for error in errors), errors
    releases.counts["journals with decoded values"] += any(it.decoded for it in run.journal)
    return releases.counts
