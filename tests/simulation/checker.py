"""Collect the violations of a run."""

from collections.abc import Callable


class BrokenError(Exception):
    """A promise was broken; the run need not go on."""


class Checker:
    """The violations that were found. ``note`` takes each for the trace."""

    def __init__(self, note: Callable[[str], None]) -> None:
        self._note = note
        self.violations: list[str] = []

    def report(self, sentence: str) -> None:
        self.violations.append(sentence)
        self._note(f"VIOLATION: {sentence}")

    @property
    def is_broken(self) -> bool:
        return bool(self.violations)
