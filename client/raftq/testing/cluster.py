"""Real nodes on this machine, for tests with partitions and crashes.

This drives ``raftqd dev --faults`` through its stdin and stdout. That process stops the nodes when its stdin ends, so a
killed test leaves none behind. It also runs the proxies, which therefore keep working while the test blocks.
"""

import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Self


class Partition:
    """A partition that is in effect. As a context manager, it gives ``node``, and heals *all* partitions at its end."""

    def __init__(self, node: str, heal: Callable[[], None]) -> None:
        self.node = node
        """The name of the isolated node, or the source of the cut."""
        self._heal = heal

    def __enter__(self) -> str:
        return self.node

    def __exit__(self, *_: object) -> None:
        self._heal()


class LocalCluster:
    """A context manager that runs an empty cluster of real nodes. It needs ``raftq[server]``, but not root.

    The nodes are named ``"n1"``, ``"n2"`` and so on. The name ``"leader"`` stands for the current leader, and waits for
    an election if necessary. Each method blocks until its fault is in effect, and raises ``RuntimeError`` if that is
    impossible. The methods are thread-safe: to keep an event loop running, call them with ``asyncio.to_thread``.

    Args:
        nodes: 3, 5 or 7.
        port: the HTTP port of the first node; that of each further node is 10 higher. 0 picks free ports.
    """

    def __init__(self, nodes: int = 3, *, port: int = 0) -> None:
        self._flags = [f"--nodes={nodes}", f"--http=127.0.0.1:{port}"]
        self._flags += ["--text=127.0.0.1:0", "--peer=127.0.0.1:0"]
        self._lock = threading.Lock()
        self._dev: _DevProcess | None = None

    def __enter__(self) -> Self:
        if self._dev is not None:
            raise RuntimeError("this LocalCluster is already running")
        self._dev = _DevProcess(self._flags)
        try:
            (self._url,) = self._dev.reply()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        dev, self._dev = self._running(), None
        dev.close()

    @property
    def url(self) -> str:
        """The HTTP URL that lists all nodes, in their order: ``http://HOST:PORT,HOST:PORT,...``."""
        self._running()
        return self._url

    def isolate(self, node: str = "leader", *, clients: bool = False) -> Partition:
        """Cut a node off from the other nodes, and with ``clients`` from all clients too."""
        (name,) = self._command("isolate", node, *(["clients"] if clients else []))
        return Partition(name, self.heal)

    def cut(self, source: str, target: str) -> Partition:
        """Stop the data from ``source`` to ``target``, in this direction only. Either may be ``"clients"``."""
        name, _ = self._command("cut", source, target)
        return Partition(name, self.heal)

    def heal(self) -> None:
        """End all partitions, and deliver the data that they have held back. Killed nodes stay down."""
        self._command("heal")

    def kill(self, node: str = "leader") -> str:
        """Kill a node with SIGKILL, and return its name."""
        (name,) = self._command("kill", node)
        return name

    def start(self, node: str) -> None:
        """Start a killed node again, with its data and its addresses."""
        self._command("start", node)

    def _command(self, *words: str) -> list[str]:
        for word in words:
            if not (isinstance(word, str) and word.isalnum()):
                raise RuntimeError(
                    f"no node is named {word!r}: use a name such as 'n1', or 'leader'"
                )
        with self._lock:
            dev = self._running()
            dev.send(" ".join(words))
            return dev.reply()

    def _running(self) -> "_DevProcess":
        if self._dev is None:
            raise RuntimeError("this LocalCluster is not running: use it in a with statement")
        return self._dev


class _DevProcess:
    """A running ``raftqd dev --faults``."""

    def __init__(self, flags: list[str]) -> None:
        self._log = tempfile.TemporaryFile()  # noqa: SIM115 - ``close`` closes it
        self._process = subprocess.Popen(  # noqa: S603 - runs this package
            # -P, because a module in the current directory must not hide one of the node's.
            [sys.executable, "-P", "-m", "raftq_cluster", "dev", "--faults", *flags],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._log,
            bufsize=0,
            start_new_session=True,  # Ctrl-C in a debugger must not stop the nodes
        )
        self._unread_replies = 1  # the first is "ready URL"

    def send(self, command: str) -> None:
        assert self._process.stdin is not None
        self._unread_replies += 1
        with suppress(BrokenPipeError):  # ``reply`` says why the process has ended
            self._process.stdin.write(f"{command}\n".encode())

    def reply(self) -> list[str]:
        """Return the last command's reply, without its first word. Skip the replies to interrupted calls."""
        assert self._process.stdout is not None
        line = b""
        while self._unread_replies:
            line = self._process.stdout.readline()
            self._unread_replies -= 1
        if not line:
            raise RuntimeError(
                f"raftqd dev ended with exit code {self._process.wait()}\n{self._read_log()}".strip()
            )
        word, _, rest = line.decode(errors="replace").strip().partition(" ")
        if word == "error:":
            raise RuntimeError(rest)
        return rest.split()

    def close(self) -> None:
        """Stop the nodes, and copy their errors to stderr."""
        with self._log, self._process:
            self._process.terminate()  # closing stdin would not do while a forked process has a copy of it
            self._process.wait()
            sys.stderr.write(self._read_log())

    def _read_log(self) -> str:
        self._log.seek(0)
        return self._log.read().decode(errors="replace")
