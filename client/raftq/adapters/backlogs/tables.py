"""Read the jobs that wait in the tables of Taskmaster (PostgreSQL) and PerfectQueue (MySQL)."""

import gzip
import hashlib
import json
from collections.abc import Iterator
from typing import Any, Final
from urllib.parse import unquote, urlsplit

from raftq.adapters.backlogs.importer import PendingTask, import_driver
from raftq.model.tasks import Insert
from raftq.wire.names import dead_letter_queue

PAGE_SIZE: Final = 1_000  # rows to read in one query
MAX_NAME_BYTES: Final = 64  # raftq's limit for task ids and group names
GZIP_MAGIC: Final = b"\x1f\x8b"
MYSQL_PORT: Final = 3_306


def read_taskmaster(url: str, table: str) -> Iterator[PendingTask]:
    """Yield the jobs of all queues. Rejected jobs, which have a ``run_count``, go to raftq's dead-letter queues."""
    columns = "id, queue_name, payload, run_count, created_at"
    with import_driver("psycopg", "psycopg[binary]").connect(url) as connection:
        rows = _read_rows(connection, table, columns, condition="TRUE", start_id=0)
        for id_, queue, payload, runs, created in rows:
            insert = (
                Insert(
                    dead_letter_queue(queue), payload, attempt=runs, err="rejected in Taskmaster"
                )
                if runs
                else Insert(queue, payload)
            )
            yield PendingTask(source_id=f"taskmaster {id_} {created.timestamp()}", insert=insert)


def read_perfectqueue(url: str, table: str) -> Iterator[PendingTask]:
    """Yield the unfinished tasks, as jobs of the functions ``/TABLE/TYPE``.

    A running task becomes ready at the time when its PerfectQueue worker would time out. ``url`` begins with
    ``mysql://``, or with ``mysql2://`` as in PerfectQueue's configuration.
    """
    parsed_url = urlsplit(url)
    database = import_driver("pymysql", "PyMySQL").connect(
        host=parsed_url.hostname or "127.0.0.1",
        port=parsed_url.port or MYSQL_PORT,
        user=unquote(parsed_url.username or ""),
        password=unquote(parsed_url.password or ""),
        database=parsed_url.path.strip("/"),
    )
    columns = "id, timeout, data, created_at, resource"
    with database as connection:
        unfinished = "created_at IS NOT NULL"  # PerfectQueue clears it when a task ends
        rows = _read_rows(connection, table, columns, condition=unfinished, start_id="")
        for key, due_s, data, created_s, user in rows:
            value = json.loads(gzip.decompress(data) if data.startswith(GZIP_MAGIC) else data)
            type_ = value.pop("type", None) or key.partition(".")[0]  # as PerfectQueue does
            group = _valid_name(user) if user else ""
            insert = Insert(
                f"/{table}/{type_}", value, id=_valid_name(key), at=due_s * 1_000, group=group
            )
            yield PendingTask(source_id=f"perfectqueue {key} {created_s}", insert=insert)


def _valid_name(text: str) -> str:
    """Return ``text`` if it is a valid task id or group name, otherwise its hash."""
    fits = len(text.encode()) <= MAX_NAME_BYTES and text.isprintable() and " " not in text
    return text if fits else hashlib.sha256(text.encode()).hexdigest()


def _read_rows(
    connection: Any, table: str, columns: str, condition: str, start_id: object
) -> Iterator[Any]:
    """Yield the rows of a table in pages. ``columns`` must begin with id, and ``start_id`` be below every id."""
    query = (
        f"SELECT {columns} FROM {table} WHERE {condition} "  # noqa: S608 - the user supplies the table name
        f"AND id > %s ORDER BY id LIMIT {PAGE_SIZE}"
    )
    last_id = start_id
    with connection.cursor() as cursor:
        while True:
            cursor.execute(query, (last_id,))
            rows = cursor.fetchall()
            if not rows:
                return
            yield from rows
            last_id = rows[-1][0]
