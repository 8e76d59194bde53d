"""Kill, pause and freeze workers under load. Check that each job finishes, and that none runs twice without cause."""

import math
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

import raftq
from tests.e2e.crash.worker_jobs import RUNS_VARIABLE, app, work
from tests.support.apps import stepping_jobs
from tests.support.processes.cluster import ClusterProcess
from tests.support.processes.node import child_environment

LEASE_S: Final = 5.0
SLACK_S: Final = 5.0  # extra time for a worker slot to become free, on a busy machine
IN_FLIGHT: Final = 24
FLOWS_IN_FLIGHT: Final = 8
FAULT_EACH_S: Final = 5.0
DRAIN_S: Final = 120.0
_KINDS: Final = ("wait",) * 60 + ("compute",) * 4 + ("leak",)
_DEATH: Final = re.compile(
    r"^(\S+ \S+) \[\d+\] process (\d+) (has died|did not start|is frozen)", re.MULTILINE
)

_LATE: Final = re.compile(r"the lease of task /crash/work:(\d+) ended unrenewed")


class Run(NamedTuple):
    """One run of a job, as the job has logged it."""

    began_at: float
    number: int
    pid: int
    how: str


class WorkerRounds:
    """A cluster, a supervisor with its worker processes, and the faults that are injected into them."""

    def __init__(self, folder: Path, workers: int, nodes: int, seed: int) -> None:
        self.faults: Counter[str] = Counter()
        self.jobs: dict[int, raftq.Job[Any]] = {}
        self._rng = random.Random(seed)
        self._folder = folder
        self._workers = workers
        self._cluster = ClusterProcess(folder, nodes)
        self._runs = folder / "runs"
        self._steps = folder / "steps"
        self._flows: dict[int, raftq.WorkflowHandle[list[str]]] = {}  # by number
        self._log = folder / "log"
        self._waits: list[int] = []
        self._late = 0
        # By pid, the time at which a fault disabled the process.
        self._lost_at: dict[int, float] = {}

    def run(self, seconds: float) -> list[str]:
        """Run jobs under faults for this many seconds. Return a message for each violation."""
        self._runs.touch()
        self._steps.touch()
        with self._cluster, raftq.Client(self._cluster.text_url(), timeout=DRAIN_S) as client:
            app.client = stepping_jobs.app.client = client
            supervisor = self._start()
            until = time.monotonic() + seconds
            next_fault_at = 0.0
            while time.monotonic() < until:
                self._enqueue(client)
                if time.monotonic() > next_fault_at:
                    next_fault_at = time.monotonic() + FAULT_EACH_S
                    if self._inject_fault(supervisor):
                        supervisor = self._start()
                time.sleep(0.05)
            client.wait_empty("/crash/work", timeout=int(DRAIN_S * 1_000) / 1_000)
            results = {n: flow.result(timeout=DRAIN_S) for n, flow in self._flows.items()}
            supervisor.terminate()
            code = supervisor.wait(DRAIN_S)
            found = [] if code == 0 else [f"the supervisor ended with exit code {code}"]
            for number, job in self.jobs.items():
                state = job.status().state
                if state != "finished":
                    found.append(f"lost: job {number} is {state}")
        found += stepping_jobs.step_violations(results, self._steps)
        return [*found, *self._check_runs()]

    def summary(self) -> str:
        """Return one line with the numbers of jobs, faults and repeated runs."""
        runs = self._read_runs()
        grown = self._log.read_text(errors="replace").count("has reached its --max-memory")
        faults = ", ".join(f"{count} {name}" for name, count in sorted(self.faults.items()))
        return (
            f"{len(self.jobs)} jobs, {len(self._flows)} workflows, {len(runs)} runs"
            f" in {len({run.pid for run in runs})} processes; {faults}, {grown} exceeded --max-memory;"
            f" {len(self._waits)} runs lost with their process, and repeated {max(self._waits, default=0)} s later"
            f" at most; {self._late} repeated because a busy process renewed its lease too late"
        )

    def _start(self) -> "subprocess.Popen[bytes]":
        command = [
            sys.executable, "-m", "raftq.cli", "work",
            "tests.e2e.crash.worker_jobs", "tests.support.apps.stepping_jobs",
            "--url", self._cluster.text_url(),
            "--processes", str(self._workers), "--concurrency", "4", "--lease", f"{LEASE_S:.0f}s",
            "--max-jobs", "400", "--max-memory", "250MiB",
        ]  # fmt: skip
        env = child_environment(
            {RUNS_VARIABLE: str(self._runs), stepping_jobs.LOG_VARIABLE: str(self._steps)}
        )
        with self._log.open("ab") as log:
            return subprocess.Popen(command, cwd=self._folder, env=env, stderr=log)

    def _enqueue(self, client: raftq.Client) -> None:
        queued = sum(stats.tasks for stats in client.queues(exact="/crash/work"))
        with app.batch():
            for _ in range(IN_FLIGHT - queued):
                self._add(self._rng.choice(_KINDS))
        flows = sum(stats.tasks for stats in client.queues(exact="/stepping/stepping"))
        for number in range(len(self._flows), len(self._flows) + FLOWS_IN_FLIGHT - flows):
            self._flows[number] = stepping_jobs.stepping.enqueue(number)
            self._flows[number].send("last", "bye")

    def _add(self, how: str) -> None:
        number = len(self.jobs)
        self.jobs[number] = work.options(key=str(number)).enqueue(number, how)

    def _inject_fault(self, supervisor: "subprocess.Popen[bytes]") -> bool:
        """Inject a random fault, and return whether it has killed the supervisor."""
        workers = self._workers_of(supervisor)
        faults = ("killed",) * 4 + ("stopped",) * 2 + ("frozen",) * 2 + ("supervisor killed",)
        fault = self._rng.choice(faults + ("leader killed",) * len(self._cluster.nodes))
        if fault == "frozen":
            self._add("freeze")
        elif fault == "leader killed":
            leader = self._cluster.leader()
            self._cluster.kill(leader)
            self._cluster.start(leader)
        elif fault == "supervisor killed":
            supervisor.kill()
            supervisor.wait()
            self._lost_at |= {pid: self._lost_at.get(pid, time.time()) for pid in workers}
        elif workers:
            pid = self._rng.choice(workers)
            self._lost_at.setdefault(pid, time.time())
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL if fault == "killed" else signal.SIGSTOP)
        self.faults[fault] += 1
        return fault == "supervisor killed"

    def _workers_of(self, supervisor: "subprocess.Popen[bytes]") -> list[int]:
        pids = Path(f"/proc/{supervisor.pid}/task/{supervisor.pid}/children").read_text().split()
        return [
            int(pid) for pid in pids if b"raftq.cli" in Path(f"/proc/{pid}/cmdline").read_bytes()
        ]

    # --- checks ----------------------------------------------------------------------------------

    def _read_runs(self) -> list[Run]:
        rows = map(str.split, self._runs.read_text().splitlines())
        return [Run(float(at), int(number), int(pid), how) for at, number, pid, how in rows]

    def _check_runs(self) -> Iterator[str]:
        first_runs: dict[int, Run] = {}
        for run in self._read_runs():
            if first_runs.setdefault(run.number, run) is run and run.how == "freeze":
                self._lost_at[run.pid] = min(run.began_at, self._lost_at.get(run.pid, run.began_at))
        for at, pid, what in _DEATH.findall(self._log.read_text(errors="replace")):
            if int(pid) not in self._lost_at:
                yield f"process {pid} {what} at {at}, although no fault was injected into it"
                self._lost_at[int(pid)] = datetime.fromisoformat(at.replace(",", ".")).timestamp()
        runs = sorted(self._read_runs(), key=lambda run: (run.number, run.began_at))
        seconds = {int(run.began_at) for run in runs}
        for before, after in pairwise(runs):
            if before.number == after.number:
                yield from self._check_repeat(before, after, seconds)

    def _check_repeat(self, before: Run, after: Run, seconds: set[int]) -> Iterator[str]:
        """Check that a job ran again only after a lease expired, or promptly after its process was lost."""
        lost_at = self._lost_at.get(before.pid, math.inf)
        if lost_at < after.began_at:
            # Seconds in which no job began do not count: the supervisor was killed, or no worker was left.
            since = max(before.began_at, lost_at)
            wait_s = sum(since <= second < after.began_at for second in seconds)
            self._waits.append(wait_s)
            if wait_s > LEASE_S + SLACK_S:
                yield f"stuck: job {after.number} waited for {wait_s} s after process {before.pid} was lost"
        elif str(after.number) in self._late_leases():
            self._late += 1
        else:
            yield f"executed twice: job {before.number}, in {before.pid} and {after.pid}"

    def _late_leases(self) -> list[str]:
        return _LATE.findall(self._log.read_text(errors="replace"))
