"""Check the runs of schedules against the calls that have set, paused, resumed, triggered and deleted them.

Calls are timed by the clients' clock, and runs by log time (the timestamps in log entries). *Stamps* relate the two
clocks: a stamp is a write whose response contains its log time. A call takes effect between the last stamp before the
call and the first stamp after it, regardless of the nodes' wall clocks.

A call with an unknown outcome can take effect at any later time, or never. So the checks report only runs and responses
that contradict what is definitely true.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tests.checkers.history import DONE, REFUSED, UNKNOWN

# Every schedule's interval is a multiple of this duration, and is longer than the schedule's jitter.
GRID_MS: Final = 1_000
INTERVALS_MS: Final = (GRID_MS, 2 * GRID_MS)
# The tolerance for the time of a schedule's next run. A node computes that time from its own estimate of the log time,
# and the estimate may be ahead.
_CLOCK_ERROR_MS: Final = 600


class Shape(NamedTuple):
    """The fixed settings of a schedule. Replacing the schedule changes only its interval and arguments."""

    key: str
    jitter_ms: int = 0
    overlap: bool = True


class Stamp(NamedTuple):
    """A write that relates the client's clock to log time: its start and end, and the timestamp of its log entry."""

    began_ns: int
    ended_ns: int
    log_ms: int


@dataclass(slots=True)
class ScheduleCall:
    """One request, including its retries. A "schedule not found" response to a change counts as ``REFUSED``.

    ``definition`` identifies a version of the schedule. Each set call puts a new number into the schedule's arguments,
    and a get call reads it back. It is None if the get found no schedule.
    """

    key: str
    verb: str  # set, pause, resume, trigger, delete or get
    began_ns: int
    ended_ns: int = 0
    status: str = UNKNOWN
    definition: int | None = None
    # For a get call: whether the response showed the schedule as paused.
    is_paused: bool = False
    # For a trigger call: the id of the job that the call has enqueued.
    run_id: str = ""


class Run(NamedTuple):
    """A job that a schedule has enqueued. Times are log times; ``ended_ms`` is infinite until the job finishes."""

    id: str
    key: str
    definition: int
    scheduled_ms: int
    created_ms: int
    ended_ms: float


@dataclass(slots=True)
class ScheduleHistory:
    """All calls and runs. ``healed_ms`` is the log time after which no fault or schedule change was started."""

    shapes: Sequence[Shape]
    stamps: list[Stamp] = field(default_factory=list)
    calls: list[ScheduleCall] = field(default_factory=list)
    runs: list[Run] = field(default_factory=list)
    healed_ms: float = math.inf


class _Effect(NamedTuple):
    """A call that may have taken effect, with the earliest and the latest log time at which that can have happened."""

    call: ScheduleCall
    from_ms: float
    until_ms: float

    def precedes(self, other: "_Effect") -> bool:
        return self.call.status == DONE and self.call.ended_ns < other.call.began_ns


_Predicate = Callable[[ScheduleCall], bool]
_INITIALLY_ABSENT: Final = _Effect(ScheduleCall("", "delete", -2, -1, DONE), -math.inf, -math.inf)


def _has_verb(*verbs: str) -> _Predicate:
    return lambda call: call.verb in verbs


def violations(history: ScheduleHistory) -> Iterator[str]:
    """Yield a message for each violation."""
    for shape in history.shapes:
        yield from _Schedule(history, shape).violations()


def evidence(history: ScheduleHistory) -> Counter[str]:
    """Count the runs and changes that were checked, so that the report can tell which guarantees were tested."""
    changes = [call for call in history.calls if call.status == DONE and call.verb != "get"]
    survivors = {run.key for run in history.runs if run.created_ms > history.healed_ms}
    counts = {"scheduled runs": len(history.runs), "changes of schedules": len(changes)}
    return Counter({**counts, "schedules that ran after faults": len(survivors)})


class _Schedule:
    """The checker for the calls and runs of one schedule."""

    def __init__(self, history: ScheduleHistory, shape: Shape) -> None:
        self._shape = shape
        self._healed_ms = history.healed_ms
        calls = [call for call in history.calls if call.key == shape.key and call.status != REFUSED]
        self._effects = [_INITIALLY_ABSENT, *(_effect_of(call, history.stamps) for call in calls)]
        runs = [run for run in history.runs if run.key == shape.key]
        self._runs = sorted(runs, key=lambda run: run.created_ms)
        self._triggers = [effect for effect in self._effects if effect.call.verb == "trigger"]

    def violations(self) -> Iterator[str]:
        yield from self._check_times()
        for run in self._runs:
            yield from self._check_definition(run)
        yield from self._check_overlaps()
        yield from self._check_replies()
        yield from self._check_missed_times()

    # --- what is definitely true during a period --------------------------------------------------

    def _holds(
        self, establishes: _Predicate, undoes: _Predicate, from_ms: float, until_ms: float
    ) -> bool:
        """Return whether a condition definitely held from ``from_ms`` to ``until_ms``.

        That requires a call that ``establishes`` the condition before the period. Every call that ``undoes`` it must
        have ended before that call, or take effect after the period.
        """
        undoing = [
            effect for effect in self._effects if undoes(effect.call) and effect.from_ms <= until_ms
        ]
        return any(
            establishes(cause.call)
            and cause.until_ms < from_ms
            and all(effect.precedes(cause) for effect in undoing)
            for cause in reversed(self._effects)
        )

    def _is_paused(self, from_ms: float, until_ms: float) -> bool:
        return self._holds(_has_verb("pause"), _has_verb("resume", "delete"), from_ms, until_ms)

    def _is_unpaused(self, from_ms: float, until_ms: float) -> bool:
        return self._holds(_has_verb("resume", "delete"), _has_verb("pause"), from_ms, until_ms)

    def _exists(self, from_ms: float, until_ms: float) -> bool:
        return self._holds(_has_verb("set"), _has_verb("delete"), from_ms, until_ms)

    def _lacks(self, definition: int | None, from_ms: float, until_ms: float) -> bool:
        """Return whether this version of the schedule was definitely not in effect at any time in the period."""

        def sets_definition(call: ScheduleCall) -> bool:
            return call.verb == "set" and call.definition == definition

        def ends_definition(call: ScheduleCall) -> bool:
            return call.verb in {"set", "delete"} and not sets_definition(call)

        return self._holds(ends_definition, sets_definition, from_ms, until_ms)

    def _triggers_of(self, run: Run) -> list[_Effect]:
        """Return the trigger calls that may have enqueued ``run``.

        If a trigger's response names the run, return only that call. Otherwise, return the matching triggers whose
        outcome is unknown.
        """
        unknown = [
            effect
            for effect in self._triggers
            if effect.call.status != DONE and effect.from_ms <= run.created_ms
        ]
        return [effect for effect in self._triggers if effect.call.run_id == run.id] or unknown

    # --- the checks -----------------------------------------------------------------------------

    def _check_times(self) -> Iterator[str]:
        """Check that each run matches a distinct scheduled time or trigger, and that no triggered run is lost."""
        triggered = {effect.call.run_id for effect in self._triggers if effect.call.status == DONE}
        for id_ in sorted(triggered - {run.id for run in self._runs}):
            yield f"run lost: {self._shape.key} was triggered, and has no run {id_}"
        unused = [effect for effect in self._triggers if effect.call.status != DONE]
        times = set[int]()
        for run in [run for run in self._runs if run.id not in triggered]:
            planned_ms = run.scheduled_ms - run.scheduled_ms % GRID_MS
            is_planned = run.scheduled_ms <= min(planned_ms + self._shape.jitter_ms, run.created_ms)
            if is_planned and planned_ms not in times:
                times.add(planned_ms)
            elif trigger := next(
                (effect for effect in unused if effect.from_ms <= run.created_ms), None
            ):
                unused.remove(trigger)
            elif is_planned:
                yield f"time run twice: {run}"
            else:
                yield f"run without a time: {run} is early, or neither planned nor triggered"

    def _check_definition(self, run: Run) -> Iterator[str]:
        """Check that a run used the current arguments, and that its schedule was not deleted or paused.

        A triggered run may use any arguments that were current during the trigger call.
        """
        triggers = self._triggers_of(run)
        from_ms = min([run.created_ms, *(effect.from_ms for effect in triggers)])
        if self._holds(_has_verb("delete"), _has_verb("set"), from_ms, run.created_ms):
            yield f"deleted schedule ran: {run}"
        elif self._lacks(run.definition, from_ms, run.created_ms):
            yield f"outdated arguments: {run}"
        # Unless it was triggered, a run must be neither enqueued during a pause nor scheduled for a time within a
        # pause.
        if not triggers and any(
            self._is_paused(at, at) for at in (run.scheduled_ms, run.created_ms)
        ):
            yield f"paused schedule ran: {run}"

    def _check_overlaps(self) -> Iterator[str]:
        for number, run in enumerate(() if self._shape.overlap else self._runs):
            for other in self._runs[:number]:
                if min(other.ended_ms, run.ended_ms) > run.created_ms:
                    yield f"runs overlap: {run} and {other}"

    def _check_replies(self) -> Iterator[str]:
        """Check that each get reflects all acknowledged changes, and that an active schedule runs after healing."""
        gets = [
            effect
            for effect in self._effects
            if effect.call.verb == "get" and effect.call.status == DONE
        ]
        for call, *period in gets:
            if call.definition is None:
                is_wrong = self._exists(*period)
            else:
                is_opposite = self._is_unpaused if call.is_paused else self._is_paused
                is_wrong = self._lacks(call.definition, *period) or is_opposite(*period)
            if is_wrong:
                yield f"schedule change lost: {call}"
        is_live = gets and gets[-1].call.definition is not None and not gets[-1].call.is_paused
        if is_live and not any(run.created_ms > self._healed_ms for run in self._runs):
            yield f"schedule stopped: {self._shape.key} has not run since the faults ended"

    def _check_missed_times(self) -> Iterator[str]:
        """Check that an active schedule skips no run.

        After a run ends or the schedule is changed, the next run must be due within one interval.

        A fault can delay a run, but does not change its scheduled time. So this check detects a stalled schedule even
        if a later change has restarted it.
        """
        changes = [effect for effect in self._effects if effect.call.verb not in {"get", "trigger"}]
        for from_ms in {run.ended_ms for run in self._runs} | {
            effect.until_ms + 1 for effect in changes
        }:
            latest_ms = from_ms + max(INTERVALS_MS) + self._shape.jitter_ms + _CLOCK_ERROR_MS
            run = next((run for run in self._runs if run.ended_ms > from_ms), None)
            if run is None or run.scheduled_ms <= latest_ms or self._triggers_of(run):
                continue
            period = (from_ms, run.created_ms)
            is_changed = any(
                effect.from_ms <= latest_ms and effect.until_ms >= from_ms for effect in changes
            )
            if self._exists(*period) and self._is_unpaused(*period) and not is_changed:
                yield f"time missed: nothing was due from {from_ms} until {run}"


def _effect_of(call: ScheduleCall, stamps: Sequence[Stamp]) -> _Effect:
    before = [stamp.log_ms for stamp in stamps if stamp.ended_ns < call.began_ns]
    after = [
        stamp.log_ms for stamp in stamps if stamp.began_ns > call.ended_ns and call.status == DONE
    ]
    return _Effect(call, max(before, default=-math.inf), min(after, default=math.inf))
