"""Export and import the whole state of a cluster, as a stream through a node's HTTP port.

The client verifies an export while it downloads it (``raftq.wire.export_file``), so it notices an incomplete file. This
module opens no file: the caller reads and writes the bytes.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from raftq.errors import ConnectionLost, RaftqError, Unavailable, error_of
from raftq.system.name_lookup import MAX_LOOKUP_S, NameLookupError, look_up
from raftq.transport.credentials import Credentials
from raftq.transport.http import CONNECT_S, HttpChannel
from raftq.transport.urls import Address, parse_urls, split_secret
from raftq.wire.export_file import (
    AbandonReply,
    ExportFailedError,
    ExportFileError,
    ExportHeader,
    Footer,
    ImportReply,
    Reader,
)
from raftq.wire.formats import decode

if TYPE_CHECKING:
    from raftq.wire.membership import ClusterReply

BACKUP_PATH: Final = "/v1/backup"
IMPORT_PATH: Final = "/v1/import"
CHUNK_BYTES: Final = 256 * 1024  # how much of an export file a caller should read at a time
BAD_FILE: Final = "bad_file"
_WILDCARD_HOSTS: Final = frozenset({"", "0.0.0.0", "::"})  # noqa: S104 - wildcard hosts that a node may report
_HTTP_SCHEMES: Final = {"raftq": "http", "raftqs": "https"}  # for URLs of the text protocol


def http_addresses(url: str, cluster: "Callable[[], ClusterReply]") -> list[Address]:
    """Return the HTTP addresses of the nodes: from ``url`` if it is an HTTP URL, otherwise from ``cluster()``.

    Pass the latter through :func:`verify_addresses` before you use them.

    Raises:
        RaftqError: ``url`` is invalid, ``cluster`` failed, or no node reports an HTTP address.
    """
    url_addresses = parse_urls(split_secret(url)[0])
    if url_addresses[0].scheme in ("http", "https"):
        return url_addresses
    scheme, reply = _HTTP_SCHEMES[url_addresses[0].scheme], cluster()
    answering = [member.http for member in reply.members if member.id == reply.node]
    others = [member.http for member in reply.members if member.id != reply.node]
    addresses = []
    for host_port in filter(None, (*answering, *others)):
        address = parse_urls(f"{scheme}://{host_port}")[0]
        if address.host in _WILDCARD_HOSTS:  # a guess: the node is on one of the URL's hosts
            addresses += [address._replace(host=known.host) for known in url_addresses]
        else:
            addresses.append(address)
    if not addresses:
        raise Unavailable("no node reports an HTTP address: pass one in the URL (http://HOST:PORT)")
    return list(dict.fromkeys(addresses))


async def verify_addresses(
    addresses: Sequence[Address], credentials: Credentials, cluster: "ClusterReply", node: str = ""
) -> list[Address]:
    """Return the addresses at which a node of ``cluster`` responds; with ``node``, only that one. Sends no token.

    A node reports its own view of its address. Through a tunnel or a mapped port, that can be someone else's.

    Raises:
        Unavailable: there is no such address.
    """
    expected = f"{cluster.cluster_id}/{cluster.shard}" if cluster.shard else cluster.cluster_id

    async def problem_at(address: Address) -> str:
        channel = await _open_channel(address, credentials)
        try:
            its_cluster, its_node = await channel.identify()
        except RaftqError as error:
            return error.detail
        finally:
            await channel.close()
        if its_cluster != expected:
            return f"{address} is not a node of this cluster"
        return f"{address} is not the node {node}" if node and its_node != node else ""

    problems = await asyncio.gather(*map(problem_at, addresses))
    if all(problems):
        raise Unavailable(
            f"no HTTP port of the cluster {expected} can be reached: "
            f"{problems[0]}. Pass one with --url http://HOST:PORT"
        )
    return [address for address, problem in zip(addresses, problems, strict=True) if not problem]


async def export(
    addresses: Sequence[Address],
    credentials: Credentials,
    write: Callable[[bytes], object],
    *,
    stale: bool = False,
) -> list[tuple[ExportHeader, Footer]]:
    """Download an export from the first ready node, and pass its bytes to ``write``. Return as :func:`check`.

    With ``stale``, the node exports its local state even if it cannot reach a leader. The newest tasks may be missing.

    Raises:
        RaftqError: the node refused the request, or the download was interrupted. The written file is incomplete.
    """
    path = f"{BACKUP_PATH}?error_frame{'&stale' if stale else ''}"
    address = await _choose_node(addresses, credentials, "/livez" if stale else "/readyz")
    channel, reader = await _open_channel(address, credentials), Reader()
    try:
        async for chunk in channel.download(path):
            _verify_chunk(reader, chunk)
            write(chunk)
        return _verify_end(reader)
    except ExportFailedError as error:
        raise error_of(error.problem) from None
    except ExportFileError as error:
        raise ConnectionLost(f"the export was interrupted: {error}", maybe_applied=True) from error
    finally:
        await channel.close()


async def import_state(
    addresses: Sequence[Address],
    credentials: Credentials,
    chunks: AsyncIterator[bytes],
    *,
    is_paused: bool = False,
    replaces: bool = False,
) -> ImportReply:
    """Upload an export file to a node, which imports it.

    ``replaces`` first deletes the data that the cluster has. ``is_paused`` pauses all queues.

    Raises:
        RaftqError: the import was refused or failed, or its outcome is unknown. You can send the same file again.
    """
    channel = await _open_channel(await _choose_node(addresses, credentials), credentials)
    try:
        path = f"{IMPORT_PATH}?paused={is_paused}&replace={replaces}".lower()
        # To replace its data, the node starts the import only after the upload, when it has verified the file.
        reply = await channel.upload("POST", path, chunks, is_slow=replaces)
        return decode(reply, ImportReply)
    finally:
        await channel.close()


async def abandon_import(addresses: Sequence[Address], credentials: Credentials) -> AbandonReply:
    """Delete the data of an unfinished import. Raises the same errors as :func:`import_state`."""
    channel = await _open_channel(await _choose_node(addresses, credentials), credentials)
    try:
        return decode(await channel.upload("DELETE", IMPORT_PATH), AbandonReply)
    finally:
        await channel.close()


async def _open_channel(address: Address, credentials: Credentials) -> HttpChannel:
    """Return a channel once its host name is resolved, because no retry would outlast a slow lookup."""
    with suppress(NameLookupError):  # the channel's request reports it
        await look_up(address.host, address.port, wait_s=MAX_LOOKUP_S)
    return HttpChannel(address, credentials)


async def _choose_node(
    addresses: Sequence[Address], credentials: Credentials, probe: str = "/readyz"
) -> Address:
    """Return the first address that passes the probe, or else one that can say why not.

    A transfer cannot be retried.
    """
    fallback = addresses[-1]
    for address in addresses if len(addresses) > 1 else ():
        channel = await _open_channel(address, credentials)
        try:
            status = await channel.probe(probe, CONNECT_S)
        finally:
            await channel.close()
        if status == HTTPStatus.OK:
            return address
        fallback = address if status else fallback
    return fallback


def check(chunks: Iterator[bytes]) -> list[tuple[ExportHeader, Footer]]:
    """Verify an export file, and return the header and footer of each shard in it.

    Raises:
        RaftqError: with the code ``bad_file``, if the file is damaged, incomplete or not an export file.
    """
    reader = Reader()
    try:
        for chunk in chunks:
            _verify_chunk(reader, chunk)
        return _verify_end(reader)
    except ExportFileError as error:
        raise RaftqError(str(error), code=BAD_FILE) from error


def _verify_chunk(reader: Reader, chunk: bytes) -> None:
    for _ in reader.feed(chunk):  # a generator, which verifies only what is taken from it
        pass


def _verify_end(reader: Reader) -> list[tuple[ExportHeader, Footer]]:
    reader.end()
    return reader.sections
