"""The class ``Limit``, which ``App.limit`` returns. Workers store it as a row of queue settings with ``shared``."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TypedDict

from raftq.jobs.limits.outages import OutageDetector
from raftq.wire.durations import Duration


class LimitOptions(TypedDict, total=False):
    """The options of :meth:`raftq.App.limit`."""

    rate: str | None
    max_running: int | None
    rate_per_group: str | None
    max_running_per_group: int | None
    burst: int | None
    pause_on: type[Exception] | tuple[type[Exception], ...]
    pause_for: Duration


@dataclass(frozen=True, kw_only=True, slots=True)
class LimitSpec:
    """What the code declares about a limit."""

    settings: Mapping[str, object]
    outages: OutageDetector | None  # None without ``pause_on``


class Limit:
    """A limit that several job functions share. :meth:`App.limit` returns it, and ``uses=`` takes it."""

    def __init__(self, path: str, spec: LimitSpec) -> None:
        self.path = path
        """The name of the limit for operators, as in ``raftq queues pause PATH``."""
        self._spec = spec

    def __repr__(self) -> str:
        return f"Limit({self.path!r})"


def limit_spec(limit: Limit) -> LimitSpec:
    """Return the settings and the outage detector of a limit."""
    return limit._spec  # noqa: SLF001 - other modules get the private field only here
