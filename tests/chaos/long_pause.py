"""The fault ``long_pause``: pause a node for longer than idempotency keys live, while its sockets hold writes.

Each write gets no response from the paused node, and is retried at another one. It must be stored once. The fault has
its own clients, and follows the rounds, because their clients may resend a request at any later time.
"""

import asyncio
import signal
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from random import Random
from typing import Any, Final

from tests.chaos.options import LONG_PAUSE, LONG_PAUSE_S
from tests.chaos.rounds import Result
from tests.chaos.starvation import patience
from tests.checkers.history import DONE, HARNESS_ERROR
from tests.support.processes.node import NodeProcess
from tests.workloads.drivers import TIMED_OUT, Address, Driver, Response
from tests.workloads.http import V1Http
from tests.workloads.text import V1Text

QUEUE: Final = "/chaos/long-pause"
WRITES_PER_PROTOCOL: Final = 10  # half of them on connections that were opened before the pause
_RECOVERY_S: Final = 60.0
_SETTLE_S: Final = 10.0  # for the resumed node to read its sockets, and to reach the log
_RETRY_S: Final = 0.2


async def long_pause(
    nodes: Mapping[str, NodeProcess],
    address: Address,
    rng: Random,
    say: Callable[[str], None],
    result: Result,
) -> None:
    """Inject the fault, and record it and its findings in ``result``."""
    victim, other = rng.sample(sorted(nodes), 2)
    say(f"fault: {LONG_PAUSE} of {victim}, for {LONG_PAUSE_S:g} s")
    result.faults[LONG_PAUSE] += 1
    drivers: list[Driver] = [
        kind(address) for kind in (V1Text, V1Http) for _ in range(WRITES_PER_PROTOCOL)
    ]
    writes = [_write(f"write {number}") for number in range(len(drivers))]
    try:
        for driver in drivers[::2]:
            await _until_done(driver, victim, "tasks", {"queue": QUEUE})
        with _paused(nodes[victim]):
            first_attempts = await asyncio.gather(
                *[
                    it.call(victim, "modify", write)
                    for it, write in zip(drivers, writes, strict=True)
                ]
            )
            for write in writes:
                await _until_done(drivers[0], other, "modify", write)
            await asyncio.sleep(LONG_PAUSE_S)
        await _until_done(drivers[0], victim, "modify", _write("after the pause"))
        await asyncio.sleep(_SETTLE_S)
        listing = await _until_done(drivers[0], victim, "tasks", {"queue": QUEUE})
    except TimeoutError:
        result.findings.append(f"no progress: a node accepts no requests around {LONG_PAUSE}")
        return
    finally:
        for driver in drivers:
            await driver.close()
    held, stored, expected = first_attempts.count(TIMED_OUT), len(listing.outcome), len(writes) + 1
    say(f"  {held} writes waited at {victim}; {stored} of {expected} tasks are stored")
    result.counts.update({"retries": held, "acknowledged inserts": expected, "recoveries": 1})
    result.is_complete = True
    if stored != expected:
        kind = "applied twice" if stored > expected else "lost"
        result.findings.append(f"{kind}: {expected} writes around {LONG_PAUSE} left {stored} tasks")
    elif not held:
        result.findings.append(f"{HARNESS_ERROR}no write has reached the paused node")


def _write(value: str) -> dict[str, Any]:
    key = value.replace(" ", "-")
    return {"inserts": [{"queue": QUEUE, "value": value}], "idempotency_key": key}


@contextmanager
def _paused(node: NodeProcess) -> Iterator[None]:
    node.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.signal(signal.SIGCONT)


async def _until_done(driver: Driver, node: str, verb: str, document: dict[str, Any]) -> Response:
    async with asyncio.timeout(_RECOVERY_S * patience()):
        while (response := await driver.call(node, verb, document)).status != DONE:
            await asyncio.sleep(_RETRY_S)
    return response
