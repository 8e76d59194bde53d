"""Export the state as a file in the format of ``raftq.wire.export_file``, and import such a file, both as streams.

A file has a header, parts with records of the state (see ``snapshot.RECORDS``), and a footer. Only one or two parts are
in memory at a time, however large the state is. An imported file is not trusted, so each record is validated.

An import that replaces the state deletes it first. A damaged file must be detected before that, so the whole file is
first verified and saved as a temporary copy (:func:`verified_copy`).
"""

import asyncio
import re
import secrets
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Final

from raftq.wire.export_file import (
    FORMAT,
    ExportFileError,
    ExportHeader,
    Footer,
    Frame,
    Part,
    Reader,
    RecordCounts,
    Writer,
)
from raftq.wire.names import MAX_GROUP_BYTES, MAX_PAUSE_REASON_CHARS, MAX_QUEUE_BYTES
from raftq_cluster.backends.api import Backend, BackendError
from raftq_cluster.codec.checks import check_export
from raftq_cluster.codec.errors import CodecError
from raftq_cluster.codec.snapshots import decode_chunk, encode_chunk
from raftq_cluster.core.features import fields_refusal
from raftq_cluster.core.field_types import OptionalFields, headers_of
from raftq_cluster.core.operations import Settings
from raftq_cluster.core.outcomes import Pause, Plan, TaskRow
from raftq_cluster.core.rules import NEWEST
from raftq_cluster.core.snapshots import snapshot
from raftq_cluster.core.snapshots.export import ExportDigest, ExportParts
from raftq_cluster.core.snapshots.snapshot import Record
from raftq_cluster.core.tables.claim_order import budgets
from raftq_cluster.core.tables.settings import SettingsRow
from raftq_cluster.history import deletions
from raftq_cluster.service.checks import names
from raftq_cluster.service.protocol.responses import decode_headers
from raftq_cluster.service.refusals import Refusal, refusal_of
from raftq_cluster.version import VERSION as RAFTQ_VERSION

_ID_BYTES: Final = 16
_EXPORT_ID: Final = re.compile(r"[0-9a-f]{32}")
_SPACE_OR_CONTROL: Final = re.compile(r"[\x00-\x20\x7f-\x9f]")
# The largest counter (version, number of claims, insertion number) that an imported file may contain. Counters keep
# growing after the import, and nodes refuse a snapshot with too large a counter. So this is only half of the limit for
# snapshots.
MAX_COUNT: Final = 2**52
# The most records that one part of an imported file may have. A part is applied without interruption, so it must be
# small. Exports write 256 records per part.
MAX_RECORDS: Final = 4_096
_COPY_CHUNK_BYTES: Final = 256 * 2**10


async def export_file(
    backend: Backend, *, stale: bool = False, shard: str = "", shards: Sequence[str] = ()
) -> AsyncIterator[bytes]:
    """Yield the chunks of a file with the whole current state. If you stop early, close the iterator.

    With ``stale``, export this node's state without asking the leader, so the file may lack the latest changes.

    In a sharded cluster, the complete file has one section for each name in ``shards``. This function yields only the
    section for ``shard``.

    Raises:
        Refusal: ``backend.export`` has failed. The refusal has the code of that error, such as ``unavailable``.
    """
    writer = Writer()
    parts = ExportParts()
    records = backend.export(stale=stale)
    try:
        async for batch in records:
            for record in batch:
                if record[0] == snapshot.HEAD:
                    yield writer.header(_header(backend, record, shard, shards))
                elif part := parts.add(record):
                    yield writer.part(encode_chunk(part))
                    # Yield to the event loop, which the export would otherwise block as long as the client keeps up.
                    await asyncio.sleep(0)
        if part := parts.flush():
            yield writer.part(encode_chunk(part))
        yield writer.footer(RecordCounts(**parts.counts), parts.digest)
    except BackendError as error:
        raise Refusal(error.code, error.detail) from error
    finally:
        await records.aclose()  # type: ignore[attr-defined] # ``export`` is a generator


def _header(backend: Backend, head: Record, shard: str, shards: Sequence[str]) -> ExportHeader:
    _kind, records_version, index, now_ms, seq, _chain = head
    status = backend.status()
    return ExportHeader(
        format=FORMAT,
        records=records_version,
        log_format=status.log_format,
        id=secrets.token_hex(_ID_BYTES),
        made_at=now_ms,
        version=RAFTQ_VERSION,
        backend=status.backend,
        cluster_id=status.cluster_id,
        index=index,
        seq=seq,
        shard=shard,
        shards=list(shards),
    )


class IncomingFile:
    """Reads the bytes of an export file as an :class:`~raftq_cluster.backends.api.ImportSource`.

    Args:
        chunks: the bytes, as they arrive.
        check_capacity: raises a ``Refusal`` if the node is full.
        is_paused: whether all queues are to be paused afterwards.
        replaces: whether the existing data is to be deleted first.
        shard: this node's shard, whose section is imported; "" without shards.
        is_default_shard: whether this node is in the default shard. Only there may an export from an unsharded
            cluster replace existing data.
        log_format: this cluster's log format. A file with a newer format is refused.
    """

    def __init__(
        self,
        chunks: AsyncIterator[bytes],
        check_capacity: Callable[[], None],
        *,
        is_paused: bool,
        replaces: bool,
        shard: str = "",
        is_default_shard: bool = True,
        log_format: int = NEWEST,
    ) -> None:
        self._chunks = chunks
        self._check_capacity = check_capacity
        self._reader = Reader()
        self._frames: list[Frame] = []
        self.is_paused = is_paused
        self.replaces = replaces
        self._shard = shard
        self._is_default_shard = is_default_shard
        self._log_format = log_format
        # The method ``open`` sets the next two attributes from the file's header.
        self.id = ""
        # Tasks are numbered in order of insertion. This is the last number that the exporting cluster has used.
        self.seq = 0
        # The footer of the imported section, once it has been read.
        self._footer: Footer | None = None

    async def open(self) -> ExportHeader:
        """Read up to the header of the section that belongs to this node's shard.

        Raises:
            Refusal: ``bad_request`` if the file is not an export file that this version can read; ``import_refused`` if
                the file was exported from other shards, or has a newer log format than this cluster.
        """
        frame = await self._next_header()
        shard = self._shard
        if frame.shards:
            is_own = shard in frame.shards if shard else len(frame.shards) == 1
        else:
            # The file comes from a cluster without shards. When shards are added to such a cluster, its data stays in
            # the default shard. So allow an import that replaces existing data only on that shard.
            is_own = self._is_default_shard or not self.replaces
        if not is_own:
            source = (
                f"the shards {', '.join(frame.shards)}"
                if frame.shards
                else "a store without shards"
            )
            here = f"belongs to the shard {shard}" if shard else "runs without --shards"
            raise Refusal("import_refused", f"the file is from {source}, and this node {here}")
        while shard and frame.shard not in (shard, ""):
            frame = await self._next_header()
        if frame.log_format > self._log_format:
            raise Refusal(
                "import_refused",
                f"the file has log format {frame.log_format}, and this cluster has {self._log_format}: run raftq"
                f" {frame.version} or later on all nodes, and then 'raftq cluster upgrade'",
            )
        if frame.records != snapshot.VERSION:
            raise _bad_request(
                f"the file holds records of version {frame.records} (written by raftq"
                f" {frame.version}), and this version of raftq reads version {snapshot.VERSION}"
            )
        if not _EXPORT_ID.fullmatch(frame.id):
            raise _bad_request("the file has an invalid export id")
        if not 0 <= frame.seq <= MAX_COUNT:
            raise _bad_request(f"the file's last insertion number {frame.seq} is out of range")
        self.id = frame.id
        self.seq = frame.seq
        return frame

    async def _next_header(self) -> ExportHeader:
        while not isinstance(frame := await self._read_frame(), ExportHeader):
            if frame is None:
                self._check_complete()
                raise _bad_request("the file lacks a section that its header lists")
        return frame

    async def parts(self) -> AsyncIterator[list[Record]]:
        """Yield the validated records of each part.

        Raises:
            Refusal: ``bad_request`` if the file is damaged or truncated; ``invalid`` if a record is invalid;
                ``store_full`` if the node has no room for more data.
        """
        # Continue reading after the footer, so that the reader refuses any bytes that follow it.
        while (frame := await self._read_frame()) is not None:
            if self._footer is not None:
                # This shard's section has ended, so the frame belongs to another shard.
                continue
            if isinstance(frame, Footer):
                self._footer = frame
            elif isinstance(frame, Part):
                self._check_capacity()
                # On a node without shards, drop the records about moved prefixes. Otherwise a prefix that had moved to
                # another shard would stay unavailable.
                yield [
                    record
                    for record in _decode_part(frame, self._log_format)
                    if self._shard or record[0] != snapshot.PREFIX
                ]
        self._check_complete()

    def digest(self) -> str:
        """Return the digest in the footer. Call it only after the whole file has been read."""
        return self.footer().digest

    def footer(self) -> Footer:
        """Return the footer. Call it only after the whole file has been read."""
        assert self._footer is not None
        return self._footer

    def _check_complete(self) -> None:
        try:
            self._reader.end()
        except ExportFileError as error:
            raise _bad_request(str(error)) from error

    async def _read_frame(self) -> Frame | None:
        try:
            while not self._frames:
                chunk = await anext(self._chunks, None)
                if chunk is None:
                    return None
                self._frames = list(self._reader.feed(chunk))
        except ExportFileError as error:
            raise _bad_request(str(error)) from error
        return self._frames.pop(0)


@asynccontextmanager
async def verified_copy(
    chunks: AsyncIterator[bytes],
    read: Callable[[AsyncIterator[bytes]], IncomingFile],
    folder: Path | None,
) -> AsyncIterator[AsyncIterator[bytes]]:
    """Verify a whole export file while copying it to a temporary file, and yield the chunks of that copy.

    Args:
        chunks: the bytes, as they arrive.
        read: returns a reader of such chunks.
        folder: where the copy is kept; None for the system's temporary directory. The temporary file has no name, so
            a crash leaves nothing behind.

    Raises:
        Refusal: ``import_refused`` if the file's records do not match the digest in its footer; ``store_full`` if the
            temporary file cannot be created or written. Errors of :class:`IncomingFile` also propagate.
    """
    with _as_store_full():
        file = await asyncio.to_thread(lambda: tempfile.TemporaryFile(dir=folder))  # noqa: SIM115 - closed below
    try:
        await _verify(read(_copying(chunks, file)))
        yield _chunks_of(file)
    finally:
        await asyncio.to_thread(_discard, file)


async def _copying(chunks: AsyncIterator[bytes], file: IO[bytes]) -> AsyncIterator[bytes]:
    async for chunk in chunks:
        with _as_store_full():
            await asyncio.to_thread(file.write, chunk)
        yield chunk
    with _as_store_full():
        # Rewind the file for reading. Seeking flushes the buffer, so it can also fail on a full disk.
        await asyncio.to_thread(file.seek, 0)


async def _chunks_of(file: IO[bytes]) -> AsyncIterator[bytes]:
    while chunk := await asyncio.to_thread(file.read, _COPY_CHUNK_BYTES):
        yield chunk


def _discard(file: IO[bytes]) -> None:
    with suppress(OSError):  # closing flushes the file, which fails if the disk is full
        file.close()


@contextmanager
def _as_store_full() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        detail = f"the node cannot keep a copy of the file, so nothing was deleted: {error}"
        raise Refusal("store_full", detail) from error


async def _verify(incoming: IncomingFile) -> None:
    """Read a whole file, and check that its records have the digest in its footer."""
    await incoming.open()
    digest = ExportDigest()
    context: Sequence[Any] = ()
    async for records in incoming.parts():
        for record in records:
            # If a queue or doc set spans several parts of the file, each part repeats the record that introduces it
            # (``context``). Add that record to the digest only once.
            if record != context:
                digest.add(record)
            if record[0] in (snapshot.QUEUE, snapshot.DOC_SET):
                context = record
    if digest.result != incoming.digest():
        detail = f"the digest of the file's records is {digest.result}, not {incoming.digest()}"
        raise Refusal("import_refused", f"{detail}; nothing was deleted")


def _decode_part(part: Part, log_format: int) -> list[Record]:
    try:
        records = decode_chunk(part.payload)
        _check_length(records)
        check_export(records)
        for record in records:
            _check_names_and_counters(record)
            _check_format(record, log_format)
    except CodecError as error:
        raise Refusal("invalid", f"part {part.number} of the file: {error}") from error
    except Refusal as error:
        raise Refusal("invalid", f"part {part.number} of the file: {error.detail}") from error
    return records


def _check_length(records: Sequence[Any]) -> None:
    if len(records) > MAX_RECORDS:
        raise Refusal("invalid", f"{len(records)} records are too many for one part")


def _check_format(record: Sequence[Any], log_format: int) -> None:
    """Refuse a record that the cluster's older nodes could not read, whatever the file's header says."""
    refused = None
    if record[0] == snapshot.SETTING:
        refused = fields_refusal(Settings, SettingsRow(*record[1:]), log_format)
    elif record[0] == snapshot.PLAN:
        refused = fields_refusal(Settings, Settings(rate=Plan(*record[1:]).rate), log_format)
    elif record[0] in (snapshot.READY, snapshot.WAITING) and log_format < NEWEST:
        refused = fields_refusal(OptionalFields, TaskRow(*record[2]).optional, log_format)
    if refused is not None:
        raise refusal_of(refused)


def _check_group(queue: str, group: str) -> None:
    _check_name(queue, "a queue's name", MAX_QUEUE_BYTES)
    _check_name(group, "a group's name", MAX_GROUP_BYTES, is_optional=True)


def _check_pause_or_plan(record: Sequence[Any]) -> None:
    kind, queue, group, *_ = record
    _check_group(queue, group or "")
    if kind == snapshot.PAUSE and len(Pause(*record[1:]).reason) > MAX_PAUSE_REASON_CHARS:
        raise Refusal("invalid", "the reason of a pause is too long")


def _check_names_and_counters(record: Sequence[Any]) -> None:
    """Refuse an imported record that has an invalid name or id, or a counter above ``MAX_COUNT``."""
    kind = record[0]
    if kind in (snapshot.READY, snapshot.WAITING):
        _, insertion_number, fields = record
        task = TaskRow(*fields)
        _check_name(task.id, "an id", names.MAX_ID_BYTES)
        _check_name(task.claimant, "a claimant", names.MAX_CLAIMANT_BYTES, is_optional=True)
        _check_name(task.group, "a group's name", MAX_GROUP_BYTES, is_optional=True)
        _check_counters(insertion_number, task.version, task.claims)
        _check_headers(headers_of(task.optional))
    elif kind in snapshot.LOG_KINDS:
        _check_counters(*[position for position in record[2:] if type(position) is int])
    elif kind == snapshot.QUEUE:
        _, queue, next_serial, *_ = record
        _check_name(queue, "a queue's name", MAX_QUEUE_BYTES)
        _check_counters(next_serial)
    elif kind == snapshot.TOKEN_BUCKET:
        _, name, *_ = record
        # A rate limit's token bucket is named "QUEUE" or "QUEUE GROUP". That of a budget has a suffix.
        queue, _, group = name.removesuffix(budgets.SUFFIX).partition(" ")
        _check_group(queue, group)
    elif kind in (snapshot.PAUSE, snapshot.PLAN):
        _check_pause_or_plan(record)
    elif kind == snapshot.DOC_SET:
        _, namespace, key, version, claimant, *_ = record
        if namespace != deletions.NAMESPACE:
            _check_name(namespace, "a namespace", names.MAX_NAMESPACE_BYTES)
        names.check_doc_key(key)
        _check_name(claimant, "a claimant", names.MAX_CLAIMANT_BYTES, is_optional=True)
        _check_counters(version)
    elif kind == snapshot.DOC:
        _, id_, secondary_key, *_ = record
        _check_name(id_, "an id", names.MAX_ID_BYTES)
        names.check_doc_key(secondary_key, "secondary_key")
    elif kind == snapshot.KEY:
        _, name, *_ = record
        # The stored name is the idempotency key, optionally followed by a space and the token's name.
        key, _, _token_name = name.partition(" ")
        _check_name(key, "an idempotency key", names.MAX_KEY_BYTES, is_optional=True)


def _check_name(name: str, what: str, max_bytes: int, *, is_optional: bool = False) -> None:
    """Validate an imported name. Unlike ``checks.names``, this accepts some characters that are not printable.

    The check is more lenient because a valid export can contain names that this node refuses in requests. For example,
    the SQL function ``raftq.insert_bytes`` accepts a no-break space, and ``str.isprintable`` accepts more characters in
    each new version of Python.
    """
    if not name and not is_optional:
        raise Refusal("invalid", f"{what} cannot be empty")
    if _SPACE_OR_CONTROL.search(name):
        raise Refusal("invalid", f"{what} has a space or a control character")
    if (size := len(name.encode())) > max_bytes:
        raise Refusal("invalid", f"{what} has {size} bytes, and the limit is {max_bytes}")


def _check_headers(headers: bytes) -> None:
    try:
        decode_headers(headers or b"{}")
    except ValueError:
        raise Refusal("invalid", "the headers of a task are malformed") from None


def _check_counters(*counters: int) -> None:
    if max(counters) > MAX_COUNT:
        raise Refusal("invalid", "a counter is too large")


def _bad_request(detail: str) -> Refusal:
    return Refusal("bad_request", detail)
