"""Run Python processes so that their work does not depend on the speed or the load of the machine.

Timing decides how many timers fire, and how many requests share a read or a log entry. So the processes take turns of
one iteration of their event loops, and share a virtual clock (``lockstep.c``). It advances by ``ROUND_NS`` when each
has had a turn, and jumps to the next timer when all are idle. It is ahead of the real clocks, so the timed waits of
other threads never expire, and no thread is asked to release the GIL.
"""

import re
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from enum import IntEnum
from pathlib import Path
from typing import Final

from bench_table.running import BenchmarkFailedError

SECOND_NS: Final = 10**9
ROUND_NS: Final = 20_000
_DAY_NS: Final = 86_400 * SECOND_NS
_MAX_WAIT_NS: Final = 30 * SECOND_NS  # of virtual time
_TURN_S: Final = 3_600.0  # the timeout of a turn; the first one includes the imports
_MESSAGE: Final = struct.Struct("qq")
_THREAD_STATE: Final = re.compile(rb"^(?:State|\w+_ctxt_switches):\s+(\w+)", re.MULTILINE)
_CALLGRIND: Final = ("valgrind", "--quiet", "--tool=callgrind", "--instr-atstart=no", "--vgdb=no")


class Command(IntEnum):
    """What a process is told to do, as in ``lockstep.c``."""

    RUN = 0
    INSTRUMENT = 1
    ZERO = 2
    DUMP = 3


def build_library(folder: Path) -> Path:
    """Compile ``lockstep.c`` into a folder, and return the library."""
    source, library = Path(__file__).with_suffix(".c"), folder / "lockstep.so"
    command = ["cc", "-O2", "-shared", "-fPIC", "-o", str(library), str(source), "-ldl"]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    if ran.returncode:
        raise BenchmarkFailedError(f"cannot compile {source.name}:\n{ran.stderr}")
    return library


class Process:
    """A process that takes turns. Its files are named after ``stem``."""

    def __init__(self, stem: Path, pid: int, channel: socket.socket) -> None:
        self._stem = stem
        self._pid = pid
        self._channel = channel
        self._dumps = 0
        self._has_started = False
        self.due_ns = 0

    def output(self) -> str:
        """Return what the process has written to stdout."""
        return self._stem.with_suffix(".out").read_text()

    def log(self) -> str:
        """Return its name, and the end of what it has written to stderr."""
        return f"{self._stem.name}:\n{self._stem.with_suffix('.log').read_text()[-2000:]}"

    def tell(self, command: Command, now_ns: int) -> bool:
        """Have the process carry out a command, and return whether its event loop has run."""
        try:
            # Its start counts as work, because it may have sent a request before its first turn.
            is_starting = not self._has_started and self._receive()
            self._has_started = True
            self._channel.send(_MESSAGE.pack(now_ns, command))
            return self._receive() or is_starting
        except (OSError, struct.error) as error:
            raise BenchmarkFailedError(f"a process has ended or hangs: {self.log()}") from error

    def take_count(self, now_ns: int) -> int:
        """Return the instructions of all threads since the last count."""
        self.tell(Command.DUMP, now_ns)
        self._dumps += 1
        profile = self._stem.with_suffix(f".callgrind.{self._dumps}").read_text()
        return int(profile.rpartition("\ntotals:")[2])

    def _receive(self) -> bool:
        self.due_ns, has_worked = _MESSAGE.unpack(self._channel.recv(_MESSAGE.size))
        if has_worked:
            self._wait_for_threads()
        return bool(has_worked)

    def _wait_for_threads(self) -> None:
        """Wait until all threads sleep. Look twice, because one can wake another that was already seen asleep."""
        before = None
        while (states := self._thread_states()) != before:
            before = states
            if b"R" in states or b"D" in states:
                before = None
                time.sleep(0.000_5)

    def _thread_states(self) -> list[bytes]:
        states = []
        for thread in Path(f"/proc/{self._pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                states += _THREAD_STATE.findall((thread / "status").read_bytes())
        return states


class Lockstep(ExitStack):
    """Starts processes in a folder, and kills them at the end. Those in ``running`` take turns, in that order."""

    def __init__(self, folder: Path, library: Path, env: Mapping[str, str]) -> None:
        super().__init__()
        self.folder = folder
        self.env = {**env, "LD_PRELOAD": str(library), "XDG_CONFIG_HOME": str(folder)}
        self.running: list[Process] = []
        # A midnight, because some periodic work is aligned to the time of day.
        self._now_ns = (time.time_ns() // _DAY_NS + 2) * _DAY_NS

    def start(self, name: str, *arguments: str, is_counted: bool = True) -> Process:
        """Start Python with these arguments, under callgrind if the process is to be counted."""
        stem = self.folder / name
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self.enter_context(ours).settimeout(_TURN_S)
        wrapper = [*_CALLGRIND, f"--callgrind-out-file={stem}.callgrind"] if is_counted else []
        env = self.env | {"LOCKSTEP_FD": str(theirs.fileno()), "LOCKSTEP_NS": str(self._now_ns)}
        out, log = stem.with_suffix(".out"), stem.with_suffix(".log")
        with theirs, out.open("wb") as stdout, log.open("wb") as stderr:
            child = subprocess.Popen(
                [*wrapper, sys.executable, *arguments],
                env=env, cwd=self.folder, stdout=stdout, stderr=stderr, pass_fds=[theirs.fileno()],
            )  # fmt: skip
        self.enter_context(child)
        self.callback(child.kill)
        self.running.append(process := Process(stem, child.pid, ours))
        return process

    def run_until(self, condition: Callable[[], object]) -> None:
        """Give turns until a condition holds."""
        end_ns = self._now_ns + _MAX_WAIT_NS
        while not condition():
            if self._now_ns >= end_ns:
                logs = "\n".join(process.log() for process in self.running)
                raise BenchmarkFailedError(f"the processes make no progress\n{logs}")
            self._run_round(end_ns)

    def count(self, processes: Sequence[Process], is_done: Callable[[], bool]) -> list[int]:
        """Give turns until some work is done, and return the instructions that it has cost each of these processes.

        The count goes on for at least a second, for deferred work such as the history. What the processes spend in an
        idle period of the same length is subtracted.
        """
        for process in processes:
            process.tell(Command.INSTRUMENT, self._now_ns)
            process.tell(Command.ZERO, self._now_ns)
        began_ns = self._now_ns
        self.run_until(is_done)
        period_ns = ((self._now_ns - began_ns) // SECOND_NS + 2) * SECOND_NS
        self._run_to(began_ns + period_ns)
        busy = [process.take_count(self._now_ns) for process in processes]
        self._run_to(began_ns + 2 * period_ns)
        idle = [process.take_count(self._now_ns) for process in processes]
        return [total - rest for total, rest in zip(busy, idle, strict=True)]

    def rest(self) -> None:
        """Give turns for a second, so that deferred work gets done."""
        self._run_to(self._now_ns + SECOND_NS)

    def _run_to(self, end_ns: int) -> None:
        while self._now_ns < end_ns:
            self._run_round(end_ns)

    def _run_round(self, end_ns: int) -> None:
        have_worked = [process.tell(Command.RUN, self._now_ns) for process in self.running]
        self._now_ns += ROUND_NS
        if not any(have_worked):
            due_ns = min(end_ns, *(process.due_ns for process in self.running))
            self._now_ns = max(self._now_ns, due_ns)
