"""The stored steps of a job, and how a call in a later run is matched to one of them.

A *row* is a ``Step`` in the list that is stored in the job's task. A step is *concurrent* if it is called from another
asyncio task or thread than the job's function, and *sequential* otherwise.

A row is *unreached* until a call of this run has matched it. Sequential rows must be reached in their stored order, so
a call can match only the first of them. Concurrent rows match in any order, by the text and the number of the call.
If no row of its own kind matches, a call takes one of the other kind, so that new code may move a step into a task.
"""

from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from threading import Lock
from typing import Any, Final

import msgspec

from raftq.jobs.time_zones import Zones
from raftq.values import decode_json

CANCELLED_ERROR: Final = "the function has cancelled it"  # the ``error`` of a cancelled step


class Step(msgspec.Struct, omit_defaults=True, kw_only=True, eq=False):
    """A finished or waiting step, as it is stored in the header of the job.

    Steps are compared by identity (``eq=False``), because equal calls with equal results are still separate steps.
    """

    call: str
    """The function and its arguments, such as ``charge(7)``. Later runs find the row by this text."""
    result: Any = None
    zones: Zones = {}
    """The time zones in the result."""
    error: str = ""
    """The error of the last attempt, if the step has failed permanently."""
    until: int = 0
    """When the sleep ends or the wait times out, in ms since the epoch; 0 if the step is not waiting."""
    parts: str = ""
    """For ``map``: the random text from which the ids of the parts are derived."""
    count: int = 0
    """For ``map``: the number of parts."""
    beside: bool = False
    """Whether the step is concurrent. The name is part of the stored format."""
    number: int = 0
    """How many equal concurrent calls started before this one. Needed because they can finish in any order."""
    overtakes: bool = False
    """Whether the function reached this sequential step while another step had no result yet.

    The other step may then have no row although the code is the same. ``Steps._is_new_in_code`` has an example.
    """
    is_alone: bool = False
    """For ``sleep``: whether the job waits for nothing else. If such a job runs early, someone has made its task ready
    to cut the sleep short."""

    def copy_result(self) -> Any:
        """Return a copy of the result, because the caller may mutate it and each later step stores this row again."""
        return decode_json(msgspec.json.encode(self.result))


class StepRows:
    """The steps of one job. A ``def`` function can call steps in several threads, so changes need ``lock``.

    The methods take it themselves, except ``add``.
    """

    def __init__(self, stored: Sequence[object]) -> None:
        self.lock = Lock()
        # All rows, as the next write stores them.
        self.all = msgspec.convert(stored, list[Step]) if stored else []  # most jobs have none
        self._unreached_sequential: list[Step] = []
        self._unreached_concurrent: list[Step] = []
        for step in self.all:
            if step.beside:
                self._unreached_concurrent.append(step)
            else:
                self._unreached_sequential.append(step)
        self._cancelled: list[Step] = []  # cancelled steps that become rows with the next ``add``
        self._numbers: set[tuple[str, int]] = set()  # (call, number) of this run's concurrent calls

    def next_sequential(self) -> Step | None:
        """Return the next sequential row that this run has not reached yet."""
        return self._unreached_sequential[0] if self._unreached_sequential else None

    def describe_mismatch(self, call: str) -> str:
        """Describe the mismatch between ``call`` and the first row that this run has not reached."""
        unreached = {*self._unreached_sequential, *self._unreached_concurrent}
        number, row = next((n, row) for n, row in enumerate(self.all, 1) if row in unreached)
        return f"step {number} was {row.call} and is now {call}"

    def assign_number(self, call: str) -> int:
        """Assign to a concurrent call the lowest number that no equal call in this run has."""
        with self.lock:
            number = next(number for number in count() if (call, number) not in self._numbers)
            self._numbers.add((call, number))
            return number

    def pop_match(self, call: str, number: int | None, *, is_concurrent: bool) -> Step | None:
        """Return the unreached row for a call, and mark it as reached; or return None.

        Only concurrent calls of functions have a ``number``. For other steps it is None, which matches any number.
        """
        if not (self._unreached_sequential or self._unreached_concurrent):
            return None
        with self.lock:
            sequential = None
            if self._unreached_sequential and self._unreached_sequential[0].call == call:
                sequential = self._unreached_sequential[0]
            candidates = [
                step
                for step in self._unreached_concurrent
                if step.call == call and number in {None, step.number}
            ]
            # A call that was cancelled and then repeated has two rows. Prefer the one with the result.
            concurrent = min(
                candidates, key=lambda step: step.error == CANCELLED_ERROR, default=None
            )
            row = (concurrent or sequential) if is_concurrent else (sequential or concurrent)
            if row is None:
                return None
            if row is concurrent:
                self._unreached_concurrent.remove(row)
            else:
                self._unreached_sequential.remove(row)
            return row

    def add(self, step: Step, *, is_concurrent: bool, overtakes: bool) -> None:
        """Append the steps that were cancelled since the last call, and then ``step``.

        The caller holds the lock, so that it can pass the rows to the worker before another thread adds one.
        A step that is a row already keeps its place: a ``map`` or ``wait_for`` that now has its result, or a step that
        an earlier run has cancelled too. ``overtakes`` says whether another step has no result yet.
        """
        overtakes = overtakes or bool(self._cancelled)  # a cancelled step has no result either
        self.all += [other for other in self._cancelled if other not in self.all]
        self._cancelled.clear()
        if step not in self.all:
            step.beside = is_concurrent
            step.overtakes = overtakes and not is_concurrent
            self.all.append(step)

    def record_cancellation(
        self, step: Step, earlier_row: Step | None, *, is_concurrent: bool
    ) -> None:
        """Record that the function has cancelled ``step``. ``earlier_row`` exists if an earlier run did so, too.

        For example, ``pay()`` times out, and the function calls the step ``refund()`` instead. Later runs must take the
        same path. So the cancellation becomes a row, which is stored together with that of ``refund()``.
        """
        with self.lock:
            # A step that is cancelled during its write has a row, but the function never got that result.
            with suppress(ValueError):
                self.all.remove(step)
            self._numbers.discard((step.call, step.number))  # a repeated call gets the same number
            cancelled = Step(
                call=step.call, number=step.number, error=CANCELLED_ERROR, beside=is_concurrent
            )
            self._cancelled.append(earlier_row or cancelled)
