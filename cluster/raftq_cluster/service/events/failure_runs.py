"""Track when the current failures of a queue began, and what became of its attempts since then.

A *run* of failures begins with a failed attempt. The run is over in any of these cases:

- No attempt has failed for five minutes.
- ``MIN_RECOVERED`` attempts in a row have succeeded.
- The share of failed attempts in the run is below ``MIN_FAILURE_RATIO``.

With these rules, a stray failure before an incident does not count as the incident's start. Nor does a stray success
count as the incident's end.
"""

from dataclasses import dataclass
from typing import Final

WINDOW_MS: Final = 300_000
MIN_FAILURE_RATIO: Final = 0.1  # a lower failure ratio is considered normal
MIN_RECOVERED: Final = 50


@dataclass(slots=True)
class FailureRun:
    """Counts the outcomes of a queue's attempts during one period of frequent failures, which began at ``since``.

    Times are log times in ms, rounded down to a second.
    """

    since: int = 0
    last_failed_at: int = 0
    done: int = 0
    retried: int = 0
    dead_lettered: int = 0
    done_in_a_row: int = 0

    def is_over(self, now_ms: int) -> bool:
        """Return whether this period of failures has ended, so that the next failure begins a new period."""
        failed = self.retried + self.dead_lettered
        return (
            not failed
            or now_ms - self.last_failed_at >= WINDOW_MS
            or self.done_in_a_row >= MIN_RECOVERED
            or failed < MIN_FAILURE_RATIO * (failed + self.done)
        )

    def add(self, at: int, done: int, retried: int, dead_lettered: int) -> None:
        """Add the outcomes of the attempts that ended during one second. ``at`` is the start of that second, in ms."""
        if retried or dead_lettered:
            if self.is_over(at):
                self.since = at
                self.done = 0
                self.retried = 0
                self.dead_lettered = 0
            self.last_failed_at = at
            self.done_in_a_row = 0
        else:
            self.done_in_a_row += done
        self.done += done
        self.retried += retried
        self.dead_lettered += dead_lettered
