"""The random number generator: a 64-bit linear congruential generator that each log entry seeds.

Python's ``random`` may change between versions; these ten lines do not. The constants are Knuth's, from MMIX. Only the
high bits are used, because the low bits of such a generator are less random.
"""

from typing import Final

_MULTIPLIER: Final = 6364136223846793005
_INCREMENT: Final = 1442695040888963407
_MASK: Final = 2**64 - 1


class Prng:
    """The random numbers of one entry. Set ``state`` to the entry's seed before its operations are applied."""

    __slots__ = ("state",)

    def __init__(self) -> None:
        self.state = 0

    def below(self, bound: int) -> int:
        """Return a random number in ``[0, bound)``; ``bound`` is 1 to 2**31.

        The modulo bias is below ``bound / 2**31``.
        """
        self.state = state = (self.state * _MULTIPLIER + _INCREMENT) & _MASK
        return (state >> 33) % bound
