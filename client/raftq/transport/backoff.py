"""Exponential backoff with jitter, so that many clients do not retry at the same moment."""

import random
from dataclasses import dataclass
from typing import Final

# Caps the exponent, so that the power cannot overflow. Any max_s is reached long before.
_MAX_DOUBLINGS: Final = 60


@dataclass(frozen=True, slots=True)
class Backoff:
    """Delays of ``first_s * 2**round`` seconds, ``max_s`` at most, reduced by a random jitter of up to half."""

    first_s: float
    max_s: float

    def delay_s(self, rounds: int) -> float:
        """Return the delay in seconds before a retry. ``rounds`` is 0 for the first retry, 1 for the second."""
        return self.longest_s(rounds) * (0.5 + random.random() / 2)  # noqa: S311 - jitter, not security

    def longest_s(self, rounds: int) -> float:
        """Return the delay without its jitter."""
        return min(self.max_s, self.first_s * 2.0 ** min(rounds, _MAX_DOUBLINGS))
