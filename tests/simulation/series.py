"""Run many seeds in parallel, each in its own process, and save their results to a file.

The file has one line for each run, so that an interrupted series can resume. Lines from another version of the code, or
from runs with other options, are kept but ignored.
"""

import json
import multiprocessing
import os
import resource
import signal
import time
import traceback
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkProcess
from pathlib import Path
from typing import Final

from tests.simulation.options import Options
from tests.simulation.summary import Summary

ROOT: Final = Path(__file__).resolve().parents[2]
# A change in these directories invalidates the saved results.
SOURCES: Final = ("client/raftq", "cluster/raftq_cluster", "tests/simulation", "tests/support")
# The time limits of one run. They are generous, because shrinking takes minutes of CPU time, and the machine may be
# busy.
RUN_CPU_S: Final = 1_800
RUN_WALL_S: Final = 6 * 3_600.0
PROGRESS_S: Final = 30.0
_EXIT_TIMEOUT_S: Final = 10.0  # how long a process may take to exit after sending its result

Run = Callable[[Options], Summary]
Log = Callable[[str], None]


def version(root: Path = ROOT) -> str:
    """Return a hash of the source code in ``SOURCES``."""
    digest = blake2b(digest_size=8)
    for source in SOURCES:
        for path in sorted((root / source).rglob("*.py")):
            digest.update(path.relative_to(root).as_posix().encode() + b"\0" + path.read_bytes())
    return digest.hexdigest()


class Results:
    """The results file. ``kind`` identifies the code version and options; lines of other kinds are ignored."""

    def __init__(self, path: Path | None, kind: str) -> None:
        self._path = path
        self._kind = kind

    def read(self) -> Iterator[Summary]:
        """Yield the saved results, skipping truncated lines."""
        if self._path is None or not self._path.exists():
            return
        for line in self._path.read_text("utf-8").splitlines():
            kind, _, data = line.partition(" ")
            if kind != self._kind:
                continue
            try:
                yield Summary.from_json(data)
            except (json.JSONDecodeError, TypeError):
                continue

    def append(self, summary: Summary) -> None:
        if self._path is None:
            return
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with self._path.open("a", encoding="utf-8") as file:
            # Start a new line if an interrupted series has left a partial line.
            file.write(("\n" if file.tell() and not self._ends_with_newline() else "")
                       + f"{self._kind} {summary.to_json()}\n")  # fmt: skip

    def _ends_with_newline(self) -> bool:
        assert self._path is not None
        with self._path.open("rb") as file:
            file.seek(-1, os.SEEK_END)
            return file.read(1) == b"\n"


@dataclass
class _Job:
    options: Options
    process: ForkProcess
    result: "Connection[None, Summary]"
    began_s: float


def _run_in_child(run: Run, options: Options, result: "Connection[Summary, None]") -> None:
    """Run one seed in a forked process, and send its summary to the parent."""
    # Ignore signals that are sent to the whole process group, such as Ctrl-C. The parent kills this process.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_CPU, (RUN_CPU_S, RUN_CPU_S))
    began_s = time.monotonic()
    before_s = _cpu_s()
    try:
        summary = run(options)
    except BaseException:  # noqa: BLE001 - any error is reported as a failed run
        reason = ["the simulation failed", *traceback.format_exc().splitlines()]
        summary = Summary(options.seed, options.command(), violations=reason, report=reason)
    summary.cpu_s = _cpu_s() - before_s
    summary.wall_s = time.monotonic() - began_s
    result.send(summary)
    result.close()


def _cpu_s() -> float:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


class Series:
    """Calls ``run`` for each seed in a forked process, ``jobs`` at a time."""

    def __init__(self, run: Run, results: Results, log: Log, *, jobs: int) -> None:
        self._run = run
        self._results = results
        self._log = log
        self._jobs = jobs
        self._running: list[_Job] = []
        self._interrupted, self._interrupt = multiprocessing.Pipe(duplex=False)
        self.summaries: list[Summary] = []

    def interrupt(self) -> None:
        """Make ``run_all`` kill its child processes and return. Safe to call from a signal handler.

        A handler must not raise instead: an exception during a fork is either ignored by an at-fork hook, or leaves a
        process that nothing kills.
        """
        self._interrupt.send_bytes(b"")

    def run_all(self, runs: Sequence[Options], *, stop_at_violation: bool = False) -> bool:
        """Run the seeds that have no saved result, and fill ``summaries``. Return whether all seeds have a result."""
        seeds = {options.seed for options in runs}
        known = self._saved_results(seeds)
        self.summaries = list(known.values())
        if known:
            self._log(f"{len(known)} of {len(seeds)} seeds were run before; reusing their results")
        waiting = iter([options for options in runs if options.seed not in known])
        total = len(runs)
        began_s = time.monotonic()
        reported_s = time.monotonic()
        try:
            self._fill(waiting)
            while self._running:
                ended = self._wait()
                if ended is None:
                    break
                for summary in ended:
                    self._record(summary)
                if stop_at_violation and any(summary.violations for summary in ended):
                    break
                self._fill(waiting)
                if time.monotonic() - reported_s > PROGRESS_S:
                    reported_s = time.monotonic()
                    self._progress(total, len(known), reported_s - began_s)
        finally:
            self._end_all()
        return len(self.summaries) == total

    def _saved_results(self, seeds: Container[int]) -> dict[int, Summary]:
        """Return the saved result of each seed. If a seed has several, a failure takes precedence."""
        known: dict[int, Summary] = {}
        for summary in self._results.read():
            if summary.seed in seeds and (summary.violations or summary.seed not in known):
                known[summary.seed] = summary
        return known

    def _fill(self, waiting: Iterable[Options]) -> None:
        while len(self._running) < self._jobs:
            options = next(iter(waiting), None)
            if options is None:
                return
            self._running.append(self._start(options))

    def _start(self, options: Options) -> _Job:
        context = multiprocessing.get_context("fork")
        receiver, sender = context.Pipe(duplex=False)
        process = context.Process(
            target=_run_in_child, args=(self._run, options, sender), daemon=True
        )
        process.start()
        sender.close()
        return _Job(options, process, receiver, time.monotonic())

    def _wait(self) -> list[Summary] | None:
        """Wait for runs to end, and return their summaries.

        Return an empty list if no run has ended within ``PROGRESS_S``, and None if the series was interrupted.
        """
        ready = wait([self._interrupted, *(job.result for job in self._running)], PROGRESS_S)
        if self._interrupted in ready:
            return None
        ended: list[Summary] = []
        for job in list(self._running):
            late = time.monotonic() - job.began_s > RUN_WALL_S
            if job.result in ready or late:
                self._running.remove(job)
                ended.append(self._result_of(job))
        return ended

    def _result_of(self, job: _Job) -> Summary:
        try:
            if job.result.poll():
                return job.result.recv()
            reason = f"the run timed out after {RUN_WALL_S:.0f} s"
        except EOFError:
            reason = (
                f"its process ended without a result: it crashed, or exceeded {RUN_CPU_S} s of CPU"
            )
        finally:
            self._end(job)
        return Summary(
            job.options.seed, job.options.command(), violations=[reason], report=[reason]
        )

    def _end(self, job: _Job) -> None:
        job.result.close()
        job.process.join(_EXIT_TIMEOUT_S)
        if job.process.is_alive():
            job.process.kill()
            job.process.join()
        job.process.close()

    def _end_all(self) -> None:
        for job in self._running:
            job.process.kill()
            self._end(job)
        self._running.clear()

    def _record(self, summary: Summary) -> None:
        self._results.append(summary)
        self.summaries.append(summary)
        for line in summary.report:
            self._log(line)

    def _progress(self, total: int, before: int, seconds: float) -> None:
        done = len(self.summaries)
        failed = sum(bool(summary.violations) for summary in self.summaries)
        left_s = seconds / max(1, done - before) * (total - done)
        self._log(f"{done} of {total} seeds, {failed} failed,"
                  f" {seconds / 60:.1f} min elapsed, about {left_s / 60:.0f} min to go")  # fmt: skip
