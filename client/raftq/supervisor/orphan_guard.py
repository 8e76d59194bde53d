"""Terminate what a killed process has left running: the commands of a worker, or the workers of a supervisor.

A process cannot react to ``kill -9``. So a second process, the guard, holds the other end of a pipe and knows the
process groups to terminate. The kernel closes the pipe when the first process dies. This module contains both sides.
The guard runs this file with ``python -I -S``, so import only the standard library here, or the guard fails silently.

Each line in the pipe names a group: ``+ID`` guards it, ``=ID`` guards it without SIGTERM, and ``-ID`` releases it.

A worker may be killed just after it has started a command. So the new process writes its own line, before its
``exec`` (``announcer``). Until then it has a copy of the pipe's write end, so the guard cannot miss that line.
"""

import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from subprocess import DEVNULL, Popen
from typing import Any, Final, NamedTuple

END_S: Final = 5.0  # between SIGTERM and SIGKILL
_POLL_S: Final = 0.05
_GUARD, _GUARD_WITHOUT_SIGTERM, _RELEASE = b"+", b"=", b"-"  # the first byte of a line
_CHECK_EXISTS: Final = 0  # signal 0 is never delivered; it only checks that the group exists


class Guard(NamedTuple):
    """The guard's process id, and the end of the pipe to which the guarded process writes."""

    pid: int
    write_end: int


def start_session(command: list[str], **options: Any) -> int:
    """Start a process in a new session, and return its pid. ``options`` go to ``Popen``. The caller must reap it.

    Ignored signals stay ignored in the process, and it inherits descriptors such as a worker's heartbeat pipe. This
    does not use ``os.posix_spawn``, which cannot create a session if Python was built for an old C library
    (conda-forge).
    """
    process = Popen(  # noqa: S603 - raftq's own commands
        command, start_new_session=True, close_fds=False, restore_signals=False, **options
    )
    process.returncode = 0  # otherwise Popen would reap it
    return process.pid


@cache
def open_guard(_pid: int) -> Guard:
    """Return the guard of this process, starting it if needed. ``_pid`` is the cache key, so a fork gets its own."""
    read_end, write_end = os.pipe()
    # The guard gets its own session, so that Ctrl-C or another signal to this process group does not kill it.
    command = [sys.executable, "-I", "-S", __file__]
    pid = start_session(command, stdin=read_end, stdout=DEVNULL, stderr=DEVNULL)
    os.close(read_end)
    return Guard(pid, write_end)


@cache
def _guarded_groups(_pid: int) -> dict[int, bytes]:
    """Return the line that was sent for each group that is guarded now. ``_pid`` is the cache key, as above."""
    return {}


def guard(group: int, *, send_sigterm: bool = True) -> None:
    """Make the guard kill a process group if this process dies.

    With ``send_sigterm``, the group gets SIGTERM first. Pass False for a group that notices the death by itself.
    """
    line = _line(_GUARD if send_sigterm else _GUARD_WITHOUT_SIGTERM, group)
    _guarded_groups(os.getpid())[group] = line
    _send_line(line)


def announcer() -> Callable[[], None]:
    """Return a ``preexec_fn`` that sends the new process's id, which is that of its group, to the guard.

    Call ``guard`` afterwards anyway, so that the group is known to a guard that replaces this one.
    """
    _send_line(_line(_RELEASE, 0))  # a line without effect: sending it restarts a dead guard
    write_end = open_guard(os.getpid()).write_end

    def announce() -> None:  # runs between fork and exec, so it must take no lock
        signal.signal(signal.SIGPIPE, signal.SIG_IGN)  # a dead guard must not kill the command
        with suppress(BrokenPipeError):
            os.write(write_end, _line(_GUARD, os.getpid()))
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)

    return announce


def release(group: int) -> None:
    """Make the guard forget a process group that has ended."""
    _guarded_groups(os.getpid()).pop(group, None)
    _send_line(_line(_RELEASE, group))


def _line(kind: bytes, group: int) -> bytes:
    return b"%b%d\n" % (kind, group)


def _send_line(line: bytes) -> None:
    """Send a line to the guard. If the guard was killed, start a new one and send it all guarded groups."""
    write_end = open_guard(os.getpid()).write_end
    try:
        os.write(write_end, line)
    except BrokenPipeError:
        os.close(write_end)
        open_guard.cache_clear()
        write_end = open_guard(os.getpid()).write_end
        for guard_line in list(_guarded_groups(os.getpid()).values()):
            os.write(write_end, guard_line)


def main() -> None:
    """Run the guard: track process groups until the pipe closes, then kill those that are still running."""
    groups: dict[int, bytes] = {}  # process group -> the kind of its last line
    for line in sys.stdin.buffer:
        kind, group = line[:1], int(line[1:])
        if kind == _RELEASE:
            groups.pop(group, None)
        else:
            groups[group] = kind
        # Forget groups that are gone, because nobody releases a process that announced itself and could not exec.
        groups = _existing(groups)
    deadline = time.monotonic() + END_S
    for group, kind in groups.items():
        if kind == _GUARD:
            _signal_group(group, signal.SIGTERM)
    while groups and time.monotonic() < deadline:
        time.sleep(_POLL_S)
        groups = _existing(groups)
    for group in groups:
        _signal_group(group, signal.SIGKILL)


def _existing(groups: dict[int, bytes]) -> dict[int, bytes]:
    return {group: kind for group, kind in groups.items() if _signal_group(group, _CHECK_EXISTS)}


def _signal_group(group: int, number: int) -> bool:
    """Send a signal to a process group. Return False if the group is gone."""
    try:
        os.killpg(group, number)
    except (ProcessLookupError, PermissionError):  # gone, or the id was reused by another user
        return False
    return True


if __name__ == "__main__":
    main()
