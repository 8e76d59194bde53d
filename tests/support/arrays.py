"""Stand-ins for the classes of NumPy and pandas, which the quick tests do not install."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any


class Array:
    """Like ``numpy.ndarray``, it is no ``Sequence``, and ``==`` yields no bool. With a scalar, it is like ``numpy.bool_``."""

    __slots__ = ("_items", "dtype")
    __hash__: Any = None

    def __init__(self, items: Any, kind: str = "f") -> None:
        self._items, self.dtype = items, SimpleNamespace(kind=kind)

    def tolist(self) -> Any:
        return self._items

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[Any]:
        return (Array(it, self.dtype.kind) for it in self._items)

    def __eq__(self, other: object) -> Any:
        return self if isinstance(self._items, list) else self._items == other

    def __bool__(self) -> bool:
        raise ValueError("the truth value of an array is ambiguous")


class Series(Array):
    """``tolist`` drops its labels."""

    def keys(self) -> range:
        return range(len(self))


class DataFrame:
    """Its length counts the rows, but it yields the names of the columns."""

    def __init__(self, **columns: list[Any]) -> None:
        self._columns = columns

    def __len__(self) -> int:
        return min(map(len, self._columns.values()))

    def __iter__(self) -> Iterator[str]:
        return iter(self._columns)
