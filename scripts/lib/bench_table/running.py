"""Runs a benchmark program, with a node of its own where it needs one, and measures CPU time.

CPU time is that of the node and the program together; what the rest of the machine used meanwhile is
reported separately, because background load can halve a figure.
"""

import os
import resource
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import Final, NamedTuple

import msgspec

from bench_table.programs import FILLING, FILLING_VALUE_BYTES, Listener, Program
from bench_table.rows import Figure, Row, Sample
from local_cluster import LocalCluster
from process_usage import cpu_s

FOLDER: Final = Path(__file__).resolve().parents[2] / "bench.d"
PROGRAM_S: Final = 3_600.0  # the time limit of a program; the slowest runs seven million jobs
PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
TICKS_A_SECOND: Final = os.sysconf("SC_CLK_TCK")
_BUSY: Final = (1, 2, 3, 6, 7, 8)  # fields of /proc/stat: user nice system irq softirq steal


class BenchmarkFailedError(Exception):
    """A program failed. The message has its output."""


class Spent(NamedTuple):
    """CPU seconds up to now."""

    node_s: float
    program_s: float
    machine_s: float
    clock_s: float


def run(program: Program, runs: int) -> list[Row]:
    """Run a program several times and give a row for each of its figures.

    Raises:
        BenchmarkFailedError: it failed.
    """
    by_name: dict[str, list[Sample]] = {}
    with _nodes(program) as (address, pids):
        if program.waiting:
            by_name |= _fill(program, address, pids)
        for _ in range(1 if program.is_long else runs):
            before = _spent(pids)
            figures = _figures(program, address)
            after = _spent(pids)
            for figure in figures:
                by_name.setdefault(figure.name, []).append(_sample(figure, before, after))
    return [Row(samples) for samples in by_name.values()]


def _fill(program: Program, address: list[str], pids: list[int]) -> dict[str, list[Sample]]:
    """Fill the nodes, and return the memory per task at the node where it is highest."""
    before = [_resident_bytes(pid) for pid in pids]
    _start(program.name, FILLING, address[0], str(program.waiting))
    after = [_resident_bytes(pid) for pid in pids]
    bytes_each = max(
        (now - then) / program.waiting for then, now in zip(before, after, strict=True)
    )
    figure = Figure(
        name=f"memory overhead per task, {program.name}",
        value=bytes_each - FILLING_VALUE_BYTES,
        unit="bytes",
        better="lower",
        note=f"{program.waiting:,} tasks",
    )
    return {figure.name: [Sample(figure, 0.0, 0.0)]}


@contextmanager
def _nodes(program: Program) -> Iterator[tuple[list[str], list[int]]]:
    """Return the addresses of fresh nodes, and their process ids."""
    if program.listener is Listener.NONE:
        yield [], []
        return
    with (
        tempfile.TemporaryDirectory(prefix="raftq-bench-") as folder,
        LocalCluster(Path(folder) / "data", program.nodes) as cluster,
    ):
        protocol = "text" if program.listener is Listener.TEXT else "http"
        yield cluster.addresses(protocol), [node.pid for node in cluster.nodes.values()]


def _figures(program: Program, address: list[str]) -> list[Figure]:
    printed = _start(program.name, program.file, *address, *program.arguments)
    try:
        figures = msgspec.json.decode(printed, type=list[Figure])
    except msgspec.MsgspecError as error:
        raise BenchmarkFailedError(f"{program.name}: {program.file} printed {printed!r}") from error
    for figure in figures:
        figure.name += f", {program.waiting:,} waiting" if program.waiting else ""
        figure.name += f", {program.nodes} nodes" if program.nodes > 1 else ""
    return figures


def _start(name: str, file: str, *arguments: str) -> bytes:
    """Run a program to its end and return what it printed."""
    command = [sys.executable, str(FOLDER / file), *arguments]
    with subprocess.Popen(command, stdin=DEVNULL, stdout=PIPE, stderr=PIPE) as program:
        try:
            output, errors = program.communicate(timeout=PROGRAM_S)
        except subprocess.TimeoutExpired as error:
            program.send_signal(signal.SIGINT)  # unlike SIGKILL, this lets it stop its servers
            raise BenchmarkFailedError(f"{name}: {file} took over {PROGRAM_S:.0f} s") from error
    if program.returncode:
        printed = errors.decode(errors="replace")[-2000:]
        raise BenchmarkFailedError(f"{name}: {file} failed: {printed}")
    return output


def _sample(figure: Figure, before: Spent, after: Spent) -> Sample:
    node_s = after.node_s - before.node_s
    ours_s = node_s + after.program_s - before.program_s
    others_s = max(0.0, after.machine_s - before.machine_s - ours_s)
    cpu_us = 1e6 * (node_s + figure.cpu_s) / figure.cycles if figure.cycles else 0.0
    return Sample(figure, cpu_us, others_s / (after.clock_s - before.clock_s))


def _spent(pids: list[int]) -> Spent:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    fields = Path("/proc/stat").read_text().split("\n", 1)[0].split()
    return Spent(
        node_s=sum(map(cpu_s, pids)),
        program_s=children.ru_utime + children.ru_stime,
        machine_s=sum(int(fields[position]) for position in _BUSY) / TICKS_A_SECOND,
        clock_s=time.monotonic(),
    )


def _resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * PAGE_BYTES
