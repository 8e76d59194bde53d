"""The classes ``Limit`` and ``Budget``. Workers store each as a row of queue settings with ``shared``."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TypedDict

from raftq.jobs.limits.outages import OutageDetector
from raftq.wire.durations import Duration


class Budget:
    """An allowance in a unit such as tokens. :meth:`App.budget` returns it, and ``budgets=`` of a limit takes it."""

    def __init__(self, path: str, unit: str, rates: Mapping[str, str]) -> None:
        self.path = path
        """The name of the budget for operators and plans, as in ``client.groups.configure(PATH, GROUP, rate=…)``."""
        self.unit = unit
        """What the budget counts."""
        self._rates = rates

    def __repr__(self) -> str:
        return f"Budget({self.path!r})"


class LimitOptions(TypedDict, total=False):
    """The options of :meth:`raftq.App.limit`."""

    rate: str | None
    max_running: int | None
    rate_per_group: str | None
    max_running_per_group: int | None
    burst: int | None
    pause_on: type[Exception] | tuple[type[Exception], ...]
    pause_for: Duration
    budgets: Sequence[Budget]


@dataclass(frozen=True, kw_only=True, slots=True)
class LimitSpec:
    """What the code declares about a limit."""

    settings: Mapping[str, object]
    outages: OutageDetector
    budgets: Sequence[Budget]
    units: Sequence[str]  # of the budgets, without duplicates


class Limit:
    """A limit that several job functions share. :meth:`App.limit` returns it, and ``uses=`` takes it."""

    def __init__(self, path: str, spec: LimitSpec) -> None:
        self.path = path
        """The name of the limit for operators, as in ``raftq queues pause PATH``."""
        self._spec = spec

    def __repr__(self) -> str:
        return f"Limit({self.path!r})"


def limit_spec(limit: Limit) -> LimitSpec:
    """Return the settings, the budgets and the outage detector of a limit."""
    return limit._spec  # noqa: SLF001 - other modules get the private field only here


def settings_of(shared: Limit | Budget) -> dict[str, object]:
    """Return the queue settings that the code declares for a limit or a budget."""
    if isinstance(shared, Limit):
        return dict(limit_spec(shared).settings)
    return {"shared": True, "unit": shared.unit, **shared._rates}  # noqa: SLF001 - likewise
