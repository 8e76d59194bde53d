"""The stored steps of a job, and how a call in a later run is matched to one of them.

Each run of a job calls its steps again. A *row* is a ``Step`` that is stored in the job's header. A call that finds its
row gets the result from there. A row is *unreached* until a call of this run has matched it.

A step is *sequential* if the job's function calls it itself. Sequential rows must be reached in their stored order, so
a call can match only the first unreached one. If a call has no row although a later step has one, then the code has
changed since the earlier run, and the job cannot go on with it.

A step is *concurrent* if it is called from another asyncio task or thread, as in ``gather``. Concurrent rows match in
any order, by the text and the number of the call. If no row of its own kind matches, a call takes one of the other
kind, so that new code may make a sequential step concurrent, or the reverse.
"""

from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from threading import Lock
from typing import Any, Final

import msgspec

from raftq.jobs.serialization.round_trip import Zones
from raftq.model.values import decode_json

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
    """For ``map``: the random text from which the ids of the child jobs are derived."""
    count: int = 0
    """For ``map``: the number of child jobs."""
    beside: bool = False
    """Whether the step is concurrent. The name is part of the stored format."""
    number: int = 0
    """How many equal concurrent calls started before this one. Needed because they can finish in any order."""
    overtakes: bool = False
    """Whether this sequential row was added while another step had no result yet. For example:

        mail = create_task(job.astep(send_mail))
        await read_prices()
        await job.astep(charge)

    If the worker dies after ``charge`` and during ``send_mail``, only ``charge`` has a row. This flag on that row tells
    the next run that the missing row of ``send_mail`` is no sign of changed code.
    """
    is_alone: bool = False
    """For ``sleep``: whether the job waits for nothing else. If so, a run before ``until`` means that someone has cut
    the sleep short. If not, the end of another wait may have caused that run, so the sleep goes on."""

    def must_run_again(self) -> bool:
        """Return whether this row is of a cancelled concurrent step, which a later run tries again.

        A cancelled sequential step counts as timed out. A concurrent one may have been cancelled only because another
        asyncio task of its ``TaskGroup`` failed.
        """
        return self.error == CANCELLED_ERROR and self.beside

    def copy_result(self) -> Any:
        """Return a copy of the result, because the caller may mutate it and each later step stores this row again."""
        return decode_json(msgspec.json.encode(self.result))


class StepRows:
    """The steps of one job. A ``def`` function can call steps in several threads, so changes need ``lock``.

    The methods that change something take it themselves, except ``add``.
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
        self._follows_cancellation = False  # whether a step was cancelled since the last ``add``
        self._cancelled: list[Step] = []  # the rows for such steps, which the next ``add`` appends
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
        """Make ``step`` a row, unless it is one already, as a ``map`` is when its results arrive.

        The caller holds the lock, so that it can pass the rows to the worker before another thread adds one.
        ``overtakes`` says whether another step has no result yet.
        """
        if self._follows_cancellation:
            overtakes = True  # a cancelled step has no result either
            self.all += self._cancelled
            self._cancelled.clear()
            self._follows_cancellation = False
        if step not in self.all:
            step.beside = is_concurrent
            step.overtakes = overtakes and not is_concurrent
            self.all.append(step)

    def record_cancellation(
        self, step: Step, *, is_concurrent: bool, was_cancelled_before: bool
    ) -> None:
        """Record that the function has cancelled ``step``. That becomes a row only when another step is added.

        For example, ``pay()`` times out, and the function calls the step ``refund()`` instead. Once ``refund()`` has a
        row, later runs must take the same path, unless ``Step.must_run_again``. Until then, they may try ``pay()``
        again.
        """
        # If the step was cancelled while its result was being stored, take that row back: the function never got the
        # result.
        self.remove(step)
        with self.lock:
            self._follows_cancellation = True
            if is_concurrent:  # if the function repeats the call, it gets the same number
                self._numbers.discard((step.call, step.number))
            if not was_cancelled_before:  # otherwise an earlier run has stored such a row
                row = Step(
                    call=step.call, number=step.number, error=CANCELLED_ERROR, beside=is_concurrent
                )
                self._cancelled.append(row)

    def remove(self, step: Step) -> None:
        """Remove the row of a step, if it has one."""
        with self.lock, suppress(ValueError):
            self.all.remove(step)

    def drop_failed(self, step: Step) -> None:
        """Remove the row of a failed step, and the later sequential rows, which are the function's reaction to it."""
        with self.lock:
            position = self.all.index(step)
            self.all[position:] = [row for row in self.all[position + 1 :] if row.beside]
