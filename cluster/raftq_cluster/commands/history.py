"""``raftqd history``: back up and restore the job history. Also carries it into the directory of a recovered cluster.

The commands use the node's database directly, whether or not the node runs. A backup is an SQLite file for every
backend. ``history/copying`` explains how its rows reach the other nodes.
"""

import asyncio
import os
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from pathlib import Path

import click
from msgspec import DecodeError
from msgspec.structs import replace

from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.memory import wall_clock_ms
from raftq_cluster.backends.raft.membership.forced_recovery import Survivor
from raftq_cluster.backends.raft.storage.data_dir import read_identity
from raftq_cluster.backends.raft.storage.errors import StorageError
from raftq_cluster.backends.raft.storage.files import DiskFiles
from raftq_cluster.backends.raft.values.reader import ValueReader
from raftq_cluster.backends.values.loading import ValueLoader
from raftq_cluster.config import EXIT_USAGE, StartError
from raftq_cluster.config.settings import Settings
from raftq_cluster.history import copying, store
from raftq_cluster.history.database import Database, SqlGenerator
from raftq_cluster.history.ownership import OwnedDatabase
from raftq_cluster.history.recovery import ReplayedHistory
from raftq_cluster.history.sqlite import FILE_NAME, SqliteDatabase


def backup(settings: Settings, path: Path) -> None:
    """Write a node's history to a new file that only its owner can read. A failure leaves no file.

    Raises:
        StartError: the file exists or cannot be written, or the history cannot be read.
    """
    if path.exists():
        raise StartError(f"{path} exists already")
    unfinished = path.with_name(f"{path.name}.{os.getpid()}.new")
    try:
        with _as_start_error():
            unfinished.touch(0o600, exist_ok=False)
            count, gaps = asyncio.run(_backup(settings, unfinished))
            unfinished.rename(path)
    finally:
        unfinished.unlink(missing_ok=True)
    click.echo(f"Wrote {count} records and attempts to {path}.")
    if gaps:
        click.echo(f"This node's history has {gaps} gaps. Another node may have their records.")


async def _backup(settings: Settings, path: Path) -> tuple[int, int]:
    async with (
        _opened(settings, is_read_only=True) as (source, _),
        _closing(file := SqliteDatabase(path)),
    ):
        coverage = await source.read(store.coverage())
        if not coverage.cluster:
            raise StartError("no node has written to this history yet")
        count = await copying.copy(source, OwnedDatabase(file, lambda: coverage.cluster))
        await file.seal()
    return count, len(coverage.gaps)


def restore(settings: Settings, path: Path) -> None:
    """Add the records of a backup to a node's history. If it fails, it can be repeated.

    Raises:
        StartError: the file is no backup, or the history cannot be written.
    """
    with _as_start_error():
        count = asyncio.run(_restore(settings, path))
    click.echo(f"Restored {count} records and attempts, except those that the cluster has deleted.")


async def _restore(settings: Settings, path: Path) -> int:
    async with _closing(SqliteDatabase(path, is_read_only=True)) as source:
        try:
            origin = (await source.read(store.coverage())).cluster
        except (BackendError, DecodeError) as error:
            raise StartError(f"{path} is not a backup of the job history: {error}") from error
        async with _opened(settings, is_read_only=False) as (tables, cluster_id):
            target = OwnedDatabase(tables, lambda: cluster_id)
            if origin == cluster_id:
                return await copying.copy(source, target)
            if origin and (await tables.read(store.coverage())).cluster == origin:
                await copying.clear(tables, source)
            return await copying.copy_renumbered(source, target, wall_clock_ms())


@asynccontextmanager
async def _opened(settings: Settings, *, is_read_only: bool) -> AsyncIterator[tuple[Database, str]]:
    """Yield the tables of a node's history, and the id of the node's cluster."""
    database: Database
    if settings.backend == "memory":
        raise StartError(
            "--backend memory keeps its history in the node's process", exit_code=EXIT_USAGE
        )
    if settings.backend == "postgres":
        database, cluster_id = await _postgres_tables(settings)
    else:
        identity = read_identity(DiskFiles(), directory := Path(settings.data_dir))
        if identity is None or not identity.is_formed:
            raise StartError(f"{directory} is not the data directory of a member of a cluster")
        database = SqliteDatabase(directory / FILE_NAME, is_read_only=is_read_only)
        cluster_id = identity.cluster_id
    async with _closing(database):
        yield database, cluster_id


async def _postgres_tables(settings: Settings) -> tuple[Database, str]:
    from raftq_cluster.backends.postgres import connections, history, primary  # noqa: PLC0415 - optional dependency

    database = connections.Database.for_command(settings)
    server = primary.Primary(database)
    try:
        (await server.find()).close()
    except connections.FAILURES as error:
        raise StartError(f"the database refuses: {connections.error_message(error)}") from error
    return history.PostgresHistory(server, lambda: None), server.cluster_id


# --- for recoveries ---------------------------------------------------------------------------------


def carry_over(
    survivor: Survivor, events: ReplayedHistory, old_dir: Path, new_dir: Path, cluster_id: str
) -> None:
    """Copy the history into the directory of a new cluster, which continues the survivor's log.

    A failure is printed.
    """
    old, new = old_dir / FILE_NAME, new_dir / FILE_NAME
    try:
        new.parent.mkdir(mode=0o700)
        for suffix in ("", "-wal"):  # opening the old file could change it
            if (source := Path(f"{old}{suffix}")).exists():
                shutil.copy(source, f"{new}{suffix}")
        with closing(survivor.store.values):
            asyncio.run(_continue_in(new, survivor, events, cluster_id))
        files = DiskFiles()
        with closing(files.open(new)) as file:
            file.sync()
        files.sync_directory(new.parent)
        files.sync_directory(new_dir)
    except (OSError, BackendError, StorageError) as error:
        shutil.rmtree(new.parent, ignore_errors=True)
        click.echo(
            f"The job history was NOT copied: {error}. Keep the old files, and see raftqd history --help."
        )
    else:
        click.echo("The job history was copied.")


async def _continue_in(
    path: Path, survivor: Survivor, events: ReplayedHistory, cluster_id: str
) -> None:
    state = survivor.state
    reader = ValueReader(survivor.store, lambda: state.machine, asyncio.to_thread)
    load = ValueLoader(reader, on_omitted=lambda: None).rows
    async with _closing(SqliteDatabase(path)) as file:
        old_cluster = OwnedDatabase(file, lambda: survivor.identity.cluster_id)
        await events.write(old_cluster, state.index, state.machine.now_ms, load)
        await old_cluster.write(_give_to(cluster_id))
    await reader.close()


def _give_to(cluster_id: str) -> SqlGenerator[None]:
    yield from store.set_coverage(replace((yield from store.coverage()), cluster=cluster_id))


async def record_in_postgres(
    settings: Settings, events: ReplayedHistory, index: int, now_ms: int, loader: ValueLoader
) -> None:
    """Add the events of a replay that has ended with this entry. A failure is printed."""
    try:
        async with _opened(settings, is_read_only=False) as (tables, cluster_id):
            await events.write(
                OwnedDatabase(tables, lambda: cluster_id), index, now_ms, loader.rows
            )
    except (BackendError, StartError) as error:
        click.echo(f"The job history lacks the jobs of the last entries: {error}")


@asynccontextmanager
async def _closing(database: Database) -> AsyncIterator[Database]:
    try:
        yield database
    finally:
        await database.close()


@contextmanager
def _as_start_error() -> Iterator[None]:
    try:
        yield
    except (BackendError, StorageError, OSError) as error:
        raise StartError(str(error)) from error
