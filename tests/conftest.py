"""Which tier runs, and how much hypothesis searches.

``HYPOTHESIS_PROFILE=long`` searches with fresh randomness and ten times the examples; without it the search is bounded,
and the same every day.
"""

import atexit
import gc
import os
from collections import Counter
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from shutil import rmtree
from tempfile import mkdtemp
from unittest.mock import patch

import pytest
from hypothesis import HealthCheck, is_hypothesis_test, settings
from hypothesis.internal.conjecture import providers

from tests import tiers
from tests.support.requirements import TIER

pytest_plugins = ["tests.support.seeded.plugin"]

settings.register_profile(
    "ci",
    max_examples=60,
    stateful_step_count=30,
    deadline=None,  # a loaded machine is no failure
    derandomize=True,
    database=None,
    report_multiple_bugs=False,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile(
    "long", settings.get_profile("ci"), max_examples=600, stateful_step_count=60, derandomize=False
)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "ci"))
if settings().derandomize:
    # Hypothesis also draws constants from all modules imported so far, so a test's examples would depend on the tests
    # that ran before it.
    patch.object(providers, "_get_local_constants", providers.Constants).start()

# Nodes that a test starts share a secret in this folder, and not that of who runs the tests.
os.environ["XDG_CONFIG_HOME"] = mkdtemp(prefix="raftq-tests-")
atexit.register(rmtree, os.environ["XDG_CONFIG_HOME"], ignore_errors=True)

gc.disable()  # until everything is collected: nearly all that is made until then stays


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep a tier from importing modules that it does not run, or whose packages it does not install."""
    if not TIER:
        return None
    path = collection_path.relative_to(config.rootpath).as_posix()
    return None if tiers.must_collect(TIER, path + "/" * collection_path.is_dir()) else True


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Let each process of pytest-xdist import its share of a folder first, and find the others' bytecode afterwards.

    In a fresh checkout, rewriting assertions takes most of the collection, and each process would do all of it.
    """
    report = yield
    worker = getattr(collector.config, "workerinput", None)
    if worker and any(map(collector.session.isinitpath, (collector.path, *collector.path.parents))):
        modules = [node for node in report.result if isinstance(node, pytest.Module)]
        first = int(worker["workerid"].removeprefix("gw"))
        for module in modules[first :: worker["workercount"]]:
            # The collection of the module imports it again, and reports the error.
            with suppress(Exception, pytest.skip.Exception):
                _ = module.obj
    return report


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Drop the tests of the other tier."""
    if TIER:
        items[:] = [item for item in items if _is_in(TIER, item)]


def _is_in(tier: str, item: pytest.Item) -> bool:
    """A search with Hypothesis counts as slow, even without the mark."""
    is_search = is_hypothesis_test(getattr(item, "obj", None))
    is_slow = is_search or item.get_closest_marker("slow") is not None
    is_proof = item.get_closest_marker("proof") is not None
    return tiers.is_in(tier, item.nodeid, is_slow=is_slow, is_proof=is_proof)


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop() -> None:
    """Spare the garbage collector thousands of tests with their modules: they stay to the end."""
    gc.freeze()
    gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Collect garbage rarely: with the default threshold of 700, that takes a tenth of the time."""
    # Slow tests measure memory, so they keep less garbage.
    gc.set_threshold(200_000 if TIER == "quick" or _is_in("check", item) else 20_000)


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """End the fixtures of a module before an earlier test of it, which a process of pytest-xdist can steal later."""
    if nextitem and nextitem.path == item.path and nextitem.location[:2] < item.location[:2]:
        item.session._setupstate.teardown_exact(item.session)  # type: ignore[arg-type]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Say once for each reason how many tests were skipped."""
    skipped = Counter(report.longrepr[2] for report in terminalreporter.stats.get("skipped", ()))
    for reason, count in skipped.most_common():
        terminalreporter.line(f"{count} skipped: {reason.removeprefix('Skipped: ')}", yellow=True)


@pytest.fixture
def low_value_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give in-process nodes a limit of 256 KiB for values and 4 MiB for requests, so that exceeding them is cheap."""
    from raftq_cluster.service import service

    limits = service.Limits(max_value_bytes=2**18, max_body_bytes=2**22)  # type: ignore[attr-defined]
    monkeypatch.setattr(service, "Limits", lambda: limits)
