"""Exponential backoff with jitter, so that many clients do not retry at the same moment."""

import random
from dataclasses import dataclass
from typing import Final

# Caps the exponent, so that the power cannot overflow. Any max_s is reached long before.
_MAX_DOUBLINGS: Final = 60


@dataclass(frozen=True, slots=True)
class Backoff:
    """Delays of ``first_s * 2**round`` seconds, ``max_s`` at most, reduced by a random jitter."""

    first_s: float
    max_s: float
    listed_s: tuple[float, ...] = ()  # replace the delays of the first rounds
    jitter: float = 0.5  # the largest fraction by which a delay is reduced

    def delay_s(self, rounds: int) -> float:
        """Return the delay in seconds before a retry. ``rounds`` is 0 for the first retry, 1 for the second."""
        return self.longest_s(rounds) * (1 - self.jitter + self.jitter * random.random())  # noqa: S311 - only jitter

    def longest_s(self, rounds: int) -> float:
        """Return the delay without its jitter."""
        if rounds < len(self.listed_s):
            return self.listed_s[rounds]
        return min(self.max_s, self.first_s * 2.0 ** min(rounds, _MAX_DOUBLINGS))
