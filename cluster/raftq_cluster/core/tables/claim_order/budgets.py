"""The arithmetic of budgets: rates that count a *unit*, such as tokens, instead of starts.

A budget is a row of settings with ``shared`` and ``unit``. Shared limits name it in their setting ``budgets``. It has
one bucket for ``rate``, and one for each group with a rate. As in ``rates``, a bucket is the time up to which its
allowance is used. That time can be in the future: the bucket is then in *debt*.

A claim never looks at a cost. The task starts, its cost is charged, and its limit then waits until the debt is repaid.
So a large task cannot starve, and can cost more than the bucket holds.

A limit waits only for the debt that its *own* last charge has left, not for what other limits have added since.
Otherwise a busy limit would take the allowance whenever it is free, and a limit that also waits for something else
would never get any. The price is that each limit of a budget can overdraw it by one task.
"""

from collections.abc import Iterable
from typing import Final, Protocol

_PERIODS_US: Final = {"s": 1_000_000, "m": 60_000_000, "h": 3_600_000_000}
_SAVED_PARTS: Final = 2  # a bucket holds this fraction of one period's allowance
_MAX_DEBT_US: Final = 400 * 86_400_000_000  # keeps the timestamp within 64 bits


class Buckets(Protocol):
    """What this module needs of ``RateLimits``."""

    def empty_at_us(self, name: str) -> int: ...


def amounts_of(cost: str) -> dict[str, int]:
    """Return the amounts in a stored cost, such as ``"input=1200 output=400"``, by unit."""
    return {unit: int(amount) for unit, amount in [part.split("=") for part in cost.split()]}


def cost_in(cost: str, unit: str, default: int) -> int:
    """Return the amount of one unit in a stored cost."""
    return amounts_of(cost).get(unit, default)


def duration_us(rate: str, amount: int) -> int:
    """Return how long a rate needs for an amount, rounded up. One unit can take far less than a microsecond."""
    count, period = rate.split("/")
    return -(-amount * _PERIODS_US[period] // int(count))


def charged(rate: str, empty_at_us: int, amount: int, now_ms: int) -> tuple[int, int]:
    """Return a bucket after a charge, which is negative for a refund, and the time in ms when it is full again."""
    saved_us, now_us = _PERIODS_US[rate[-1]] // _SAVED_PARTS, now_ms * 1_000
    empty_at_us = max(empty_at_us, now_us - saved_us) + duration_us(rate, amount)
    empty_at_us = min(empty_at_us, now_us + _MAX_DEBT_US)
    return empty_at_us, (empty_at_us + saved_us) // 1_000 + 1


def key_of(name: str, group: str | None) -> str:
    """Return the name of a bucket. The group None stands for all groups together."""
    return name if group is None else f"{name} {group}"


def debt_key(limit: str, group: str | None) -> str:
    """Return the name under which the debt is stored that a limit's last charge has left."""
    return key_of(f"{limit}/raftq-debt", group)


def latest_us(buckets: Buckets, budgets: Iterable[str], group: str | None) -> int:
    """Return when none of these budgets is in debt."""
    return max([buckets.empty_at_us(key_of(name, group)) for name in budgets], default=0)


def repaid_ms(buckets: Buckets, limit: str, budgets: str | None, group: str | None) -> int:
    """Return when a limit's budgets let it start a task again. Another limit's refund can bring that forward."""
    if not budgets:
        return 0
    own_us = buckets.empty_at_us(debt_key(limit, group))
    return (min(own_us, latest_us(buckets, budgets.split(), group)) + 999) // 1_000
