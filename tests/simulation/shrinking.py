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

    def __init__(self, run: Callable[[Options], Result], log: Callable[[str], None]) -> None:
        self._run = run
        self._log = log
        self._runs = 0
        self._accepts_stalls = True

    def shrink(self, result: Result) -> Result:
        """Return the smallest failing run that was found, which may be ``result`` itself."""
        self._accepts_stalls = _is_only_stalled(result)
        options = result.options
        faults = options.faults
        if faults is None:
            faults = tuple(fault.number for fault in result.planned if fault.at_s < result.seconds)
        result = self._minimize(result, faults, lambda o, kept: o._replace(faults=kept))
        clients = result.options.clients
        if clients is None:
            clients = tuple(range(result.clients))
        return self._minimize(result, clients, lambda o, kept: o._replace(clients=kept))

    def _minimize(
        self,
        result: Result,
        numbers: Sequence[int],
        with_only: Callable[[Options, tuple[int, ...]], Options],
    ) -> Result:
        kept = tuple(numbers)
        parts = 2
        while kept and self._runs < MAX_RUNS:
            size = max(1, len(kept) // parts)
            for start in range(0, len(kept), size):
                fewer = kept[:start] + kept[start + size :]
                found = self._try(with_only(result.options, fewer))
                if found is not None:
                    result = found
                    kept = fewer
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
        if result.violations and (self._accepts_stalls or not _is_only_stalled(result)):
            self._log(f"still fails: {options.command()}")
            return result
        return None


def _is_only_stalled(result: Result) -> bool:
    """Return whether the run violates only liveness, and not safety."""
    return all(message.startswith("no progress") for message in result.violations)
