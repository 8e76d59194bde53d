"""A token bucket that limits how many tasks a queue with a ``rate`` hands out.

Each claimed task uses one token, and tokens are generated at even intervals. The bucket's state is one timestamp,
``empty_at_us``, in µs since the epoch: all tokens that were generated up to that time are used. So refilling takes no
work, and a changed rate continues from the same timestamp.
"""

from typing import Final, NamedTuple

_UNITS_MS: Final = {"s": 1_000, "m": 60_000, "h": 3_600_000}
_SECOND_MS: Final = 1_000


class Rate(NamedTuple):
    """One token every ``spacing_us``. The bucket holds ``capacity`` tokens: one second's worth, but at least one."""

    spacing_us: int
    capacity: int

    def tokens(self, empty_at_us: int, now_ms: int) -> int:
        """Return how many tasks may be handed out now."""
        return min((now_ms * 1_000 - empty_at_us) // self.spacing_us, self.capacity)

    def consume(self, empty_at_us: int, now_ms: int) -> int:
        """Return the new ``empty_at_us`` after one more token is used."""
        # The ``max`` discards the tokens that were generated while the bucket was full.
        return max(empty_at_us, now_ms * 1_000 - self.capacity * self.spacing_us) + self.spacing_us

    def next_ms(self, empty_at_us: int) -> int:
        """Return the time from which the next token is available."""
        return (empty_at_us + self.spacing_us + 999) // 1_000  # rounded up

    def full_ms(self, empty_at_us: int) -> int:
        """Return the time from which the bucket is full again."""
        return (empty_at_us + self.capacity * self.spacing_us + 999) // 1_000


def parse_rate(text: str) -> Rate:
    """Parse ``100/s``, ``20/m`` or ``5000/h``. The interval is rounded up, so the average rate is never too high."""
    count, unit = text.split("/")
    number, unit_ms = int(count), _UNITS_MS[unit]
    spacing_us = (unit_ms * 1_000 + number - 1) // number
    return Rate(spacing_us, capacity=max(1, number * _SECOND_MS // unit_ms))
