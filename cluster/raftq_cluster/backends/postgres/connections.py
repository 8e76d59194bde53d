"""Connect to the database, and translate the errors of its driver. No message contains a password."""

import os
from typing import Any, Final, NamedTuple

import asyncpg

from raftq_cluster.config import StartError
from raftq_cluster.config.settings import without_password

CONNECT_TIMEOUT_S: Final = 10.0
# Timeout of a statement. A slower one has lost its connection, or its commit waits for a standby that is down.
STATEMENT_S: Final = 7.0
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
        return await _open(database.dsn, options)
    except (*FAILURES, ValueError) as error:
        if isinstance(error, asyncpg.TargetServerAttributeNotMatched):
            raise StartError(_NO_PRIMARY) from error
        if type(error) is ValueError:  # the message may quote part of the password
            raise StartError(_INVALID_DSN) from None
        raise StartError(f"--postgres-dsn: cannot connect: {error_message(error)}") from error


async def _open(dsn: str, options: dict[str, Any]) -> asyncpg.Connection:
    connection = await asyncpg.connect(dsn, timeout=CONNECT_TIMEOUT_S, **options)
    # Servers before version 14 do not report the parameters by which asyncpg detects a read-only server, so ask them.
    needs_check = _SESSION_ATTRIBUTES in options and connection.get_server_version() < (14,)
    try:
        is_standby = needs_check and await connection.fetchval("SHOW transaction_read_only") == "on"
    except BaseException:
        connection.terminate()
        raise
    if is_standby:
        connection.terminate()
        raise asyncpg.TargetServerAttributeNotMatched(_NO_PRIMARY)
    return connection


def error_message(error: BaseException) -> str:
    """Return an error's message on one line and without passwords, or its class name if it has no message."""
    text = without_password(" ".join(str(error).split()).rstrip("."))
    return text or type(error).__name__
