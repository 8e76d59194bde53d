"""The stored steps of a job (*rows*), and how a call in a later run is matched to its row.

A step is *beside* the job's function if it is called from another asyncio task or thread. Other steps are sequential.
"""

from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from threading import Lock
from typing import Any, Final

import msgspec

from raftq.jobs.losses import Zones
from raftq.values import decode_json

CANCELLED_ERROR: Final = "the function has cancelled it"  # the ``error`` of a cancelled step


class Step(msgspec.Struct, omit_defaults=True, kw_only=True, eq=False):
    """A finished or waiting step, as it is stored in the header of the job."""

    call: str
    """The function and its arguments, such as ``charge(7)``. Later runs find the row by this text."""
    result: Any = None
    zones: Zones = {}
    """The time zones in the result."""
    error: str = ""
    """The error of the last attempt, if the step has failed permanently."""
    until: int = 0
    """When the pause or the wait ends, in ms since the epoch; 0 if the step is not waiting."""
    parts: str = ""
    """For ``map``: the random text from which the ids of the parts are derived."""
    count: int = 0
    """For ``map``: the number of parts."""
    beside: bool = False
    """Whether the step was called from another asyncio task or thread than the job's function."""
    number: int = 0
    """How many equal concurrent calls started before this one. Needed because they can finish in any order."""
    overtakes: bool = False
    """Whether the function reached this sequential step while a concurrent step had no result yet."""
    is_alone: bool = False
    """Whether the job waits only for this pause. If it then runs early, that is deliberate, and ends the pause."""

    def copy_result(self) -> Any:
        """Return a copy of the result, because the caller may mutate it and each later step stores this row again."""
        return decode_json(msgspec.json.encode(self.result))


class StepRows:
    """The steps of one job. A ``def`` function can call steps in several threads, so there is a lock."""

    def __init__(self, stored: Sequence[object]) -> None:
        self.lock = Lock()
        self.all = msgspec.convert(stored, list[Step]) if stored else []  # most jobs have none
        self.size_bytes = len(msgspec.json.encode(self.all))
        self._unreached: list[Step] = []
        self._unreached_concurrent: list[Step] = []
        for step in self.all:
            (self._unreached_concurrent if step.beside else self._unreached).append(step)
        self._cancelled: list[Step] = []
        self._numbers: set[tuple[str, int]] = set()

    def next_sequential(self) -> Step | None:
        """Return the next sequential row that this run has not reached yet."""
        return self._unreached[0] if self._unreached else None

    def describe_mismatch(self, call: str) -> str:
        """Describe the mismatch between ``call`` and the first row that this run has not reached."""
        unreached = {*self._unreached, *self._unreached_concurrent}
        number, row = next((n, row) for n, row in enumerate(self.all, 1) if row in unreached)
        return f"step {number} was {row.call} and is now {call}"

    def assign_number(self, call: str) -> int:
        """Assign to a concurrent call the lowest number that no equal call in this run has."""
        with self.lock:
            number = next(number for number in count() if (call, number) not in self._numbers)
            self._numbers.add((call, number))
            return number

    def pop_match(self, call: str, number: int | None, *, is_concurrent: bool) -> Step | None:
        """Return the stored row for a call, or None. Each row is returned once. ``number=None`` matches any number."""
        if not (self._unreached or self._unreached_concurrent):
            return None
        with self.lock:
            sequential = None
            if self._unreached and self._unreached[0].call == call:
                sequential = self._unreached[0]
            candidates = [
                step
                for step in self._unreached_concurrent
                if step.call == call and number in {None, step.number}
            ]
            # Prefer a row that was not cancelled.
            concurrent = min(
                candidates, key=lambda step: step.error == CANCELLED_ERROR, default=None
            )
            row = (concurrent or sequential) if is_concurrent else (sequential or concurrent)
            if row is not None:
                unreached = self._unreached_concurrent if row is concurrent else self._unreached
                unreached.remove(row)
            return row

    def add(self, step: Step, *, is_concurrent: bool, overtakes: bool) -> None:
        """Append the rows of cancelled steps, and then ``step``. The caller holds the lock."""
        overtakes = overtakes or bool(self._cancelled)
        self.all += [other for other in self._cancelled if other not in self.all]
        self._cancelled.clear()
        if step not in self.all:
            step.beside = is_concurrent
            step.overtakes = overtakes and not is_concurrent
            self.all.append(step)

    def record_cancellation(self, step: Step, row: Step | None, *, is_concurrent: bool) -> None:
        """Record that the function has cancelled a step, for example by a timeout.

        ``row`` is the step's row if an earlier run has cancelled it, too. The cancellation is stored with the next
        step, because later runs must then take the same path: a sequential step raises ``TimeoutError`` at once. A
        concurrent step runs again instead, because the function may have cancelled it for another reason.
        """
        with self.lock:
            with suppress(ValueError):
                self.all.remove(step)  # it was about to be stored
            self._numbers.discard((step.call, step.number))
            cancelled = Step(
                call=step.call, number=step.number, error=CANCELLED_ERROR, beside=is_concurrent
            )
            self._cancelled.append(row or cancelled)
