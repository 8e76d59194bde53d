"""A pytest plugin that stalls event loops at random, as a busy machine does: ``pytest -p tests.support.jitter``.

A stall lets timers and threads overtake a loop's callbacks, which exposes tests that rely on the usual order.
"""

import asyncio
import random
from collections.abc import Iterator
from itertools import count
from time import sleep
from typing import Final
from unittest.mock import patch

import pytest

STALLS_S: Final = (0.002, 0.011, 0.03)


@pytest.fixture(autouse=True)
def _stall_event_loops() -> Iterator[None]:
    run = asyncio.Handle._run
    rng = random.Random()
    callbacks = count(100)

    def stall_and_run(handle: asyncio.Handle) -> None:
        if rng.random() < 5 / next(callbacks):  # stalls become rarer, so that long tests still end
            sleep(rng.choice(STALLS_S))
        run(handle)

    with patch.object(asyncio.Handle, "_run", stall_and_run):
        yield
