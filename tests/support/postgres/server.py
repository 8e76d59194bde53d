"""A PostgreSQL server for tests: the external one in ``RAFTQ_TEST_PG_DSN``, or else a temporary one on loopback.

    server = shared_server()             # one per test process, stopped when that exits
    async with fresh_schema(server) as place: ...

The binaries come from the folder ``RAFTQ_TEST_PG_BIN``, or else from the system. Without them, the tests are skipped,
or fail in CI. The server runs as an ordinary user, since it refuses to run as root.
"""

import asyncio
import atexit
import ctypes
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import cache
from itertools import count
from pathlib import Path
from typing import Any, Final

import psycopg

from free_ports import free_ports
from raftq_cluster.backends.postgres import connections, schema
from raftq_cluster.backends.postgres.connections import Database
from tests.support import requirements
from tests.support.seeded.world import use_real_time

DSN_VARIABLE: Final = "RAFTQ_TEST_PG_DSN"
BINARIES_VARIABLE: Final = "RAFTQ_TEST_PG_BIN"
START_S: Final = 300.0  # long enough for a busy machine
STOP_S: Final = 120.0
# If the tests run as root, the server runs as the first of these users that exists.
USERS: Final = ("postgres", "nobody")
# Settings for a fast, small server. Without fsync, only a crash of the whole machine can lose data. JIT is off because
# it loads LLVM at its first use, which takes twice as long as the rest of a typical test.
FAST: Final = {"fsync": "off", "full_page_writes": "off", "shared_buffers": "64MB", "jit": "off"}
_PR_SET_PDEATHSIG: Final = 1
_EMPTY: Final = """
DELETE FROM raftq.log; DELETE FROM raftq.snapshot; DELETE FROM raftq.inbox; DELETE FROM raftq.member;
DELETE FROM raftq.history; DELETE FROM raftq.history_stats; DELETE FROM raftq.history_deletions;
UPDATE raftq.history_coverage SET coverage = '{}';
DELETE FROM raftq.value; DELETE FROM raftq.unused_value; DELETE FROM raftq.queue_stats;
UPDATE raftq.queue_stats_version SET updated_at = 'epoch';
DELETE FROM raftq.rejected; DELETE FROM raftq.permission;
UPDATE raftq.store SET max_value_bytes = DEFAULT, is_full = DEFAULT, full_prefixes = DEFAULT;
"""
_numbers = count(1)
_free: dict[str, list[str]] = {}  # the schemas that can be reused, by the server's DSN
_control: dict[str, psycopg.Connection[Any]] = {}  # the connection that empties schemas, by server
# mutmut forks a process for each mutant, which must not inherit a schema that an earlier one has damaged.
os.register_at_fork(after_in_child=_free.clear)
os.register_at_fork(after_in_child=_control.clear)


def find_binaries() -> Path:
    """Return the folder with ``initdb`` and ``postgres``. ``RAFTQ_TEST_PG_BIN`` overrides the search."""
    if os.environ.get(BINARIES_VARIABLE):
        return Path(os.environ[BINARIES_VARIABLE])
    found = sorted(
        (path for path in Path("/usr/lib/postgresql").glob("*/bin") if (path / "initdb").exists()),
        key=lambda path: int(path.parent.name) if path.parent.name.isdigit() else 0,
    )
    if found:
        return found[-1]
    initdb = shutil.which("initdb")
    if initdb:
        return Path(initdb).resolve().parent
    return requirements.missing(
        f"PostgreSQL or {DSN_VARIABLE}", "sudo scripts/lib/install-postgresql"
    )


class PostgresServer:
    """A server in a folder of its own.

    Args:
        settings: parameters of postgresql.conf; by default ``FAST``.
        binaries: where ``initdb`` and ``postgres`` are.
    """

    def __init__(
        self, settings: dict[str, str] | None = None, binaries: Path | None = None
    ) -> None:
        self._binaries = binaries or find_binaries()
        self.settings = FAST if settings is None else settings
        self._run_as = _user_options()
        self.folder = Path(tempfile.mkdtemp(prefix="raftq-pg-", dir="/tmp"))
        self.port = free_ports(1)[0]
        self._child: subprocess.Popen[bytes] | None = None
        if "user" in self._run_as:
            os.chown(self.folder, self._run_as["user"], self._run_as["group"])

    @property
    def dsn(self) -> str:
        return f"postgresql://raftq@127.0.0.1:{self.port}/postgres"

    @property
    def pid(self) -> int:
        assert self._child is not None
        return self._child.pid

    def start(self) -> "PostgresServer":
        data = self.folder / "data"
        if not data.exists():
            self.run(
                "initdb", "--pgdata", str(data), "--username", "raftq", "--auth", "trust", "--encoding", "UTF8",
                "--no-locale", "--no-sync",
            )  # fmt: skip
        options = {
            "listen_addresses": "127.0.0.1",
            "port": str(self.port),
            "unix_socket_directories": str(self.folder),
            "max_connections": "60",
            **self.settings,
        }
        words = [word for name, value in options.items() for word in ("-c", f"{name}={value}")]
        with (self.folder / "server.log").open("ab") as log:
            self._child = subprocess.Popen(
                [str(self._binaries / "postgres"), "-D", str(data), *words],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.folder,
                preexec_fn=_die_with_parent,  # noqa: PLW1509 - the function takes no locks
                **self._run_as,
            )
        self._wait()
        return self

    def kill(self) -> None:
        """Kill the postmaster with SIGKILL. Its child processes notice that, and exit by themselves."""
        if self._child is not None:
            self._child.kill()
            self._child.wait(STOP_S)
            self._child = None

    def crash(self) -> None:
        """Shut down immediately, without a checkpoint, so that the next start must recover from the WAL."""
        if self._child is not None:
            self._child.send_signal(signal.SIGQUIT)
            self._child.wait(STOP_S)
            self._child = None

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Stop all server processes during the block, as in a paused VM. Their sockets still accept data."""
        # Stop the postmaster first, so that it neither starts nor reaps a child meanwhile.
        os.kill(self.pid, signal.SIGSTOP)
        pids = [self.pid]
        try:
            # Find the children by their parent's pid, because each has its own process group.
            for stat in Path("/proc").glob("[0-9]*/stat"):
                with suppress(OSError):  # the process has ended
                    _state, parent, *_ = stat.read_bytes().rpartition(b")")[2].split()
                    if int(parent) == self.pid:
                        os.kill(pid := int(stat.parent.name), signal.SIGSTOP)
                        pids.append(pid)
            yield
        finally:
            for pid in reversed(pids):
                os.kill(pid, signal.SIGCONT)

    def stop(self) -> None:
        if self._child is not None:
            self._child.send_signal(signal.SIGINT)
            self._child.wait(STOP_S)
            self._child = None

    def remove(self) -> None:
        self.crash()
        shutil.rmtree(self.folder, ignore_errors=True)

    def run(self, program: str, *words: str) -> None:
        """Run one of PostgreSQL's programs as the server's user, in the server's folder."""
        done = subprocess.run(
            [str(self._binaries / program), *words],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=False,
            cwd=self.folder,
            timeout=START_S,
            **self._run_as,
        )
        assert done.returncode == 0, (done.stdout + done.stderr).decode(errors="replace")

    def _wait(self) -> None:
        """Poll with ``pg_isready`` until the server accepts connections."""
        deadline = time.monotonic() + START_S
        ready = [str(self._binaries / "pg_isready"), "-q", "-h", "127.0.0.1", "-p", str(self.port)]
        while time.monotonic() < deadline:
            assert self._child is not None
            if self._child.poll() is not None:
                break
            if subprocess.run(ready, check=False, stdin=subprocess.DEVNULL).returncode == 0:
                return
            time.sleep(0.02)
        raise AssertionError(f"PostgreSQL did not start:\n{self.log()}")

    def log(self) -> str:
        return (self.folder / "server.log").read_text("utf-8", errors="replace")[-20_000:]


class ForeignServer:
    """An external server, which the tests never stop or crash."""

    def __init__(self, dsn: str) -> None:
        self.dsn = dsn

    def crash(self) -> None:
        """Do nothing, because the tests do not own this server."""

    def start(self) -> "ForeignServer":
        return self


Server = PostgresServer | ForeignServer


def shared_server() -> Server:
    """The server of this test process, started at the first call. The calling test continues on real time.

    Call it in the main thread: the server ends with the thread that started it.
    """
    requirements.refuse_in_quick_tier("PostgreSQL")
    use_real_time()
    return _start_shared_server()


@cache
def _start_shared_server() -> Server:
    dsn = os.environ.get(DSN_VARIABLE, "")
    if dsn:
        return ForeignServer(dsn)
    server = PostgresServer()
    atexit.register(server.remove)
    return server.start()


@asynccontextmanager
async def fresh_schema(server: Server, *, listens: bool = True) -> AsyncIterator[Database]:
    """Yield an empty schema. It is reused afterwards, because emptying a schema is faster than creating one."""
    name = await _taken_schema(server)
    yield Database(server.dsn, name, listens)
    _free[server.dsn].append(name)


@contextmanager
def fresh_flags(server: Server) -> Iterator[tuple[str, ...]]:
    """Yield the ``raftqd`` flags that select an empty schema. This is ``fresh_schema`` for synchronous tests."""
    name = asyncio.run(_taken_schema(server))
    yield "--backend", "postgres", "--postgres-dsn", server.dsn, "--postgres-schema", name
    _free[server.dsn].append(name)


async def _taken_schema(server: Server) -> str:
    names = _free.setdefault(server.dsn, [])
    if names:
        name = names.pop()
        _empty(server.dsn, name)
        return name
    name = f"raftq_t{os.getpid()}_{next(_numbers)}"
    connection = await connections.connect(Database(server.dsn))
    try:
        await connection.execute(f"DROP SCHEMA IF EXISTS {name} CASCADE")
        await schema.migrate(connection, name, init=True)
    finally:
        connection.close()
    return name


def _empty(dsn: str, name: str) -> None:
    """Delete all rows of a schema. All tests share one connection for this, because a new one is much slower."""
    sql = schema.in_schema(_EMPTY, name).encode()
    # Fall through if there is no connection yet, or if a test has crashed the server since.
    with suppress(KeyError, psycopg.OperationalError):
        _control[dsn].execute(sql)
        return
    _control[dsn] = psycopg.connect(dsn, autocommit=True)
    atexit.register(_control[dsn].close)
    _control[dsn].execute(sql)


def server_user() -> str:
    """Return the user that runs a server if the tests run as root."""
    for name in USERS:
        with suppress(KeyError):
            return pwd.getpwnam(name).pw_name
    raise AssertionError("PostgreSQL does not run as root, and there is no other user")


def _user_options() -> dict[str, Any]:
    """Return the ``subprocess`` arguments that drop root's privileges, or none for an ordinary user."""
    if os.getuid() != 0:
        return {}
    entry = pwd.getpwnam(server_user())
    return {"user": entry.pw_uid, "group": entry.pw_gid, "extra_groups": []}


def _die_with_parent() -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGQUIT)
