"""What ``raftq export`` and ``raftq import`` share: find the nodes, write and read the file, print the result.

A new file gets its final name only when it is complete.
"""

import asyncio
import os
import secrets
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, BinaryIO, Final

import msgspec

from raftq.cli.invocation import Invocation
from raftq.cli.printing.terminal import make_stdout_private
from raftq.cli.times import rfc3339
from raftq.client.backup import BAD_FILE, CHUNK_BYTES, http_addresses, verify_addresses
from raftq.errors import RaftqError, Unavailable
from raftq.platforms import sync
from raftq.transport.credentials import Credentials, with_defaults
from raftq.transport.urls import Address, parse_urls, split_secret
from raftq.wire.export_file import ExportHeader, Footer, ImportReply

STDIO: Final = "-"
_PRIVATE_MODE: Final = 0o600  # an export contains the values of all tasks
_COUNT_LABELS: Final = (
    ("tasks", "tasks"),
    ("docs", "docs"),
    ("doc_sets", "sets of docs"),
    ("queues", "queues"),
    ("settings", "settings"),
    ("keys", "idempotency keys"),
)


def resolve_nodes(
    invocation: Invocation, *, is_one_node: bool = False
) -> tuple[Credentials, list[Address]]:
    """Return the credentials to use, and HTTP addresses that the user has given or that are verified.

    With ``is_one_node``, a URL of the text protocol yields only the node that responds there.
    """
    url = invocation.resolved_url
    names = ("token_file", "ca", "cert", "key")
    files = {name: getattr(invocation, name) for name in names}
    bare_url, token_in_url = split_secret(url)
    credentials = with_defaults(Credentials(**files), token_in_url)

    cluster = cache(invocation.cluster)
    addresses = http_addresses(url, cluster)
    if addresses != parse_urls(bare_url):
        node = cluster().node if is_one_node else ""
        addresses = asyncio.run(verify_addresses(addresses, credentials, cluster(), node))
    return credentials, addresses


@contextmanager
def os_errors_as_bad_file(path: str) -> Iterator[None]:
    """Convert an ``OSError`` to a ``RaftqError`` with the path and the operating system's message.

    Raises:
        RaftqError: ``bad_file``.
    """
    try:
        yield
    except (BrokenPipeError, RaftqError):  # main handles both; ConnectionLost is an OSError too
        raise
    except OSError as error:
        raise RaftqError(f"{path}: {error.strerror or error}", code=BAD_FILE) from error


@contextmanager
def opened_for_writing(path: str, *, force: bool) -> Iterator[Callable[[bytes], object]]:
    """Yield a function that writes to ``path``, which may also be stdout or a device.

    A regular file is written under a temporary name. It is synced and renamed only if the block succeeds.

    Raises:
        RaftqError: the file exists, and ``force`` was not given.
    """
    if path == STDIO:
        make_stdout_private()
        yield sys.stdout.buffer.write
        sys.stdout.buffer.flush()
        return
    target = Path(path)
    if target.exists():
        if not target.is_file():  # a pipe, or /dev/null
            with target.open("wb") as device:
                yield device.write
            return
        if not force:
            raise RaftqError(f"{path} already exists; pass --force to replace it", code=BAD_FILE)
    partial = target.with_name(f".{target.name}.{secrets.token_hex(4)}.partial")
    fd = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, _PRIVATE_MODE)
    try:
        with os.fdopen(fd, "wb") as file:
            yield file.write
            file.flush()
            sync(file.fileno())
        partial.replace(target)
    except BaseException:
        partial.unlink(missing_ok=True)
        raise
    _sync_folder(target.parent)


def _sync_folder(folder: Path) -> None:
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync(fd)
    finally:
        os.close(fd)


def read_chunks(path: str) -> Iterator[bytes]:
    """Yield the content of a file, or of stdin, in chunks."""
    with _opened(path) as file:
        while chunk := file.read(CHUNK_BYTES):
            yield chunk


async def read_chunks_async(path: str) -> AsyncIterator[bytes]:
    """Yield the content of a file, or of stdin, in chunks, without blocking the event loop."""
    with _opened(path) as file:
        try:
            while chunk := await asyncio.to_thread(file.read, CHUNK_BYTES):
                yield chunk
        except RuntimeError as error:  # no thread can be started
            raise Unavailable(f"the file cannot be read now: {error}") from error


@contextmanager
def _opened(path: str) -> Iterator[BinaryIO]:
    if path == STDIO:
        yield sys.stdin.buffer
        return
    with Path(path).open("rb") as file:
        yield file


def report(
    invocation: Invocation,
    action: str,
    source: ExportHeader | ImportReply,
    summary: Footer | ImportReply,
    *,
    is_stdout_in_use: bool = False,
) -> None:
    """Print the counts, the digest, and the time and cluster of a file's header.

    They go to stdout as JSON or, for a table or if stdout is in use, to stderr in words.
    """
    shard, origin, origin_text = source.shard, {}, ""
    if isinstance(source, ExportHeader):
        made_at = rfc3339(source.made_at)
        origin = {"made_at": made_at, "cluster_id": source.cluster_id}
        origin_text = f" of the cluster {source.cluster_id} as of {made_at}"
    counts: dict[str, Any] = msgspec.to_builtins(summary.counts)
    printer = invocation.printer
    if printer.is_table or is_stdout_in_use:
        counts_text = ", ".join(
            f"{counts[name]} {text}" for name, text in _COUNT_LABELS if counts[name]
        )
        where = f"shard {shard}: " if shard else ""
        invocation.say(
            f"{where}{action} {counts_text or 'an empty store'}{origin_text}; digest {summary.digest}"
        )
    else:
        printer.document(
            {"id": source.id, **origin, "digest": summary.digest, **counts}
            | ({"shard": shard} if shard else {})
        )
