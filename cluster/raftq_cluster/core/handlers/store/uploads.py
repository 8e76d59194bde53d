"""Carry a large operation through the log in bounded parts, because one large entry would delay heartbeats.

``split`` takes all byte strings out of the operation. Their concatenation is the *upload*, which ``UploadPart`` adds to
the state piece by piece. Then ``Uploaded`` carries the rest of the operation, and ``assemble`` makes it whole again.
The whole operation is then checked and applied in one entry by its usual handler, which knows nothing about parts.

Applying ``Uploaded`` deletes the upload, even if the operation is refused. An upload whose ``Uploaded`` never arrives
expires (``tables/store/uploads``).
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from msgspec.structs import astuple

from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Done, Outcome, Refused
from raftq_cluster.core.state import State
from raftq_cluster.core.structs import Frozen
from raftq_cluster.core.tables.store.uploads import UPLOAD_MS

_TAKEN_OUT: Final = b"?"
_LOST: Final = Refused("unavailable", "parts of a large request were lost on their way: retry")


def split(operation: Any, id_: str, part_bytes: int) -> tuple[Iterator[op.UploadPart], op.Uploaded]:
    """Split a large operation into log records: ``UploadPart`` items with its bytes, and a final ``Uploaded``.

    The parts are built lazily, and must precede the ``Uploaded`` in the log.
    """
    strings: list[bytes] = []

    def take_out(string: bytes) -> bytes:
        strings.append(string)
        return _TAKEN_OUT

    rest = _map_bytes(operation, take_out)
    sizes = [len(string) for string in strings]
    return _parts(strings, id_, part_bytes), op.Uploaded(id_, sizes, rest)


def _parts(strings: Sequence[bytes], id_: str, part_bytes: int) -> Iterator[op.UploadPart]:
    reader = _Reader(strings)
    for offset in range(0, sum([len(string) for string in strings]), part_bytes):
        yield op.UploadPart(id_, offset, reader.read(part_bytes))


def add_part(state: State, operation: op.UploadPart) -> Outcome:
    """Add a part to its upload."""
    expires_at = state.now_ms + UPLOAD_MS
    is_added = state.uploads.add(operation.id, expires_at, operation.offset, operation.data)
    return Done() if is_added else _LOST


def assemble(state: State, operation: op.Uploaded) -> Any:
    """Rebuild the operation that ``split`` took apart, and remove its uploaded parts from the state.

    Return ``Refused`` if parts are missing.
    """
    upload = state.uploads.take(operation.id)
    if upload.size_bytes != sum(operation.sizes):
        return _LOST
    reader = _Reader(upload.parts)
    remaining = iter(operation.sizes)
    return _map_bytes(operation.operation, lambda _placeholder: reader.read(next(remaining, 0)))


def count_placeholders(operation: op.Uploaded) -> int:
    """Return how many byte strings ``assemble`` will put back. It needs exactly that many sizes."""
    placeholders: list[bytes] = []

    def note(placeholder: bytes) -> bytes:
        placeholders.append(placeholder)
        return placeholder

    _map_bytes(operation.operation, note)
    return len(placeholders)


def _map_bytes(item: Any, replace: Callable[[bytes], bytes]) -> Any:
    """Return a copy of ``item`` in which ``replace`` has been applied to each byte string.

    Nested structs, lists and tuples are visited depth first.
    """
    if isinstance(item, bytes):
        return item and replace(item)  # skip empty strings, whose number depends on the version
    if isinstance(item, Frozen):
        return type(item)(*_map_bytes(astuple(item), replace))
    if isinstance(item, list):
        return [_map_bytes(field, replace) for field in item]
    if isinstance(item, tuple):
        return tuple([_map_bytes(field, replace) for field in item])
    return item


class _Reader:
    """Reads several byte strings as one stream. It does not join them first, so each byte is copied only once."""

    def __init__(self, strings: Sequence[bytes]) -> None:
        self._views = deque([memoryview(string) for string in strings])

    def read(self, size_bytes: int) -> bytes:
        """Return the next ``size_bytes`` bytes, or fewer if the data ends first."""
        pieces = []
        while size_bytes and self._views:
            view = self._views.popleft()
            if len(view) > size_bytes:
                self._views.appendleft(view[size_bytes:])
            pieces.append(view[:size_bytes])
            size_bytes -= len(pieces[-1])
        return b"".join(pieces)
