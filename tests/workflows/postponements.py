"""Random programs that get typed signals which only a later release can read, under faults, requeues and forks."""

from collections import Counter
from functools import partial
from random import Random
from typing import Any

import raftq
from tests.workflows.programs import (
    SIGNALS,
    Interpreter,
    Node,
    Program,
    World,
    app_of,
    generate,
)
from tests.workflows.simulation import FAULTS, Run


class _Receiver(Interpreter):
    """Receives one signal, with the type of its release."""

    def __init__(self, type_: Any, world: World, flow: Any) -> None:
        super().__init__(flow, world)
        self._type = type_

    async def _signal(self, node: Node) -> Any:
        return await self._flow.receive(SIGNALS[0], self._type, timeout=10 * node.seconds)


class _Upgrade:
    """Deploys a release that accepts every value which the program sends."""

    def __init__(self, program: Program, at_s: float) -> None:
        self._program = program
        self._at_s = at_s

    def first_app(self, world: World, *, may_fail: bool) -> raftq.App:
        app_with = partial(app_of, self._program, world, may_fail=may_fail)
        self._new = app_with(code=partial(_Receiver, int | str, world))
        return app_with(code=partial(_Receiver, int, world))

    async def roll_out(self, run: Run) -> None:
        await run.clock.sleep_until(self._at_s)
        run.deploy([self._new])

    async def send_signals(self, run: Run) -> None:
        """Each receive has a timeout, so the program's own signals suffice."""

    async def collect(self, run: Run) -> None:
        """The run's reports and journal suffice."""


def _with_receives(node: Node) -> Node:
    kind = "signal" if node.label % 3 and not node.parts else node.kind
    return node._replace(kind=kind, parts=[_with_receives(part) for part in node.parts])


def check_postponements(seed: int) -> Counter[str]:
    """The new release continues each journal, and no requeue or fork reads a signal that was dropped for its type."""
    random = Random(f"postponements {seed}")
    times_ms = sorted(random.sample(range(1, 60_000), random.choice([2, 3, 5])))
    messages = [(at_ms / 1_000, SIGNALS[0]) for at_ms in times_ms]
    program = Program(_with_receives(generate(seed).root), messages, hides_labels=False)
    run = Run(
        program,
        random.choice(FAULTS),
        random.randrange(12),
        requeues=seed % 3 == 0,
        fork_at=random.random(),
        deploys=_Upgrade(program, random.uniform(20, 120)),
    )
    signals = dict(enumerate(run.reports[0].signals, 1))
    dropped = {signal.id for signal in signals.values() if "type" in signal.reason}
    for report in run.reports:
        assert report.state in ("finished", "failed"), (report.state, report.error)
        assert "no worker's code" not in report.error, report.error
        consumed = {signal.id for signal in report.signals if signal.state == "consumed"}
        assert not dropped & consumed, report.signals
    postponed = {int(number.split()[0]) for entry in run.journal for number in entry.postponed}
    return Counter(f"postponed signals {signals[number].state}" for number in postponed)
