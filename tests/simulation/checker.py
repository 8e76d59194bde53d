"""Collect the violations of a run."""

from collections.abc import Callable


class BrokenError(Exception):
    """An invariant was violated, so the run can stop."""


class Checker:
    """Collects violations, and passes each to ``note``, which adds it to the trace."""

    def __init__(self, note: Callable[[str], None]) -> None:
        self._note = note
        self.violations: list[str] = []

    def report(self, sentence: str) -> None:
        self.violations.append(sentence)
        self._note(f"VIOLATION: {sentence}")

    @property
    def is_broken(self) -> bool:
        return bool(self.violations)
