"""Connect to the primary among the addresses of a connection string. No message contains a password."""

import asyncio
import os
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final, NamedTuple

import psycopg
from psycopg.conninfo import conninfo_attempts_async, conninfo_to_dict

from raftq_cluster.backends.postgres.driver import Connection
from raftq_cluster.config import StartError
from raftq_cluster.config.settings import without_password

# Timeout of a statement. A slower one has lost its connection, or its commit waits for a standby that is down.
STATEMENT_S: Final = 7.0
# The server ends a statement after this part of the node's timeout. A server process that waits does not notice a closed
# socket, so each retry would otherwise leave one behind. This never cancels a commit that waits for a standby.
_SERVER_SHARE: Final = 0.8
STAGGER_S: Final = 0.25  # the head start of each address over the next, as in RFC 8305
RETRY_S: Final = 0.5  # between attempts at an address that refuses, while another is silent
SCHEMA: Final = "raftq"
# These apply unless the user sets them. With the last four, the kernel closes a connection to a dead machine after 5 s.
_DEFAULTS: Final = {
    "target_session_attrs": "read-write",
    "connect_timeout": 5,
    "keepalives_idle": 2,
    "keepalives_interval": 1,
    "keepalives_count": 3,
    "tcp_user_timeout": 5000,
}

# The exceptions that mean a failure of the database, the connection or a statement. OSError includes TimeoutError.
FAILURES: Final = (OSError, UnicodeEncodeError, psycopg.Error)

# These end the session of a node that is frozen or cut off, and so release its locks and its connection slot. They must
# not reach a session that a pooler shares with others. A pooler tells its clients a process id of its own making.
_SET_SESSION: Final = """
DO $$ BEGIN IF pg_backend_pid() <> {pid} THEN
    RAISE EXCEPTION 'the connection goes through a pooler, so the node needs --postgres-poll';
END IF; END $$;
SET statement_timeout = {timeout_ms}; SET lock_timeout = 0; SET idle_in_transaction_session_timeout = '60s';
SET tcp_keepalives_idle = 10; SET tcp_keepalives_interval = 5; SET tcp_keepalives_count = 4; SET tcp_user_timeout = '30s'
"""

_INVALID_DSN: Final = (
    "--postgres-dsn is not a connection string: use 'host=HOST user=USER dbname=NAME', or"
    " postgresql://USER@HOST:PORT/NAME with percent-encoded special characters in the password"
)
_NO_PRIMARY: Final = (
    "--postgres-dsn: none of its servers accepts writes (each is a standby, or has default_transaction_read_only"
    " on); name the primary, or all hosts"
)


class Database(NamedTuple):
    """The address of the database, and how to use it."""

    dsn: str
    schema: str = SCHEMA
    listens: bool = True  # False: no LISTEN or other session state, as behind PgBouncer
    # A statement that takes longer raises TimeoutError. None means no timeout.
    statement_s: float | None = STATEMENT_S
    application_name: str = "raftqd"  # unless the user sets one

    @property
    def server_timeout_ms(self) -> int:
        """The time after which the server ends a statement; 0 means never."""
        return int((self.statement_s or 0) * _SERVER_SHARE * 1000)


async def connect(database: Database) -> Connection:
    """Open a connection.

    Raises:
        StartError: the connection string is invalid, or each server is unreachable, read-only, or refuses.
    """
    try:
        options = await asyncio.to_thread(_options, database)
        opened = await _first_to_accept(await conninfo_attempts_async(options))
        pid, timeout_ms = opened.info.backend_pid, database.server_timeout_ms
        connection = Connection(
            opened, database.statement_s, timeout_ms, has_session=database.listens
        )
        if database.listens and database.statement_s is not None:
            await connection.execute(_SET_SESSION.format(pid=pid, timeout_ms=timeout_ms))
    except (*FAILURES, UnicodeError) as error:
        raise StartError(f"--postgres-dsn: cannot connect: {error_message(error)}") from error
    return connection


def _options(database: Database) -> dict[str, Any]:
    """Return libpq's options from the connection string, the service file, the environment and our defaults. Blocks."""
    try:
        given = conninfo_to_dict(database.dsn)
    except psycopg.ProgrammingError as error:  # its message can quote any part of the string
        has_password = without_password(database.dsn) != database.dsn
        cause = "" if has_password else f" ({error_message(error)})"
        raise StartError(_INVALID_DSN + cause) from None
    # An unescaped "/" or "@" turns part of a password into the port or the host, which errors would quote.
    if re.search(r"[^\d, ]", str(given.get("port", ""))) or re.search(
        "[^,]@", str(given.get("host"))
    ):
        raise StartError(_INVALID_DSN)
    inherited = psycopg.pq.Conninfo.get_defaults()
    if "service" in given:  # libpq reads its file only when it begins to connect
        begun = psycopg.pq.PGconn.connect_start(database.dsn.encode())
        inherited = begun.info
        begun.finish()
    chosen = {
        option.keyword.decode(): os.fsdecode(option.val)
        for option in inherited
        if option.val and option.val != option.compiled
        if option.keyword.decode() in {"host", "hostaddr", "port", *_DEFAULTS}
    }
    fixed = {"fallback_application_name": database.application_name, "client_encoding": "UTF8"}
    return {**_DEFAULTS, **chosen, **given, **fixed}


async def _first_to_accept(addresses: Sequence[dict[str, Any]]) -> psycopg.AsyncConnection[Any]:
    """Try all addresses concurrently, until one accepts or each has failed.

    libpq tries them in turn, so a silent one would delay every connection by ``connect_timeout``. An address that
    refuses is tried again meanwhile, because it may be a standby that is being promoted.
    """
    opened: list[psycopg.AsyncConnection[Any]] = []
    errors: dict[int, str] = {}

    async def keep_trying(number: int) -> None:
        await asyncio.sleep(number * STAGGER_S)
        while True:
            try:
                return opened.append(await psycopg.AsyncConnection.connect(**addresses[number]))
            except psycopg.Error as error:
                errors[number] = error_message(error).removeprefix("connection failed: ")
            if len(errors) == len(addresses):
                return None
            await asyncio.sleep(RETRY_S)

    attempts = [asyncio.create_task(keep_trying(number)) for number in range(len(addresses))]
    try:
        ended, _ = await asyncio.wait(attempts, return_when=asyncio.FIRST_COMPLETED)
        ended.pop().result()
        if opened:
            return opened.pop(0)
    finally:
        for attempt in attempts:
            attempt.cancel()
        for spare in opened:
            spare.pgconn.finish()
    if all("read-only" in error for error in errors.values()):
        raise StartError(_NO_PRIMARY)
    raise ConnectionError("; ".join(errors[number] for number in sorted(errors)))


class Session:
    """A connection that tasks take turns to use. ``open_connection`` is called at first, and after it was closed."""

    def __init__(self, open_connection: Callable[[], Awaitable[Connection]]) -> None:
        self._open_connection = open_connection
        self._connection: Connection | None = None
        self._lock = asyncio.Lock()

    @asynccontextmanager
    async def use(self) -> AsyncIterator[Connection]:
        async with self._lock:
            if self._connection is None or self._connection.is_closed:
                self._connection = await self._open_connection()
            yield self._connection

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()


def error_message(error: BaseException) -> str:
    """Return an error's message on one line and without passwords, or its class name if it has no message."""
    text = without_password(" ".join(str(error).split()).rstrip("."))
    if not text and isinstance(error, TimeoutError):
        return "the server does not respond"
    return text or type(error).__name__
