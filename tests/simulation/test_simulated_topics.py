"""Publish to a topic on a simulated cluster under faults, and count each subscriber's copies.

``scripts/simulate`` omits this workload, because adding it would change the runs that catch the mutants.
"""

import asyncio
from collections import Counter
from itertools import count
from typing import Any, Final

import pytest

from raftq_cluster.service.topics import delivery
from tests.checkers.history import DONE, UNKNOWN
from tests.simulation.gateway import RenderingDriver
from tests.simulation.options import Options
from tests.simulation.simulation import CLIENTS_AFTER_S, Simulation, simulation_environment
from tests.support.samples import bounded

pytestmark = pytest.mark.slow
SECONDS: Final = 20.0  # short enough that the run skips the backlog phase
# After healing, a lease must expire, which an outage extends.
RECOVERY_S: Final = 180.0
TOPIC: Final = "/shop/raftq-topics/paid"
FULL: Final = "/team/full"  # takes no more copies until the faults are healed
SUBSCRIBERS: Final = ("/team/a", "/team/b", FULL, "/team/y", "/team/z")
PUBLISHERS: Final = 3


class TopicSimulation(Simulation):
    """A simulation whose only clients publish numbers, each once."""

    def __init__(self, seed: int, **options: Any) -> None:
        super().__init__(Options(seed, 3, SECONDS, clients=(), **options))
        self._driver = RenderingDriver(self.gateway)
        self._rng = self.world.random("publishers")
        self._numbers = count()
        self._is_checked = False
        self.statuses: dict[int, str] = {}  # how the request for each number has ended
        self.world.after_s(CLIENTS_AFTER_S, lambda: self.gateway.process.spawn(self._run_clients))

    async def _ask(self, verb: str, **document: Any) -> Any:
        return await self._driver.call(self._rng.choice(self.gateway.nodes()), verb, document)

    async def _until_done(self, verb: str, **document: Any) -> Any:
        while (response := await self._ask(verb, **document)).status != DONE:
            await asyncio.sleep(0.2)
        return response.response

    async def _run_clients(self) -> None:
        for queue in SUBSCRIBERS:
            await self._until_done("subscribe", topic=TOPIC, queue=queue)
        await self._until_done("configure", pattern=FULL, max_tasks=5)
        await asyncio.gather(*[self._publish() for _ in range(PUBLISHERS)])
        await self._until_done("configure", pattern=FULL)
        while (await self._until_done("tasks", queue=TOPIC, limit=1))["tasks"]:
            await asyncio.sleep(2)
        copies = {}
        for queue in SUBSCRIBERS:
            tasks = (await self._until_done("tasks", queue=queue, limit=10_000))["tasks"]
            copies[queue] = Counter(task["value"] for task in tasks)
        self._check_copies(copies)
        self._is_checked = True

    async def _publish(self) -> None:
        while not self.context.is_healed:
            numbers = [next(self._numbers) for _ in range(self._rng.randint(1, 3))]
            delay_ms = self._rng.choice((0, 0, 0, 2_000))
            inserts = [{"queue": TOPIC, "value": it, "delay_ms": delay_ms} for it in numbers]
            response = await self._ask("modify", inserts=inserts)
            self.statuses |= dict.fromkeys(numbers, response.status)
            await asyncio.sleep(self._rng.random())

    def _check_copies(self, copies: dict[str, Counter[int]]) -> None:
        for number, status in self.statuses.items():
            counts = {queue: found[number] for queue, found in copies.items()}
            allowed = {DONE: [{1}], UNKNOWN: [{0}, {1}]}.get(status, [{0}])
            if set(counts.values()) not in allowed:
                self.gateway.report(f"wrong copies: message {number} ({status}) has {counts}")

    def _stop_clients(self) -> None:
        self._require_within(
            RECOVERY_S, lambda: self._is_checked, lambda: "messages still wait in the topic"
        )

    def _check(self) -> None:
        """Do nothing, because the copies are checked already."""


# The faults of seed 2 are those of the network, such as partitions.
@pytest.mark.parametrize("seed", bounded([2], range(1, 31)))
def test_relay_gives_each_subscriber_one_copy_under_faults(seed: int) -> None:
    with simulation_environment():
        run = TopicSimulation(seed)
        assert run.run().violations == []
    assert DONE in run.statuses.values()


@pytest.mark.weekly
@pytest.mark.parametrize("owed", [["/team/a"], []], ids=["misdirects", "loses"])
def test_topic_checks_catch_a_relay_that_forgets_who_is_owed(
    owed: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    decode = delivery._decode_queues
    monkeypatch.setattr(
        delivery, "_decode_queues", lambda text: owed if decode(text) == [FULL] else decode(text)
    )
    with simulation_environment():
        violations = TopicSimulation(1, faults=()).run().violations
    assert violations[0].startswith("wrong copies")
