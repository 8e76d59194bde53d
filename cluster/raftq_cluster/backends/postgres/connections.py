"""Connect to the primary with the newest log among a connection string's hosts. Errors never show the password."""

import asyncio
import os
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, NamedTuple, Self, TypeAlias

import psycopg
from psycopg.conninfo import conninfo_attempts_async, conninfo_to_dict

from raftq.safe_text.passwords import mask_credentials, without_password
from raftq_cluster.backends.postgres.driver import SET_PARAMETERS, Connection
from raftq_cluster.config import StartError
from raftq_cluster.config.settings import Settings, is_loopback

# The node's timeout for one SQL statement. If it is reached, the connection is probably lost, or the commit is waiting
# for a standby that is down.
STATEMENT_S: Final = 7.0
# The server's statement timeout, as a fraction of ``STATEMENT_S``. The server needs its own timeout, because a blocked
# server process does not notice that the node has closed the socket. Without that timeout, each retry would leave a
# blocked process behind. Note that the server does not apply the timeout to a commit that waits for a standby.
_SERVER_SHARE: Final = 0.8
# A node tries all of the database's addresses at once. After finding a usable server, the node waits up to this long
# for the other servers, because one of them may have a newer log.
WAIT_S: Final = 5.0
# The pause before a failed address is tried again. Retries stop, at the latest, once every address has either connected
# or failed.
RETRY_S: Final = 0.5
SCHEMA: Final = "raftq"
# Names that are safe in SQL without quotes. The database itself refuses reserved words, such as "user".
SCHEMA_NAME: Final = re.compile(r"[a-z_][a-z0-9_]{0,62}")
# Default connection options. With the last four, the kernel closes a connection to a dead machine after 5 s.
_DEFAULTS: Final = {
    "connect_timeout": 5,
    "keepalives_idle": 2,
    "keepalives_interval": 1,
    "keepalives_count": 3,
    "tcp_user_timeout": 5000,
}

# The exceptions that mean a failure of the database, the connection or a statement. OSError includes TimeoutError.
FAILURES: Final = (OSError, UnicodeEncodeError, psycopg.Error)

# These timeouts end the session of a frozen or disconnected node, to free the session's locks and connection slot. The
# timeouts must not be set if a pooler shares the session with other clients. So the first statement checks for a
# pooler. It compares the server's real process id with ``pid``, the id that the node was told when it connected. The
# two differ behind a pooler, because a pooler reports a made-up id to its clients.
_SET_SESSION: Final = """
DO $$ BEGIN IF pg_backend_pid() <> {pid} THEN
    RAISE EXCEPTION 'the connection goes through a pooler, so the node needs --postgres-poll';
END IF; END $$;
{set_parameters}; SET idle_in_transaction_session_timeout = '60s';
SET tcp_keepalives_idle = 10; SET tcp_keepalives_interval = 5; SET tcp_keepalives_count = 4; \
SET tcp_user_timeout = '30s'
"""

# Asks the server whether it is read-only. libpq's ``target_session_attrs`` is not enough: it trusts the startup
# parameters, and PgBouncer keeps reporting a standby's parameters after the standby is promoted.
_HELLO: Final = """
SELECT current_setting('transaction_read_only')::boolean,
    EXISTS (SELECT FROM pg_tables WHERE schemaname = $1 AND tablename = 'log') AND EXISTS (
        SELECT FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace \
WHERE nspname = $1 AND proname = 'check_server')
"""
_RANK: Final = (
    "SELECT epoch, server <> {schema}.server() FROM {schema}.log ORDER BY index DESC LIMIT 1"
)

_INVALID_DSN: Final = (
    "--postgres-dsn is not a connection string: use 'host=HOST user=USER dbname=NAME', or"
    " postgresql://USER@HOST:PORT/NAME with percent-encoded special characters in the password"
)
_TLS_ADVICE: Final = (
    "a database on another machine needs TLS; if the network is trusted, add sslmode=disable to the connection string,"
    " or pass --insecure"
)
_READ_ONLY: Final = "the server is read-only"
_NO_PRIMARY: Final = (
    "--postgres-dsn: none of its servers accepts writes (each is a standby, or has default_transaction_read_only"
    " on); name the primary, or all hosts"
)

Address: TypeAlias = dict[str, Any]  # libpq's options for one address of one host
_Check: TypeAlias = Callable[[Connection], Awaitable[None]]


class Database(NamedTuple):
    """The address of the database, and how to use it."""

    dsn: str
    schema: str = SCHEMA
    # False if the node must not use LISTEN or other session state, for example behind PgBouncer.
    listens: bool = True
    # A statement that takes longer raises TimeoutError. None means no timeout.
    statement_s: float | None = STATEMENT_S
    application_name: str = "raftqd"  # used unless the user sets an application name
    insecure: bool = False  # True if other machines need no TLS

    @classmethod
    def for_node(cls, settings: Settings) -> Self:
        """Return the database of a node with these settings."""
        return cls(
            settings.postgres_dsn,
            settings.postgres_schema,
            listens=not settings.postgres_poll,
            insecure=settings.insecure,
        )

    @classmethod
    def for_command(cls, settings: Settings) -> Self:
        """Return the database for a subcommand, which has no timeout, and leaves no session state in a pooler."""
        return cls.for_node(settings)._replace(listens=False, statement_s=None)

    @property
    def server_timeout_ms(self) -> int:
        """The time after which the server ends a statement; 0 means never."""
        return int((self.statement_s or 0) * _SERVER_SHARE * 1000)


class UnfinishedRestoreError(StartError):
    """The schema is incomplete, as it is while a dump is being restored."""


class Rank(NamedTuple):
    """Orders servers by how new their log is. A greater rank means a newer log."""

    # The epoch of the last log entry; 0 if the log is empty. The epoch increases with each change of the primary.
    epoch: int = 0
    # True if another server wrote the last entry. This server has then taken over, so it outranks the old primary with
    # the same epoch.
    is_promoted: bool = False


class Host(NamedTuple):
    """A database server that is writable and that the caller's check has accepted, with an open connection to it."""

    address: Address
    rank: Rank
    connection: Connection


async def connect(database: Database) -> Connection:
    """Connect to the writable server with the newest log, whatever the state of its schema.

    Raises:
        StartError: the connection string is invalid, or no server can be used. A server cannot be used if it is
            unreachable, is read-only, or refuses the connection.
    """
    return (await newest_host(database, lambda _: asyncio.sleep(0), WAIT_S)).connection


async def connect_to(database: Database, address: Address) -> Connection:
    """Connect to one address. Raises ``FAILURES``."""
    opened = await _open(address, insecure=database.insecure)
    pid = opened.info.backend_pid
    timeout_ms = database.server_timeout_ms
    connection = Connection(opened, database.statement_s, timeout_ms, has_session=database.listens)
    if database.listens:
        set_parameters = SET_PARAMETERS.format(timeout_ms=timeout_ms, is_local=False)
        await connection.execute(_SET_SESSION.format(pid=pid, set_parameters=set_parameters))
    return connection


async def _open(address: Address, *, insecure: bool) -> psycopg.AsyncConnection[Any]:
    """Connect with libpq. Its default falls back to plain text, so require TLS unless the user has chosen a mode."""
    # With ``sslrootcert=system``, libpq's default is verify-full.
    has_mode = "sslmode" in address or address.get("sslrootcert") == "system"
    if insecure or has_mode or _is_local(address):
        return await psycopg.AsyncConnection.connect(**address)
    try:
        return await psycopg.AsyncConnection.connect(**address, sslmode="require")
    except psycopg.OperationalError as error:
        if not re.search("SSL|certificate|private key", str(error)):  # libpq has no codes for these
            raise
        raise psycopg.OperationalError(f"{error_message(error)} ({_TLS_ADVICE})") from None


def _is_local(address: Address) -> bool:
    """Return whether an address is a loopback address or a Unix socket, which is libpq's default."""
    host: str = address.get("hostaddr") or address.get("host") or "/"
    return host.startswith(("/", "@")) or is_loopback(host)


async def newest_host(
    database: Database, check: _Check, wait_s: float, skipped: Address | None = None
) -> Host:
    """Return the writable host with the newest log. In a tie, the first host wins.

    Args:
        database: the database and the schema.
        check: raises ``StartError`` or one of ``FAILURES`` if a host cannot be used. If the newest host fails this
            check, the search fails. It does not fall back to a host with an older log.
        wait_s: how long to wait for the other addresses after the first has passed ``check``.
        skipped: an address not to try.

    Raises:
        StartError: the connection string is invalid, no writable host accepts a connection, or the host with the newest
            log fails ``check``.
    """
    try:
        addresses = await conninfo_attempts_async(await asyncio.to_thread(_options, database))
    except (*FAILURES, UnicodeError) as error:
        raise _cannot_connect(database.dsn, error_message(error)) from None
    attempts = [_Attempt(address) for address in addresses if address != skipped]
    try:
        await _try_all(attempts, database, check, wait_s)
        ranked = [attempt for attempt in attempts if attempt.rank is not None]
        best = max(
            ranked, key=lambda attempt: (attempt.rank, attempt.connection is not None), default=None
        )
        if best is None or best.rank is None or best.connection is None:
            raise _search_error(database.dsn, attempts, best)
        connection, best.connection = best.connection, None
        return Host(best.address, best.rank, connection)
    finally:
        for attempt in attempts:
            if attempt.connection is not None:
                attempt.connection.close()


class _Attempt:
    """The result of the latest attempt to connect to one address."""

    def __init__(self, address: Address) -> None:
        self.address = address
        self.rank: Rank | None = None  # set if the server is writable
        # The open connection; set only if the server is writable and ``check`` has accepted it.
        self.connection: Connection | None = None
        # The message of the failure. The exception would be in a reference cycle, through its traceback.
        self.error = ""
        self.is_restore_unfinished = False

    async def run(self, database: Database, check: _Check) -> None:
        connection = rank = None
        try:
            connection = await connect_to(database, self.address)
            self.rank = rank = await _rank_of(connection, database.schema)
            await check(connection)
            self.connection = connection
            self.error = ""
            connection = None
        except (*FAILURES, UnicodeError, StartError) as error:
            self.rank = rank
            self.error = error_message(error)
            self.is_restore_unfinished = isinstance(error, UnfinishedRestoreError)
        finally:
            if connection is not None:
                connection.close()


async def _rank_of(connection: Connection, schema: str) -> Rank:
    """Return a server's ``Rank``, which says how new its log is. Raise ``StartError`` if the server is read-only."""
    ((is_read_only, has_log),) = await connection.fetch(_HELLO, schema)
    if is_read_only:
        raise StartError(_READ_ONLY)
    rows = (
        await connection.fetch(_RANK.format(schema=schema))
        if has_log and SCHEMA_NAME.fullmatch(schema)
        else ()
    )
    return Rank(*rows[0]) if rows else Rank()


async def _try_all(
    attempts: list[_Attempt], database: Database, check: _Check, wait_s: float
) -> None:
    """Try all addresses concurrently. Stop when all have answered, or ``wait_s`` after the first passes ``check``.

    libpq alone would try the addresses in turn, so an unresponsive address would delay every connection by
    ``connect_timeout``. An address that has failed is retried during the wait, because it may be a standby that is
    being promoted.
    """
    loop = asyncio.get_running_loop()

    async def keep_trying(attempt: _Attempt) -> None:
        while True:
            await attempt.run(database, check)
            if not deadline.expired():
                if all(other.connection or other.error for other in attempts):
                    deadline.reschedule(loop.time())
                elif attempt.connection and deadline.when() is None:
                    deadline.reschedule(loop.time() + wait_s)
            if attempt.connection:
                return
            await asyncio.sleep(RETRY_S)

    with suppress(TimeoutError):
        async with asyncio.timeout(None) as deadline, asyncio.TaskGroup() as group:
            for attempt in attempts:
                group.create_task(keep_trying(attempt))


def _search_error(dsn: str, attempts: list[_Attempt], best: _Attempt | None) -> StartError:
    """Return the error that explains why no host can be used.

    ``best`` is the writable host with the newest log, which the caller's check has rejected. It is None if no writable
    host was found.
    """
    errors = {attempt: attempt.error for attempt in attempts if attempt.error}
    if set(errors.values()) == {_READ_ONLY}:
        return StartError(_NO_PRIMARY)
    text = "; ".join(
        f"{attempt.address.get('host')}:{attempt.address.get('port', 5432)}: {error}"
        # Prefix the error with its host, except for "connection failed" messages, which already name the host.
        if len(attempts) > 1 and not error.startswith("connection failed: ")
        else error.removeprefix("connection failed: ")
        for attempt, error in errors.items()
    )
    if best is None:
        return _cannot_connect(dsn, text)
    return (UnfinishedRestoreError if best.is_restore_unfinished else StartError)(text)


def _cannot_connect(dsn: str, reason: str) -> StartError:
    # An "@" in the database's name is valid, but it can also be the end of a password with an unescaped "/".
    if re.match(r"\w+://[^/?]*/[^?]*@", dsn):
        reason = mask_credentials(reason, dsn)
    return StartError(f"--postgres-dsn: cannot connect: {reason}")


def parse_dsn(dsn: str) -> dict[str, Any]:
    """Return the options in a connection string, or raise a ``StartError`` that quotes no part of it."""
    try:
        given = conninfo_to_dict(dsn)
    except psycopg.ProgrammingError:  # hide libpq's message, which can quote the password
        raise StartError(_INVALID_DSN) from None
    # An unescaped "/", "@" or ";" can make part of the password parse as the port or host. Connection errors would
    # then reveal that part, so reject such strings here.
    has_bad_port = re.search(r"[^\d, ]", str(given.get("port", "")))
    has_bad_host = re.search("[^,]@|;", str(given.get("host")))
    if has_bad_port or has_bad_host:
        raise StartError(_INVALID_DSN)
    return given


def _options(database: Database) -> dict[str, Any]:
    """Return libpq's options from the connection string, the service file, the environment and our defaults. Blocks."""
    given = parse_dsn(database.dsn)
    inherited = psycopg.pq.Conninfo.get_defaults()
    # libpq reads the service file only when it begins to connect, so start a connection just to get its options.
    if "service" in given:
        begun = psycopg.pq.PGconn.connect_start(database.dsn.encode())
        inherited = begun.info
        begun.finish()
    chosen = {
        option.keyword.decode(): os.fsdecode(option.val)
        for option in inherited
        if option.val and (option.val != option.compiled or _is_in_environment(option))
        if option.keyword.decode() in {"host", "hostaddr", "port", "sslmode", *_DEFAULTS}
    }
    fixed = {
        "fallback_application_name": database.application_name,
        "client_encoding": "UTF8",
        "target_session_attrs": "any",
    }
    return {**_DEFAULTS, **chosen, **given, **fixed}


def _is_in_environment(option: psycopg.pq.ConninfoOption) -> bool:
    return os.fsdecode(option.envvar or b"") in os.environ


class Session:
    """A connection that asyncio tasks use one at a time. It is opened on first use, and reopened if it was closed."""

    def __init__(self, open_connection: Callable[[], Awaitable[Connection]]) -> None:
        self._open_connection = open_connection
        self._connection: Connection | None = None
        self._lock = asyncio.Lock()

    @property
    def is_open(self) -> bool:
        return self._connection is not None and not self._connection.is_closed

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
