"""Stand-ins for the classes of NumPy and pandas, which the quick tests do not install."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any


class Array:
    """A stand-in for ``numpy.ndarray``: it is not a ``Sequence``, and ``==`` does not return a bool.

    If ``items`` is a scalar, it stands in for a NumPy scalar such as ``numpy.bool_``.
    """

    __slots__ = ("_items", "dtype")
    __hash__: Any = None

    def __init__(self, items: Any, kind: str = "f") -> None:
        self._items = items
        self.dtype = SimpleNamespace(kind=kind)

    def tolist(self) -> Any:
        return self._items

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[Any]:
        return (Array(item, self.dtype.kind) for item in self._items)

    def __eq__(self, other: object) -> Any:
        return self if isinstance(self._items, list) else self._items == other

    def __bool__(self) -> bool:
        raise ValueError("the truth value of an array is ambiguous")


class Series(Array):
    """A stand-in for ``pandas.Series``: an array with labels, which ``tolist`` drops."""

    def keys(self) -> range:
        return range(len(self))


class DataFrame:
    """A stand-in for ``pandas.DataFrame``: ``len`` counts the rows, but iteration yields the column names."""

    def __init__(self, **columns: list[Any]) -> None:
        self._columns = columns

    def __len__(self) -> int:
        return min(map(len, self._columns.values()))

    def __iter__(self) -> Iterator[str]:
        return iter(self._columns)
