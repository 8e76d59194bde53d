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


def submitted(
    submit: Submit, operations: Sequence[Operation]
) -> asyncio.Future[tuple[int, Sequence[Outcome]]]:
    """Submit operations, and return a future for the log index and their outcomes."""
    future = asyncio.get_running_loop().create_future()

    def on_outcomes(index: int, outcomes: Sequence[Outcome]) -> None:
        if not future.done():
            future.set_result((index, outcomes))

    submit(operations, on_outcomes)
    return future


def call_sink(sink: Sink, index: int, outcomes: Sequence[Outcome]) -> None:
    """Call a sink, and log any exception instead of raising it."""
    try:
        sink(index, outcomes)
    except Exception:  # noqa: BLE001 - a failing sink must not affect the other callers
        _log.exception("a sink raised an exception; its caller gets no outcomes")


def discard_outcomes(_index: int, _outcomes: Sequence[Outcome]) -> None:
    """Discard the outcomes. This is the sink for operations that no caller waits for."""
