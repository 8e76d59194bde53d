"""Connect to the database, and translate the errors of its driver. No message contains a password."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final, NamedTuple

import asyncpg

from raftq_cluster.config import StartError
from raftq_cluster.config.settings import without_password

CONNECT_TIMEOUT_S: Final = 10.0
# Timeout of a statement. A slower one has lost its connection, or its commit waits for a standby that is down.
STATEMENT_S: Final = 7.0
# The server ends a statement after this part of the node's timeout. A server process that waits does not notice a closed
# socket, so each retry would otherwise leave one behind. This never cancels a commit that waits for a standby.
_SERVER_SHARE: Final = 0.8
_SESSION_ATTRIBUTES: Final = "target_session_attrs"
_SESSION_ATTRIBUTES_VARIABLE: Final = "PGTARGETSESSIONATTRS"
SCHEMA: Final = "raftq"

# The exceptions that mean a failure of the database or the connection. InternalClientError is included, because asyncpg
# raises it for a connection that was closed while idle.
FAILURES: Final = (
    OSError,
    asyncpg.PostgresError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,
)


# These end the session of a node that is frozen or cut off, and so release its locks and its connection slot. They must
# not reach a session that a pooler shares with others. A pooler tells its clients a process id of its own making.
_SET_SESSION: Final = """
DO $$ BEGIN IF pg_backend_pid() <> {pid} THEN
    RAISE EXCEPTION 'the connection goes through a pooler, so the node needs --postgres-poll';
END IF; END $$;
SET statement_timeout = {timeout_ms}; SET lock_timeout = 0; SET idle_in_transaction_session_timeout = '60s';
SET tcp_keepalives_idle = 10; SET tcp_keepalives_interval = 5; SET tcp_keepalives_count = 4; SET tcp_user_timeout = '30s'
"""
_BEGIN: Final = """
BEGIN {mode}; SET LOCAL statement_timeout = {timeout_ms}; SET LOCAL lock_timeout = 0;
SET LOCAL idle_in_transaction_session_timeout = '{idle_s}s'
"""

_INVALID_DSN: Final = (
    "--postgres-dsn is not a database URL: use postgresql://USER@HOST:PORT/NAME, with percent-encoded"
    " special characters in the password"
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

    @property
    def server_timeout_ms(self) -> int:
        """The time after which the server ends a statement; 0 means never."""
        return int((self.statement_s or 0) * _SERVER_SHARE * 1000)


async def connect(database: Database) -> asyncpg.Connection:
    """Open a connection.

    Raises:
        StartError: the server is unreachable, read-only, or refuses the connection.
    """
    options: dict[str, Any] = {"command_timeout": database.statement_s}
    if _SESSION_ATTRIBUTES not in database.dsn and _SESSION_ATTRIBUTES_VARIABLE not in os.environ:
        options[_SESSION_ATTRIBUTES] = "read-write"  # of several hosts, choose the primary
    # A transaction pooler can run each transaction on another server connection, so prepared statements cannot be
    # cached.
    if not database.listens:
        options["statement_cache_size"] = 0
    try:
        return await _open(database, options)
    except (*FAILURES, ValueError) as error:
        if isinstance(error, asyncpg.TargetServerAttributeNotMatched):
            raise StartError(_NO_PRIMARY) from error
        if type(error) is ValueError:  # the message may quote part of the password
            raise StartError(_INVALID_DSN) from None
        raise StartError(f"--postgres-dsn: cannot connect: {error_message(error)}") from error


async def _open(database: Database, options: dict[str, Any]) -> asyncpg.Connection:
    connection = await asyncpg.connect(database.dsn, timeout=CONNECT_TIMEOUT_S, **options)
    # Servers before version 14 do not report the parameters by which asyncpg detects a read-only server, so ask them.
    needs_check = _SESSION_ATTRIBUTES in options and connection.get_server_version() < (14,)
    try:
        if database.listens and database.statement_s is not None:
            pid, timeout_ms = connection.get_server_pid(), database.server_timeout_ms
            await connection.execute(_SET_SESSION.format(pid=pid, timeout_ms=timeout_ms))
        is_standby = needs_check and await connection.fetchval("SHOW transaction_read_only") == "on"
    except BaseException:
        connection.terminate()
        raise
    if is_standby:
        connection.terminate()
        raise asyncpg.TargetServerAttributeNotMatched(_NO_PRIMARY)
    return connection


@asynccontextmanager
async def transaction(
    connection: asyncpg.Connection, database: Database, mode: str = "", idle_s: int = 60
) -> AsyncIterator[None]:
    """Run a transaction with the server-side timeouts, and without session state, so that it works behind a pooler.

    ``mode`` follows ``BEGIN``. The server ends the session if the node pauses for ``idle_s``. After an error, close the
    connection: nothing is rolled back, because that could wait for the database again.
    """
    timeout_ms = database.server_timeout_ms
    await connection.execute(_BEGIN.format(mode=mode, timeout_ms=timeout_ms, idle_s=idle_s))
    yield
    await connection.execute("COMMIT")


def error_message(error: BaseException) -> str:
    """Return an error's message on one line and without passwords, or its class name if it has no message."""
    text = without_password(" ".join(str(error).split()).rstrip("."))
    if not text and isinstance(error, TimeoutError):
        return "the server does not respond"
    return text or type(error).__name__
