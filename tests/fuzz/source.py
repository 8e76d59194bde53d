"""Turn a fuzzer's input into choices, such as which steps to run and which bytes to corrupt.

Reading past the end yields zeros, so every input is valid, and a shorter input is a simpler test case.
"""

from collections.abc import Sequence
from random import Random
from typing import TypeVar

T = TypeVar("T")


class Source:
    """Consumes the fuzzer's input from the front, like libFuzzer's ``FuzzedDataProvider``."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    @property
    def is_exhausted(self) -> bool:
        """Whether all bytes have been read."""
        return self._at >= len(self._data)

    def byte(self) -> int:
        """Consume one byte, or return 0 if the input is exhausted."""
        if self.is_exhausted:
            return 0
        self._at += 1
        return self._data[self._at - 1]

    def below(self, bound: int) -> int:
        """Return a number ``0 <= n < bound``, consuming as many bytes as needed."""
        number = 0
        reach = 1
        while reach < bound:
            number = number << 8 | self.byte()
            reach = reach << 8
        return number % bound

    def pick(self, items: Sequence[T]) -> T:
        """Choose one of the items."""
        return items[self.below(len(items))]

    def take(self, count: int) -> bytes:
        """Consume up to ``count`` bytes."""
        taken = self._data[self._at : self._at + count]
        self._at += len(taken)
        return taken

    def blob(self, maximum: int) -> bytes:
        """Consume a length of up to ``maximum``, and then that many bytes."""
        return self.take(self.below(maximum + 1))

    def rest(self) -> bytes:
        """Consume all remaining bytes."""
        return self.take(len(self._data) - self._at)

    def chunks(self, data: bytes, maximum: int = 12) -> list[bytes]:
        """Split ``data`` at positions that the input chooses. If the input is exhausted, ``data`` seeds the choice."""
        below = Random(data).randrange if self.is_exhausted else self.below
        cuts = sorted(below(len(data) + 1) for _ in range(below(maximum)))
        return [data[a:b] for a, b in zip([0, *cuts], [*cuts, len(data)], strict=True)]


def corrupt(source: Source, data: bytes) -> bytes:
    """Return ``data`` with up to four corruptions: flipped bits, or deleted, inserted or overwritten bytes."""
    changed = bytearray(data)
    for _ in range(1 + source.below(4)):
        at = source.below(len(changed) + 1)
        choice = source.below(6)
        if choice == 0 and at < len(changed):
            changed[at] ^= 1 << source.below(8)
        elif choice == 1:
            del changed[at:]
        elif choice == 2:
            changed[at:at] = source.blob(64) or b"\0"
        elif choice == 3:
            del changed[at : at + 1 + source.below(64)]
        elif choice == 4:
            size = 1 + source.below(700)
            changed[at : at + size] = bytes(min(size, len(changed) - at))
        else:
            chunk = source.blob(64) or b"\xff"
            changed[at : at + len(chunk)] = chunk
    return bytes(changed)
