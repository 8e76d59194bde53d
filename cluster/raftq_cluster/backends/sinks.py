"""Helpers for sinks, the callbacks through which ``Backend.submit`` reports the outcomes of operations."""

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Final, TypeAlias

from raftq_cluster.backends.api import Sink
from raftq_cluster.core.operations import Operation
from raftq_cluster.core.outcomes import Outcome

Submit: TypeAlias = Callable[[Sequence[Operation], Sink], None]

_log: Final = logging.getLogger(__name__)


class WatchedSink:
    """A callback for outcomes, with a check of whether the caller has stopped waiting for them.

    A large operation is sent in parts. The module ``uploads`` stops sending the parts once the caller no longer waits.
    """

    __slots__ = ("_sink", "is_abandoned")

    def __init__(self, sink: Sink, is_abandoned: Callable[[], bool]) -> None:
        self._sink = sink
        self.is_abandoned = is_abandoned

    def __call__(self, index: int, outcomes: Sequence[Outcome]) -> None:
        self._sink(index, outcomes)


class JoiningSink:
    """Collects the outcomes of several proposals, and calls one sink with all of them in their original order."""

    def __init__(self, parts: int, sink: Sink) -> None:
        self._parts: list[Sequence[Outcome]] = [()] * parts
        self._missing = parts  # how many parts have no outcomes yet
        self._sink = sink
        self._index = 0  # the highest log index of the parts so far

    def sink_of(self, position: int) -> Sink:
        return lambda index, outcomes: self.add_outcomes(position, index, outcomes)

    def add_outcomes(self, position: int, index: int, outcomes: Sequence[Outcome]) -> None:
        self._parts[position] = outcomes
        self._index = max(self._index, index)
        self._missing -= 1
        if not self._missing:
            self._sink(self._index, [outcome for part in self._parts for outcome in part])


def wrapping(sink: Sink, wrapper: Sink) -> Sink:
    """Return ``wrapper``, a callback that forwards outcomes to ``sink``.

    If ``sink`` is a ``WatchedSink``, the result is a ``WatchedSink`` too, with the same ``is_abandoned`` check.
    """
    return WatchedSink(wrapper, sink.is_abandoned) if isinstance(sink, WatchedSink) else wrapper


def submitted(
    submit: Submit, operations: Sequence[Operation]
) -> asyncio.Future[tuple[int, Sequence[Outcome]]]:
    """Submit operations, and return a future for the log index and their outcomes.

    Cancelling the future aborts a large operation that is still being sent in parts.
    """
    future = asyncio.get_running_loop().create_future()

    def on_outcomes(index: int, outcomes: Sequence[Outcome]) -> None:
        if not future.done():
            future.set_result((index, outcomes))

    submit(operations, WatchedSink(on_outcomes, future.cancelled))
    return future


def call_sink(sink: Sink, index: int, outcomes: Sequence[Outcome]) -> None:
    """Call a sink, and log any exception instead of raising it."""
    try:
        sink(index, outcomes)
    except Exception:  # noqa: BLE001 - a failing sink must not affect the other callers
        _log.exception("a sink raised an exception; its caller gets no outcomes")


def discard_outcomes(_index: int, _outcomes: Sequence[Outcome]) -> None:
    """Discard the outcomes. This is the sink for operations that no caller waits for."""
