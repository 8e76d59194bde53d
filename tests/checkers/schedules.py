"""Check the runs of schedules against the calls that have set, paused, resumed, triggered and deleted them. Pure.

Calls are ordered by the clients' clock, and runs by log time. *Stamps* relate the two: a stamp is a write whose log time
the client has learnt, so a call takes effect between the last stamp before it and the first one after it. No node's wall
clock matters. A call with an unknown outcome can take effect at any later time, or never. So each check asks what is
*certain* at a time, and reports only a run or a reply that contradicts that.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tests.checkers.history import DONE, REFUSED, UNKNOWN

GRID_MS: Final = 1_000  # every interval is a multiple of this, and longer than the jitter
INTERVALS_MS: Final = (GRID_MS, 2 * GRID_MS)
# A node plans the next run by its own estimate of the log time, which may be ahead.
_CLOCK_ERROR_MS: Final = 600


class Shape(NamedTuple):
    """What all definitions of a schedule have in common. Only their intervals and arguments differ."""

    key: str
    jitter_ms: int = 0
    overlap: bool = True


class Stamp(NamedTuple):
    """A write that has shown the log time."""

    began_ns: int
    ended_ns: int
    log_ms: int


@dataclass(slots=True)
class ScheduleCall:
    """One request, with all its attempts. ``REFUSED`` includes the answer that there is no such schedule.

    ``definition`` is the unique number in the arguments of a set, or in the reply of a get: None if it found no schedule.
    """

    key: str
    verb: str  # set, pause, resume, trigger, delete or get
    began_ns: int
    ended_ns: int = 0
    status: str = UNKNOWN
    definition: int | None = None
    is_paused: bool = False  # in the reply of a get
    run_id: str = ""  # in the reply of a trigger


class Run(NamedTuple):
    """A job that a schedule has enqueued. Times are log times; ``ended_ms`` is infinite while it is open."""

    id: str
    key: str
    definition: int
    scheduled_ms: int
    created_ms: int
    ended_ms: float


@dataclass(slots=True)
class ScheduleHistory:
    """All calls and runs. From the log time ``healed_ms`` on, there was no fault and no new change."""

    shapes: Sequence[Shape]
    stamps: list[Stamp] = field(default_factory=list)
    calls: list[ScheduleCall] = field(default_factory=list)
    runs: list[Run] = field(default_factory=list)
    healed_ms: float = math.inf


class _Effect(NamedTuple):
    """A call that was not refused, and the log times between which it has taken effect, if at all."""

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
    """Yield one sentence for each violation."""
    for shape in history.shapes:
        yield from _Schedule(history, shape).violations()


def evidence(history: ScheduleHistory) -> Counter[str]:
    """Count what could have violated the guarantees."""
    changes = [call for call in history.calls if call.status == DONE and call.verb != "get"]
    survivors = {run.key for run in history.runs if run.created_ms > history.healed_ms}
    counts = {"scheduled runs": len(history.runs), "changes of schedules": len(changes)}
    return Counter({**counts, "schedules that ran after faults": len(survivors)})


class _Schedule:
    """The calls and the runs of one key."""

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

    # --- what is certain ------------------------------------------------------------------------

    def _holds(
        self, establishes: _Predicate, undoes: _Predicate, from_ms: float, until_ms: float
    ) -> bool:
        """Return whether a call has made something true before a period, and none can have undone it by its end."""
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
        """Return whether a definition was not in force at any time of a period."""

        def sets_definition(call: ScheduleCall) -> bool:
            return call.verb == "set" and call.definition == definition

        def ends_definition(call: ScheduleCall) -> bool:
            return call.verb in {"set", "delete"} and not sets_definition(call)

        return self._holds(ends_definition, sets_definition, from_ms, until_ms)

    def _triggers_of(self, run: Run) -> list[_Effect]:
        """Return the trigger that has enqueued a run, or else those with an unknown outcome that may have."""
        unknown = [
            effect
            for effect in self._triggers
            if effect.call.status != DONE and effect.from_ms <= run.created_ms
        ]
        return [effect for effect in self._triggers if effect.call.run_id == run.id] or unknown

    # --- the checks -----------------------------------------------------------------------------

    def _check_times(self) -> Iterator[str]:
        """Each run has a planned time of its own, or a trigger of its own."""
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
        """A run has the arguments that were in force when it was enqueued, or for a trigger, during that call."""
        triggers = self._triggers_of(run)
        from_ms = min([run.created_ms, *(effect.from_ms for effect in triggers)])
        if self._holds(_has_verb("delete"), _has_verb("set"), from_ms, run.created_ms):
            yield f"deleted schedule ran: {run}"
        elif self._lacks(run.definition, from_ms, run.created_ms):
            yield f"outdated arguments: {run}"
        # Nor is a time that has passed during a pause made up afterwards.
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
        """A get shows every acknowledged change. If the last one shows a live schedule, that has run after the faults."""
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
        """A live schedule without an open run is due within its interval. A fault delays that run, but keeps its time.

        This finds a schedule that has stopped even if a later replacement has revived it.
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
