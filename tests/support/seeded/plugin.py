"""The pytest plugin that seeds each test's random numbers, and runs each async test on virtual time.

``RAFTQ_TEST_SEED`` selects other random numbers, and another order of events. A test that waits for a thread or a
process needs the mark ``real_time``, or a function-scoped fixture that calls ``use_real_time``. Otherwise it fails, and
says so.
"""

import asyncio
import os
import re
import shlex
import sys
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any, Final

import pytest
from _pytest.fixtures import SubRequest

from tests.support.seeded import world
from tests.support.seeded.loop import VirtualLoop

SEED: Final = int(os.environ.get("RAFTQ_TEST_SEED") or 0)
RESEEDED_RUNS: Final = 4
# These suites test other processes, or have clocks of their own.
REAL_TIME_FOLDERS: Final = (
    "tests/chaos/",
    "tests/conformance/postgres/",
    "tests/e2e/",
    "tests/fuzz/",
    "tests/integration/",
    "tests/simulation/",
    "tests/swarm/",
    "tests/typescript/",
)
_SEED_IN_ID: Final = re.compile(r"\[seed=\d+\]$|-seed=\d+(?=\]$)")

world.install()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--reseed",
        action="append",
        default=[],
        type=Path,
        metavar="PATH",
        help=f"run the async tests in this file or folder with {RESEEDED_RUNS} seeds",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "real_time: async tests that wait for a thread or a process")


@pytest.hookimpl(trylast=True)
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    test = metafunc.definition
    paths = metafunc.config.getoption("reseed")
    if _is_virtual(test) and any(test.path.is_relative_to(path.resolve()) for path in paths):
        metafunc.fixturenames.append("_seed")
        seeds = range(SEED, SEED + RESEEDED_RUNS)
        metafunc.parametrize("_seed", seeds, ids="seed={}".format)


def pytest_asyncio_loop_factories() -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    return {"loop": _new_loop}


def _new_loop() -> asyncio.AbstractEventLoop:
    clock = world.current_clock()
    return VirtualLoop(clock) if clock else asyncio.new_event_loop()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    with world.entered(f"{_id_of(item)} {_seed_of(item)}", is_virtual=_is_virtual(item)):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(
    fixturedef: pytest.FixtureDef[Any], request: SubRequest
) -> Generator[None, object, object]:
    """Keep a shared fixture independent of the test that needs it first."""
    if fixturedef.scope == "function" or not world.is_entered():
        return (yield)
    seed = f"{request.node.nodeid} {fixturedef.argname} {request.param_index} {SEED}"
    with world.entered(seed, is_virtual=False):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, None, None]:
    try:
        return (yield)
    finally:
        if (clock := world.current_clock()) and clock.problem:
            pytest.fail(
                f"This test {clock.problem}, for which virtual time does not wait. "
                "Mark it with @pytest.mark.real_time.",
                pytrace=False,
            )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and world.is_entered():
        command = f".venv/bin/python -m pytest {shlex.quote(_id_of(item))}"
        report.sections.append(("To repeat", f"RAFTQ_TEST_SEED={_seed_of(item)} {command}"))
    return report


def _is_virtual(test: pytest.Item) -> bool:
    return (
        sys.platform == "linux"  # other systems deliver loopback data later
        and test.get_closest_marker("asyncio") is not None
        and test.get_closest_marker("real_time") is None
        and not test.nodeid.startswith(REAL_TIME_FOLDERS)
    )


def _seed_of(item: pytest.Item) -> int:
    return int(_parameters_of(item).get("_seed", SEED))


def _id_of(item: pytest.Item) -> str:
    """Return the id that a test has without ``--reseed``."""
    return _SEED_IN_ID.sub("", item.nodeid) if "_seed" in _parameters_of(item) else item.nodeid


def _parameters_of(item: pytest.Item) -> dict[str, Any]:
    return dict(item.callspec.params) if hasattr(item, "callspec") else {}
