"""Run each scenario of ``programs`` on raftq and on the original backend, and compare what the application sees.

Each case says what it sees on the original, so that a scenario that breaks on both does not pass. A case in which raftq
differs names the words with which the manual lists the difference.
"""

import json
import os
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from free_ports import free_ports
from tests.support.processes.cluster import until
from tests.support.processes.node import REPOSITORY, NodeProcess

PROGRAMS = Path(__file__).parent / "programs"
MANUAL = " ".join((REPOSITORY / "docs/reference/adapters.md").read_text("utf-8").split())


class Case(NamedTuple):
    command: str  # variables to set, the framework, the scenario and its arguments
    original: object
    on_raftq: object = None
    listed_as: str = ""


ONCE_EACH = dict.fromkeys(("before", "blocks", "beside", "during"), 1)
CELERY_OUTCOMES = {
    "ends": {
        "fail": ["LookupError('there is none')", "FAILURE"],
        "retry": ["2", "SUCCESS"],
        "join": ["'ab'", "SUCCESS"],
    },
    "runs": ["a", "b", "link_error"],
    "states": [*range(20), None],
    "signals": {
        "fail": ["task_prerun", "task_failure", "FAILURE"],
        "retry": {"task_prerun": 3, "task_retry": 2, "RETRY": 2, "task_success": 1, "SUCCESS": 1},
    },
}


def crashed(runs: int) -> dict[str, int]:
    return {"before": 1, "crashes": runs, "after": 1}


def celery_cases(pool: str) -> Iterator[Case]:
    yield Case(f"celery outcomes {pool}", CELERY_OUTCOMES)
    yield Case(f"celery blocking {pool}", ONCE_EACH)
    yield Case(f"ACKS_LATE celery blocking {pool}", ONCE_EACH)
    yield Case(f"CRASHES ACKS_LATE celery crash {pool}", crashed(2))
    if pool == "solo":
        yield Case(f"CRASHES celery crash {pool}", crashed(2), crashed(1), "With the solo pool")
    else:
        yield Case(f"CRASHES celery crash {pool}", crashed(1))
    yield Case(f"RECIPE celery order {pool} l9 h9 l0a l5 h0 l0b h4", "h0 l0a l0b h4 l5 h9 l9")


def django_end(value: object, status: str = "SUCCESSFUL") -> list[object]:
    return [value, 1, 1, "READY/READY", "RUNNING/RUNNING", f"{status}/{status}"]


CASES = [
    *[case for pool in ("prefork", "threads", "gevent", "solo") for case in celery_cases(pool)],
    Case("celery order solo h0 h9 h5", "h0 h5 h9", "h9 h5 h0", "the highest priority runs first"),
    Case(
        "django outcomes",
        {
            "works": django_end("works"),
            "fails": django_end(["builtins.LookupError"], "FAILED"),
            "gives_set": django_end(["builtins.TypeError"], "FAILED"),
            "async": django_end("async"),
        },
    ),
    Case(
        "django transactions",
        {
            "inside": ["READY", "READY", "missing", "first"],
            "end": django_end("kept"),
            "dropped": ["READY/READY"],
            "runs": ["first", "kept"],
        },
    ),
    Case("django order", "9a 5a 5b 0a 0b"),
    Case("django blocking", django_end("blocks")),
    Case("django crash", ["RUNNING", 1], ["SUCCESSFUL", 2], "stays `RUNNING` forever"),
    Case("django large_result", "SUCCESSFUL/SUCCESSFUL"),
]


@contextmanager
def redis_server() -> Iterator[str]:
    (port,) = free_ports(1)

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    command = [os.environ["REDIS_SERVER"], "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            until(is_listening, "Redis listens")
            yield f"redis://127.0.0.1:{port}"
        finally:
            server.kill()


def observe(command: str, url: str, folder: Path) -> object:
    """Run a scenario, and return what it saw. Its log stays in ``folder``."""
    variables = [word for word in command.split() if word.isupper()]
    framework, *arguments = command.split()[len(variables) :]
    environment = dict.fromkeys(variables, "1") | {"BACKEND_URL": url, "PYTHONPATH": str(PROGRAMS)}
    folder.mkdir()
    with (folder / "log").open("w") as log:
        ran = subprocess.run(
            [os.environ["APPLICATION_PYTHON"], PROGRAMS / f"{framework}_scenarios.py", *arguments],
            cwd=folder, env=os.environ | environment, stdout=subprocess.PIPE, stderr=log, check=False,
        )  # fmt: skip
    assert ran.returncode == 0, (folder / "log").read_text()
    return json.loads(ran.stdout)


@pytest.mark.parametrize("case", CASES, ids=lambda case: "-".join(case.command.split()[:5]))
def test_application_sees_on_raftq_what_it_sees_on_original(case: Case, tmp_path: Path) -> None:
    with (
        NodeProcess(tmp_path / "node") as node,
        redis_server() as redis_url,  # Django's original backend uses its database instead
        ThreadPoolExecutor() as pool,
    ):
        original = pool.submit(observe, case.command, redis_url, tmp_path / "original")
        on_raftq = pool.submit(observe, case.command, node.text_url, tmp_path / "raftq")
    assert original.result() == case.original
    assert on_raftq.result() == (case.on_raftq if case.listed_as else case.original)
    assert case.listed_as in MANUAL
