"""Run the sample application (``shop``) during a round, and check its calls for errors, delays and repeated work.

A call may fail or stall only during an *excused* span: the duration of a fault that raftq does not promise to mask.
"""

import asyncio
import json
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path
from typing import Final, NamedTuple

from tests.chaos.availability import Span
from tests.chaos.deploys import SUBSCRIBERS
from tests.chaos.starvation import Delay, patience
from tests.checkers.history import HARNESS_ERROR
from tests.support.processes.node import REPOSITORY, child_environment

# The longest allowed time from the enqueue of a no-op job to its result. Both the producer and the worker may have to
# try two faulty nodes before they reach a healthy node.
MAX_PAUSE_S: Final = 8.0
# The timeout for the application to start, or to complete its calls. It is longer than two lease periods, so that an
# interrupted job has time to run again.
WAIT_S: Final = 90.0


class Call(NamedTuple):
    """One call of the sample application, from its enqueue to its result.

    A call runs a job, some batch jobs, a workflow or a stream. ``error`` is "" if the call has succeeded.
    """

    kind: str
    # When the application began to wait for a success. If the calls just before this call failed, this is the start of
    # the first of them. Otherwise, it equals ``began_ns``.
    paused_ns: int
    began_ns: int
    ended_ns: int
    error: str = ""
    is_retryable: bool = False

    def faults(self, spans: Sequence[Span]) -> set[str]:
        """Return the names of the faults that were active during the call."""
        return {
            span.fault
            for span in spans
            if span.from_ns < self.ended_ns and span.until_ns > self.began_ns
        }

    def describe(self, spans: Sequence[Span]) -> str:
        """Return the kind of the call and its faults, for a message."""
        return f"a {self.kind} during {', '.join(sorted(self.faults(spans))) or 'no fault'}"


def _has_started(lines: Path) -> bool:
    """Return whether the application has started working, according to its output file ``lines``.

    The application prints a line when a job runs or a call ends. Its "enqueued" lines are ignored, because it can
    enqueue jobs before its worker is up. So are the lines of ``deploys``, which has its own workers.
    """
    started = ('["run"', '["start"', '["call"')
    return any(line.startswith(started) for line in lines.read_text().splitlines())


@dataclass
class Application:
    """The calls of one round, and how often each job and step has run."""

    calls: list[Call] = field(default_factory=list)
    runs: Counter[str] = field(default_factory=Counter)
    enqueued: list[str] = field(default_factory=list)  # the jobs that are checked for starvation
    # Maps each strictly ordered group to the sequence numbers of its jobs, in the order in which the jobs started. The
    # job that should start first has the number 0.
    starts: dict[str, list[int]] = field(default_factory=dict)
    published: list[int] = field(default_factory=list)  # the numbers of the acknowledged messages
    # The ids of the jobs that each subscriber has got for each message.
    copies: dict[tuple[str, int], set[str]] = field(default_factory=dict)
    is_drained: bool = False  # whether no message or copy was left in the end
    exit_code: int | None = 0  # None if the application had to be killed

    @asynccontextmanager
    async def running(
        self, log: Path, prefix: str, addresses: Sequence[str], findings: Sequence[str]
    ) -> AsyncIterator[None]:
        """Run the application during the ``async with`` block, and then wait for it to complete its calls.

        The wait is skipped if ``findings``, the round's list of violations and errors, is not empty.
        """
        command = (sys.executable, "-m", "tests.chaos.shop", f"{prefix}shop", *addresses)
        lines = log.with_suffix(".jsonl")
        with lines.open("ab") as out, log.open("ab") as errors:
            process = await asyncio.create_subprocess_exec(
                *command, stdin=subprocess.PIPE, stdout=out, stderr=errors,
                cwd=REPOSITORY, env=child_environment(),
            )  # fmt: skip
        try:
            async with asyncio.timeout(WAIT_S * patience()):
                while process.returncode is None and not (_has_started(lines) or findings):
                    await asyncio.sleep(0.1)
            yield
            if not findings:
                assert process.stdin is not None
                process.stdin.close()
                with suppress(TimeoutError):
                    await asyncio.wait_for(process.wait(), WAIT_S * patience())
                self.exit_code = process.returncode
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()
        self.read(lines.read_text())

    def read(self, output: str) -> None:
        """Parse the JSON lines that the application has printed, and record the calls and job runs in them."""
        for kind, *fields in map(json.loads, output.splitlines()):
            if kind == "call":
                self.calls.append(Call(*fields))
            elif kind == "enqueued":
                self.enqueued += fields
            elif kind == "start":
                group, position = fields
                self.starts.setdefault(group, []).append(position)
            elif kind == "published":
                self.published += fields
            elif kind == "copy":
                subscriber, number, job = fields
                self.copies.setdefault((subscriber, number), set()).add(job)
            elif kind == "drained":
                self.is_drained = True
            else:
                self.runs.update(fields)

    def findings(self, spans: Sequence[Span]) -> Iterator[str]:
        """Yield the violations that lack of CPU cannot explain. ``spans`` covers all faults."""
        if self.exit_code is None:
            yield f"no progress: the application still waits {WAIT_S:g} s after healing"
        elif self.exit_code:
            yield f"{HARNESS_ERROR}the application exited with code {self.exit_code}"
        yield from self._scheduling_violations()
        yield from self._delivery_violations()
        for name, count in self.runs.items():
            if count > 1:
                yield f"repeated work: {name} ran {count} times"
        for call in self.calls:
            if call.error and not call.is_retryable:
                yield f"call failed: {call.describe(spans)} got {call.error}"

    def delays(self, spans: Sequence[Span], excused: Sequence[Span]) -> Iterator[Delay]:
        """Yield the calls that were slow or ended with a retryable error, except during the ``excused`` periods."""
        for call in self.calls:
            if call.faults(excused):
                continue
            period = (call.began_ns, call.ended_ns)
            took_s = (call.ended_ns - call.began_ns) / 1e9
            if call.is_retryable:
                yield Delay(*period, f"call failed: {call.describe(spans)} got {call.error}")
            elif call.kind == "job" and took_s > MAX_PAUSE_S and not call.error:
                yield Delay(*period, f"call paused: {call.describe(spans)} took {took_s:.1f} s")

    def _scheduling_violations(self) -> Iterator[str]:
        """Yield a violation for starved jobs, and for groups that ran out of order. No fault excuses either.

        A job counts as starved only if the application timed out, because a round that ends early also leaves jobs
        behind.
        """
        waiting = [name for name in self.enqueued if name not in self.runs]
        if waiting and self.exit_code is None:
            yield f"starved: {', '.join(waiting)} had not run {WAIT_S:g} s after healing"
        for group, starts in self.starts.items():
            jobs = [position for position, _ in groupby(starts)]
            if jobs != list(range(len(jobs))):
                yield f"reordered: the jobs of {group} started in the order {starts}"

    def _delivery_violations(self) -> Iterator[str]:
        """Yield a violation unless each acknowledged message has given each subscriber exactly one job."""
        for (subscriber, number), jobs in self.copies.items():
            if len(jobs) > 1:
                yield f"message doubled: {subscriber} got {len(jobs)} jobs for message {number}"
        for subscriber in SUBSCRIBERS if self.is_drained else ():
            if missed := [it for it in self.published if (subscriber, it) not in self.copies]:
                yield f"message missed: {subscriber} got no job for the messages {missed}"

    def evidence(self, spans: Sequence[Span], excused: Sequence[Span]) -> Counter[str]:
        """Count the calls and jobs that were checked, so that the report can tell which guarantees were tested."""
        checked = [call for call in self.calls if call.faults(spans) and not call.faults(excused)]
        return Counter(
            {
                "calls under faults": len(checked),
                "jobs under faults": sum(call.kind == "job" for call in checked),
                "jobs and steps": len(self.runs),
                "competing jobs": len(self.runs.keys() & self.enqueued),
                "strict groups": sum(any(starts) for starts in self.starts.values()),
                "published messages": len(self.published),
            }
        )

    def pauses_s(self, spans: Sequence[Span]) -> dict[str, float]:
        """Return, for each fault, the longest time that the application waited for a job's result.

        The wait includes any failed calls just before that job.
        """
        pauses: dict[str, float] = {}
        for call in self.calls:
            for fault in call.faults(spans) if call.kind == "job" else ():
                pauses[fault] = max(pauses.get(fault, 0.0), (call.ended_ns - call.paused_ns) / 1e9)
        return pauses
