"""A token bucket that limits how many tasks a queue with a ``rate`` hands out.

Each claimed task uses one token, and tokens are generated at even intervals. The bucket stores no token count, only the
timestamp ``empty_at_us`` (µs since the epoch). All tokens generated up to that time are used up. The number of
available tokens is calculated from the time that has passed since then, so nothing has to refill the bucket. If the
rate changes, the timestamp is kept.
"""

from typing import Final, NamedTuple

_UNITS_MS: Final = {"s": 1_000, "m": 60_000, "h": 3_600_000}
_SECOND_MS: Final = 1_000
# A claim that waits for a token is woken when the token is due. That time is rounded up to a multiple of this many ms.
# Each wake-up can need a log entry that only advances the time, so without rounding a high rate could cause many such
# entries.
#
# There is no rounding if ``burst`` is set, because a small bucket would overflow and lose tokens during the extra wait.
WAKE_MS: Final = 10


class Rate(NamedTuple):
    """The parameters of a token bucket, which gains one token every ``spacing_us`` and holds at most ``capacity``.

    The capacity is the ``burst`` setting, or by default one second's worth of tokens.
    """

    spacing_us: int
    capacity: int
    # The time at which waiting claims are woken is rounded up to a multiple of this.
    wake_step_ms: int

    def tokens(self, empty_at_us: int, now_ms: int) -> int:
        """Return how many tasks may be handed out now."""
        return min((now_ms * 1_000 - empty_at_us) // self.spacing_us, self.capacity)

    def is_bottleneck(self, empty_at_us: int, now_ms: int) -> bool:
        """Return whether the rate limit is holding tasks back.

        This is assumed if the bucket holds at most half of its capacity, rounded up.
        """
        return (now_ms * 1_000 - empty_at_us) // self.spacing_us <= (self.capacity + 1) // 2

    def is_underused(self, empty_at_us: int, now_ms: int) -> bool:
        """Return whether tokens are going unused, which is assumed if the bucket is more than half full.

        That test alone would be wrong for a capacity of 1. Such a bucket is briefly full even if every token gets used,
        because a claim always comes a little after the token is generated. So there is a second condition: more than
        ``1.1 * spacing_us`` must have passed since ``empty_at_us``.
        """
        return 10 * (now_ms * 1_000 - empty_at_us) > max(5 * self.capacity, 11) * self.spacing_us

    def consume(self, empty_at_us: int, now_ms: int) -> int:
        """Return the new ``empty_at_us`` after one more token is used."""
        # The ``max`` discards the tokens that were generated while the bucket was full.
        return max(empty_at_us, now_ms * 1_000 - self.capacity * self.spacing_us) + self.spacing_us

    def next_ms(self, empty_at_us: int) -> int:
        """Return the time from which the next token is available."""
        return (empty_at_us + self.spacing_us + 999) // 1_000  # rounded up

    def wake_ms(self, empty_at_us: int) -> int:
        """Return when to wake the claims that wait for the next token, or 0 if no token has been used."""
        step_ms = self.wake_step_ms
        return (self.next_ms(empty_at_us) + step_ms - 1) // step_ms * step_ms if empty_at_us else 0

    def full_ms(self, empty_at_us: int) -> int:
        """Return the time from which the bucket is full again."""
        return (empty_at_us + self.capacity * self.spacing_us + 999) // 1_000


def parse_rate(text: str, burst: int | None = None, *, is_capped: bool = False) -> Rate:
    """Parse a rate such as ``100/s``, ``20/m`` or ``5000/h``.

    The interval between tokens is rounded up, so the average rate is never too high. ``burst`` is the bucket's
    capacity, which defaults to one second's worth of tokens. If ``is_capped``, the capacity cannot exceed that default.
    """
    count, unit = text.split("/")
    number = int(count)
    unit_ms = _UNITS_MS[unit]
    spacing_us = (unit_ms * 1_000 + number - 1) // number
    default = max(1, number * _SECOND_MS // unit_ms)
    capacity = default if not burst or (is_capped and burst > default) else burst
    return Rate(spacing_us, capacity, 1 if burst else WAKE_MS)
