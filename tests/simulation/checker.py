"""Collect the violations of a run."""

from collections.abc import Callable


class Checker:
    """Collects violations, and passes each to ``note``, which adds it to the trace."""

    def __init__(self, note: Callable[[str], None]) -> None:
        self._note = note
        self.violations: list[str] = []

    def report(self, message: str) -> None:
        self.violations.append(message)
        self._note(f"VIOLATION: {message}")

    @property
    def has_violations(self) -> bool:
        return bool(self.violations)
