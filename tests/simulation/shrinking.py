"""Shrink a failing run: remove faults and clients for as long as it still fails.

The method is delta debugging. Each attempt is a whole run, so their number is limited. A safety violation is never
shrunk to a run that merely makes no progress, because that is a different failure.
"""

from collections.abc import Callable, Sequence
from typing import Final

from tests.simulation.options import Options
from tests.simulation.simulation import Result

MAX_RUNS: Final = 60


class Shrinker:
    """Shrinks failing runs. ``run`` executes a simulation, and ``log`` prints progress."""

    def __init__(self, run: Callable[[Options], Result], tell: Callable[[str], None]) -> None:
        self._run = run
        self._tell = tell
        self._runs = 0
        self._may_stand_still = True

    def shrink(self, result: Result) -> Result:
        """Return the smallest failing run that was found, which may be ``result`` itself."""
        self._may_stand_still = _stands_still(result)
        options = result.options
        faults = options.faults
        if faults is None:
            faults = tuple(fault.number for fault in result.planned if fault.at_s < result.seconds)
        result = self._smaller(result, faults, lambda o, kept: o._replace(faults=kept))
        clients = result.options.clients
        if clients is None:
            clients = tuple(range(result.clients))
        return self._smaller(result, clients, lambda o, kept: o._replace(clients=kept))

    def _smaller(
        self,
        result: Result,
        numbers: Sequence[int],
        with_only: Callable[[Options, tuple[int, ...]], Options],
    ) -> Result:
        kept, parts = tuple(numbers), 2
        while kept and self._runs < MAX_RUNS:
            size = max(1, len(kept) // parts)
            for start in range(0, len(kept), size):
                fewer = kept[:start] + kept[start + size :]
                found = self._try(with_only(result.options, fewer))
                if found is not None:
                    result, kept = found, fewer
                    parts = max(2, parts - 1)
                    break
            else:
                if size == 1:
                    return result
                parts = min(len(kept), parts * 2)
        return result

    def _try(self, options: Options) -> Result | None:
        if self._runs >= MAX_RUNS:
            return None
        self._runs += 1
        result = self._run(options)
        if result.broken and (self._may_stand_still or not _stands_still(result)):
            self._tell(f"still broken: {options.command()}")
            return result
        return None


def _stands_still(result: Result) -> bool:
    """Return whether the run violates only liveness, and not safety."""
    return all(sentence.startswith("no progress") for sentence in result.broken)
