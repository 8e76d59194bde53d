"""A reference to a task's value on disk; see ``backends/raft/values`` and ``backends/postgres/values``.

The same value can be on disk on one node and in memory on another. To behave the same on all nodes, the state machine
may use only the length of a task's value. The backend replaces references by their bytes before they reach the service.
"""

from typing import Final, NamedTuple, TypeAlias

_BITS: Final = 32
_MASK: Final = 2**_BITS - 1
START_BYTES: Final = 100
# When a value of at least this size moves to disk, its first ``START_BYTES`` bytes stay in memory as a preview. Smaller
# values get no preview, so a preview is always under 1 % of its value.
_MIN_BYTES_FOR_START: Final = 16 * 2**10


class UnloadedValueError(TypeError):
    """Code needs the bytes of a value that the backend has not loaded. This is a bug."""


class ValueLocation(NamedTuple):
    """Where a value is, and its CRC-32. Each field has 32 bits."""

    file: int
    offset: int
    crc: int
    size: int


class Stored:
    """An immutable reference to a value on disk. ``len`` returns the size of the value.

    It is not a subclass of ``bytes``, so that code which forgets to load the value fails, and mypy reports it.
    """

    __slots__ = ("packed", "start")

    def __init__(self, packed: int, start: bytes = b"") -> None:
        # The first bytes of a large value, which listings show without reading the disk; see ``start_of``.
        self.start = start
        # The fields of a ``ValueLocation`` packed into one integer, which needs a third of the tuple's memory.
        self.packed = packed

    @classmethod
    def at(cls, file: int, offset: int, crc: int, size: int, start: bytes = b"") -> "Stored":
        """Return the reference with these fields of ``ValueLocation``."""
        return cls(((file << _BITS | offset) << _BITS | crc) << _BITS | size, start)

    def __len__(self) -> int:
        return self.packed & _MASK

    @property
    def file(self) -> int:
        return self.packed >> 3 * _BITS

    def location(self) -> ValueLocation:
        packed = self.packed
        return ValueLocation(
            self.file, packed >> 2 * _BITS & _MASK, packed >> _BITS & _MASK, packed & _MASK
        )


Value: TypeAlias = bytes | Stored


def loaded(value: Value) -> bytes:
    """Return the bytes of a value. Raises ``UnloadedValueError`` if it is on disk."""
    if isinstance(value, Stored):
        raise UnloadedValueError("the value is on disk")
    return value


def start_of(value: bytes) -> bytes:
    """Return the first bytes of a large value, which stay in memory as a preview when the value moves to disk.

    Return b"" if the value is shorter than ``_MIN_BYTES_FOR_START``.
    """
    return value[:START_BYTES] if len(value) >= _MIN_BYTES_FOR_START else b""
