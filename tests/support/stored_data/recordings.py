"""The recorded files of a release, and nodes that run on copies of them."""

import json
import lzma
import os
import re
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import psycopg

from tests.support.auth.tokens import all_but, write_tokens
from tests.support.postgres.server import shared_server
from tests.support.processes.node import REPOSITORY, NodeProcess
from tests.support.stored_data.clocked_raftqd import OFFSET_MS, PROGRAM
from tests.support.stored_data.contents import TOKEN_NAME

STORED: Final = REPOSITORY / "tests" / "vectors" / "stored"
VERSIONS: Final = sorted(
    (folder.name for folder in STORED.glob("*/")), key=lambda name: [*map(int, name.split("."))]
)
DIRECTORY: Final = "directory.tar.xz"
EXPORT: Final = "export.xz"
DUMP: Final = "postgres.sql.xz"
QUOTA_BYTES: Final = 8_000  # of the prefix /full
HOUR_MS: Final = 3_600_000
# A recording begins at midnight UTC on 1 January 2017. That is so long ago that a test fails now, and not in some
# years, if it depends on the real date.
BEGIN_MS: Final = 1_483_228_800_000
# When the files are opened: after the recording, and before its idempotency keys expire.
OPEN_MS: Final = BEGIN_MS + 120_000
# Lines of a dump that only psql, or only PostgreSQL 17 and later, can run.
_UNPORTABLE: Final = re.compile(r"(?m)^(\\restrict|\\unrestrict|SET transaction_timeout) .*")


def clock_at(time_ms: int) -> dict[str, str]:
    """Return the environment in which the clock of ``clocked_raftqd`` now shows this time."""
    return {OFFSET_MS: str(time_ms - time.time_ns() // 1_000_000)}


def node_in(folder: Path, env: Mapping[str, str], dsn: str = "") -> NodeProcess:
    """Return a node with the data directory ``folder/data``, or on a database. It is not started yet."""
    write_tokens(folder / "tokens.toml", **{TOKEN_NAME: all_but("")})
    with (folder / "tokens.toml").open("a") as tokens:
        tokens.write(f'\n[[quota]]\nprefix = "/full"\nmax_stored_bytes = {QUOTA_BYTES}\n')
    flags = ("--backend", "postgres", "--postgres-dsn", dsn) if dsn else ()
    return NodeProcess(
        folder / "data", "--node-id", "n1", "--tokens", "tokens.toml", *flags, env=env, program=PROGRAM
    )  # fmt: skip


def unpack_directory(recording: Path, folder: Path) -> None:
    subprocess.run(["tar", "-x"], cwd=folder, input=unpacked(recording / DIRECTORY), check=True)


def unpacked(path: Path) -> bytes:
    return lzma.decompress(path.read_bytes())


@contextmanager
def database(dump: str = "") -> Iterator[str]:
    """Yield the DSN of a new database, into which a plain SQL dump is restored."""
    server, name = shared_server(), f"raftq_stored_{os.getpid()}"
    dsn = re.sub(r"(//[^/]*)/[^?]*", rf"\1/{name}", server.dsn)
    with psycopg.connect(server.dsn, autocommit=True) as control:
        control.execute(f"CREATE DATABASE {name}")
        try:
            with psycopg.connect(dsn) as connection:
                connection.execute(_UNPORTABLE.sub("", dump))
            yield dsn
        finally:
            control.execute(f"DROP DATABASE {name} (FORCE)")


def write_expected(path: Path, expected: Mapping[str, Any]) -> None:
    """Write a JSON object with one line for each member, so that a change is easy to review."""
    lines = [
        f"{json.dumps(name)}: {json.dumps(value, separators=(',', ':'))}"
        for name, value in expected.items()
    ]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")
