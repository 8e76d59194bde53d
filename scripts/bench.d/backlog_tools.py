"""What an operator's commands cost with a million waiting jobs, and how long they block the node. Linux only.

usage: backlog_tools.py [--scale FRACTION] [CASE...]

The cases are search, delete, cancel, requeue and expiry; by default all. Each has its own node. The figures are the
CPU time of node and command together, and the most CPU time that the node's event loop spent without a break.
"""

import argparse
import json
import os
import re
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, TypeAlias

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

from probe import call, connected

from local_cluster import LocalCluster
from process_usage import anonymous_bytes, cpu_s

QUEUE: Final = "/shop/send"
BATCH: Final = 1_000
GROUPS: Final = 10_000
WORKED: Final = re.compile(r"the event loop was \d+ ms late: it worked for (\d+) ms")
# Makes the node log every delay of its event loop above 10 ms.
SITE: Final = """
from raftq_cluster.observability import loop_delay
loop_delay.INTERVAL_S, loop_delay.MIN_LOGGED_DELAY_S = 0.005, 0.01
loop_delay.LOG_INTERVAL_S = loop_delay.STARTUP_S = 0
"""
Figures: TypeAlias = Iterator[dict[str, Any]]


def figure(name: str, value: float, unit: str) -> dict[str, Any]:
    return {"name": name, "value": value, "unit": unit, "better": "lower"}


class Backlog:
    """A node, and a connection to it."""

    def __init__(self, node: Any, stream: Any) -> None:
        self.node = node
        self._stream = stream

    def call(self, verb: str, **document: Any) -> dict[str, Any]:
        return call(self._stream, verb, document)

    def fill(self, jobs: int, fields: Callable[[int], dict[str, Any]] = lambda _: {}) -> None:
        """Insert jobs with values of 64 bytes, and wait until the node is idle."""
        for first in range(0, jobs, BATCH):
            inserts = [
                {"queue": QUEUE, "kind": "job", "value": {"n": n, "to": f"{n:032}@example.org"}}
                | fields(n)
                for n in range(first, min(first + BATCH, jobs))
            ]
            self.call("modify", inserts=inserts)
        self.settle()

    def settle(self) -> None:
        used_s = -1.0
        while cpu_s(self.node.pid) - used_s > 0.05:
            used_s = cpu_s(self.node.pid)
            time.sleep(0.5)

    def count(self, state: str = "tasks") -> int:
        return sum(queue[state] for queue in self.call("queues", exact=[QUEUE])["queues"])

    def stall(self, name: str, log_start: int) -> dict[str, Any]:
        worked_ms = sorted(map(int, WORKED.findall(self.node.logs()[log_start:])), reverse=True)
        # Show several values, because a stall of the virtual machine counts as CPU time and can cause an outlier.
        note = f"the longest five: {worked_ms[:5]}"
        return figure(f"{name}: longest stall", max([*worked_ms, 10]), "ms") | {"note": note}

    def command(self, name: str, *words: str, lines: int = 0, per: int = 0) -> Figures:
        """Measure a CLI command. If given, ``lines`` is its expected line count, and ``per`` the jobs to divide by."""

        def used_s() -> float:
            return cpu_s(self.node.pid) + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])

        before_s = used_s()
        log_start = len(self.node.logs())
        raftq = [sys.executable, "-m", "raftq", "--url", self.node.text_url]
        printed = subprocess.check_output([*raftq, *words], text=True)
        self.settle()
        took_s = used_s() - before_s
        require(not lines or len(printed.splitlines()) == lines, name)
        yield figure(name, took_s / per * 1e6, "µs/job") if per else figure(name, took_s, "s")
        yield self.stall(name, log_start)


def require(is_right: bool, name: str) -> None:
    if not is_right:
        raise SystemExit(f"{name} has a wrong result")


@contextmanager
def new_node() -> Iterator[Backlog]:
    with tempfile.TemporaryDirectory(prefix="raftq-bench-") as name:
        folder = Path(name)
        (folder / "sitecustomize.py").write_text(SITE)
        node = LocalCluster(folder / "data", 1)["n1"]
        node.run_with({"PYTHONPATH": os.pathsep.join([name, os.environ.get("PYTHONPATH", "")])})
        with node, connected(node.text) as stream:
            yield Backlog(node, stream)


def search(backlog: Backlog, jobs: int) -> Figures:
    backlog.fill(jobs, lambda n: {"group": f"tenant-{n % GROUPS}"})
    listing = ("jobs", QUEUE, "--limit", "1000", "-o", "id")
    in_group = len(range(7, jobs, GROUPS))
    yield from backlog.command("jobs --text", *listing, "--text", f"{jobs - 5:032}@", lines=1)
    yield from backlog.command("jobs --group", *listing, "--group", "tenant-7", lines=in_group)
    yield from backlog.command("cancel --group", "cancel", QUEUE, "--group", "tenant-7", "--yes")
    require(backlog.count() == jobs - in_group, "cancel --group")


def delete(backlog: Backlog, jobs: int) -> Figures:
    backlog.fill(jobs)
    yield figure("memory before rm --queue", anonymous_bytes(backlog.node.pid) / 1e6, "MB")
    yield from backlog.command("rm --queue", "rm", "--queue", QUEUE, "--yes")
    require(not backlog.count(), "rm --queue")
    time.sleep(2)  # the node returns free memory once a second
    yield figure("memory after rm --queue", anonymous_bytes(backlog.node.pid) / 1e6, "MB")
    backlog.fill(jobs)
    yield figure("memory after a second fill", anonymous_bytes(backlog.node.pid) / 1e6, "MB")


def cancel(backlog: Backlog, jobs: int) -> Figures:
    backlog.fill(jobs)
    yield from backlog.command("cancel --all", "cancel", QUEUE, "--all", "--yes", per=jobs)
    require(not backlog.count(), "cancel --all")


def requeue(backlog: Backlog, jobs: int) -> Figures:
    backlog.fill(jobs)
    failure = {"queue": f"{QUEUE}/err", "err": "OSError: refused", "attempt": 20, "delay_ms": 0}
    while claimed := backlog.call("claim", queues=[QUEUE], limit=500)["tasks"]:
        changes = [{"id": task["id"], "version": task["version"], **failure} for task in claimed]
        backlog.call("modify", changes=changes)
    backlog.settle()
    yield from backlog.command("requeue --all", "requeue", QUEUE, "--all", per=jobs)
    require(backlog.count() == jobs, "requeue --all")


def expiry(backlog: Backlog, jobs: int) -> Figures:
    """Measure mass expiry. Nothing expires in a paused queue, so all jobs are overdue when it is resumed."""
    backlog.call("configure", pattern=QUEUE, paused=True)
    backlog.fill(jobs, lambda _: {"expires_ms": 1})
    before_s = cpu_s(backlog.node.pid)
    log_start = len(backlog.node.logs())
    backlog.call("configure", pattern=QUEUE)
    began_s = time.monotonic()
    backlog.call("modify", inserts=[{"queue": QUEUE}])
    while not backlog.call("claim", queues=[QUEUE], wait_ms=5_000, lease_ms=600_000)["tasks"]:
        pass
    yield figure("expiry: a new job's wait", time.monotonic() - began_s, "s")
    backlog.settle()
    require(backlog.count() == 1, "expiry")
    yield figure("expiry", (cpu_s(backlog.node.pid) - before_s) / jobs * 1e6, "µs/job")
    yield backlog.stall("expiry", log_start)


CASES: Final = {
    search: 1_000_000,
    delete: 1_000_000,
    cancel: 100_000,
    requeue: 100_000,
    expiry: 200_000,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*")
    parser.add_argument("--scale", type=float, default=1.0, help="the fraction of the jobs")
    given = parser.parse_args()
    figures = list[object]()
    for case, jobs in CASES.items():
        if case.__name__ in given.cases or not given.cases:
            with new_node() as backlog:
                figures += case(backlog, round(jobs * given.scale))
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
