"""A fork server that has raftq's modules preloaded, so that a node starts in 0.1 s instead of 1 s.

    with ForkedProcess([sys.executable, "-m", "raftq_cluster", *flags], env=env, cwd=folder) as child: ...

Each test process has one fork server. The test process adopts each forked child, so it can wait for it as with any
``Popen``. All children have the same hash seed. Variables that Python reads at startup, such as ``PYTHONPATH``, have no
effect on them: use ``subprocess.Popen`` if you need those.
"""

import atexit
import ctypes
import gc
import json
import os
import runpy
import socket
import subprocess
import sys
import threading
from collections.abc import Sequence
from functools import cache
from importlib import import_module
from typing import Any, Final

MODULES: Final = (
    "cryptography.x509",
    "raftq.cli.main",
    "raftq.client.sync_client",
    "raftq.transport.http",
    "raftq.transport.text",
    "raftq_cluster.node",
    "raftq_cluster.backends.postgres.backend",
    "raftq_cluster.backends.raft.backend",
    "raftq_cluster.process.cli",
    "raftq_cluster.process.main",
    "raftq_cluster.observability.logs",
    "raftq_cluster.servers.http.server",
    "raftq_cluster.servers.text.server",
    "uvloop",
)
_MAX_BYTES: Final = 1 << 17  # the maximum size of a command with its environment
_PID_BYTES: Final = 4
PR_SET_CHILD_SUBREAPER: Final = 36


class ForkedProcess(subprocess.Popen[Any]):
    """A ``Popen`` of ``[python, "-m", module, *arguments]``."""

    def _execute_child(self, args: Sequence[str], *rest: Any) -> None:
        """Override the method in which ``Popen`` starts the child and closes the child's ends of the pipes."""
        folder, environment = rest[4:6]
        # The pipes for stdin, stdout and stderr, each with the end to read from and the end to write to.
        pipes = rest[9:15]
        ends = (pipes[0], pipes[3], pipes[5])
        stdio = [end if end >= 0 else number for number, end in enumerate(ends)]
        command = json.dumps([*args[2:], str(folder), dict(environment)]).encode()
        try:
            self.pid = _fork_server().fork(command, stdio)
            self._child_created = True
        finally:
            self._close_pipe_fds(*pipes)  # type: ignore[attr-defined]


class _ForkServer:
    """The fork server: a Python process that has imported ``MODULES``, and forks on request."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._requests, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            number = theirs.fileno()
            self._process = subprocess.Popen(
                [sys.executable, "-m", "tests.support.processes.forked_process", str(number)], pass_fds=[number],
                stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
            )  # fmt: skip
        atexit.register(self.close)

    def fork(self, command: bytes, stdio: list[int]) -> int:
        """Start a child with these descriptors as its stdin, stdout and stderr. Return its pid."""
        # Become a subreaper, so that this process adopts the child. Otherwise ``Popen`` cannot wait for it, and reports
        # the exit code 0. The flag is set for each child, because a test may have cleared it.
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)
        with self._lock:
            socket.send_fds(self._requests, [command], stdio)
            answer = self._requests.recv(_PID_BYTES)
        assert answer, "the fork server has exited"
        return int.from_bytes(answer, "little")

    def close(self) -> None:
        self._requests.close()
        self._process.wait()


@cache
def _fork_server() -> _ForkServer:
    return _ForkServer()


def _serve(requests: socket.socket) -> list[Any]:
    """Double-fork for each request. Only the child returns, with its module, arguments, directory and environment."""
    while True:
        data, stdio, _, _ = socket.recv_fds(requests, _MAX_BYTES, 3)
        if not data:
            sys.exit()
        read_end, write_end = os.pipe()
        intermediate_pid = os.fork()
        if not intermediate_pid:
            intermediate_pid = os.getpid()
            pid = os.fork()
            if pid:
                os.write(write_end, pid.to_bytes(_PID_BYTES, "little"))
                os._exit(0)
            # Wait until the test process has adopted this child.
            while os.getppid() == intermediate_pid:
                os.sched_yield()
            for number, file in enumerate(stdio):
                os.dup2(file, number)
            _close(*stdio, read_end, write_end)
            requests.close()
            return list(json.loads(data))
        os.waitpid(intermediate_pid, 0)
        requests.send(os.read(read_end, _PID_BYTES))
        _close(*stdio, read_end, write_end)


def _close(*files: int) -> None:
    for file in files:
        os.close(file)


def _preload() -> None:
    """Import the modules, and inspect the request types, which takes half of the rest of a node's start."""
    for name in MODULES:
        import_module(name)
    from raftq_cluster.apis.verbs import VERBS
    from raftq_cluster.servers.http.requests import document_fields

    for verb in VERBS.values():
        document_fields(verb.request)


def _main() -> None:
    _preload()
    gc.freeze()  # keep the children's garbage collector from scanning the preloaded objects
    program, *arguments, folder, environment = _serve(socket.socket(fileno=int(sys.argv[1])))
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv[1:] = arguments
    runpy.run_module(program, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _main()
