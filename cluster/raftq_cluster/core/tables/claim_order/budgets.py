"""The arithmetic of budgets: rates that count a *unit*, such as tokens, instead of starts.

A budget is a row of settings with ``shared`` and ``unit``. Shared limits name it in their setting ``budgets``. It has
one bucket for ``rate``, and one for each group with a rate. As in ``rates``, a bucket is the time up to which its
allowance is used. That time can be in the future: the bucket is then in *debt*.

A claim never looks at a cost. The task starts, its cost is charged, and its limit then waits until the debt is repaid.
So a large task cannot starve, and can cost more than the bucket holds. ``handlers/limits/debts`` has these waits.
"""

from collections.abc import Iterable
from functools import lru_cache
from typing import Final, Protocol

# Ends the name of each bucket of a budget or a debt. No queue or group has a tab in its name, so none can share such a
# bucket. The slash keeps the prefix of a name without further slashes.
SUFFIX: Final = "/\t"
_PERIODS_US: Final = {"s": 1_000_000, "m": 60_000_000, "h": 3_600_000_000}
_SAVED_PARTS: Final = 2  # a bucket holds this fraction of one period's allowance
# The most that one task is charged. So claims never reach ``_LATEST_US``, and a refund never exceeds its charge.
_MAX_CHARGE_US: Final = 400 * 86_400_000_000
_LATEST_US: Final = 2**62  # keeps a bucket within 64 bits


class Buckets(Protocol):
    """What this module needs of ``RateLimits``."""

    def empty_at_us(self, name: str) -> int: ...


def amounts_of(cost: str) -> dict[str, int]:
    """Return the amounts in a stored cost, such as ``"input=1200 output=400"``, by unit."""
    amounts = {}
    for part in cost.split():
        unit, amount = part.split("=")
        amounts[unit] = int(amount)
    return amounts


@lru_cache(1_024)
def _parsed(rate: str) -> tuple[int, int]:
    count, period = rate.split("/")
    return int(count), _PERIODS_US[period]


def duration_us(rate: str, amount: int) -> int:
    """Return how long a rate needs for an amount, rounded up. One unit can take far less than a microsecond."""
    count, period_us = _parsed(rate)
    return min(-(-amount * period_us // count), _MAX_CHARGE_US)


def charged(rate: str, empty_at_us: int, charge_us: int, now_ms: int) -> tuple[int, int]:
    """Return a bucket after a charge, which is negative for a refund, and the time in ms when it is full again."""
    saved_us = _parsed(rate)[1] // _SAVED_PARTS
    empty_at_us = min(max(max(empty_at_us, now_ms * 1_000 - saved_us) + charge_us, 0), _LATEST_US)
    return empty_at_us, (empty_at_us + saved_us) // 1_000


def available(rate: str, empty_at_us: int, now_ms: int) -> int:
    """Return the amount in a bucket, rounded down. It is negative for a debt."""
    count, period_us = _parsed(rate)
    return min(now_ms * 1_000 - empty_at_us, period_us // _SAVED_PARTS) * count // period_us


def key_of(name: str, group: str | None) -> str:
    """Return the name of a budget's bucket, or of a limit's debt. The group None stands for all groups together."""
    return name + SUFFIX if group is None else f"{name} {group}{SUFFIX}"


def latest_us(buckets: Buckets, budgets: Iterable[str], group: str | None) -> int:
    """Return when none of these budgets is in debt."""
    return max([buckets.empty_at_us(key_of(name, group)) for name in budgets], default=0)


def repaid_ms(buckets: Buckets, limit: str, budgets: str | None, group: str | None) -> int:
    """Return when the ``budgets`` of a limit let it, or its group, start a task again."""
    return (buckets.empty_at_us(key_of(limit, group)) + 999) // 1_000 if budgets else 0
