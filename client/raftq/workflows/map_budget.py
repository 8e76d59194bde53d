"""Predict from the first results of ``flow.map`` whether all will fit into the journal. Pure."""

from asyncio import Future
from typing import Any, Final

from raftq.wire.journal.entries import MAX_JOURNAL_BYTES
from raftq.worker.exceptions import Reject
from raftq.workflows.machine import Command, WorkflowMachine

CHILD_BYTES: Final = 120  # the least that a child takes of the journal, besides its result
# No prediction is made from fewer results than this, unless they already have that many bytes.
SAMPLE_RESULTS: Final = 100
SAMPLE_BYTES: Final = 2**20


class MapBudget:
    """The room in the journal for the results of ``count`` children."""

    def __init__(self, machine: WorkflowMachine, count: int) -> None:
        self._machine, self._count = machine, count
        self._free_bytes = MAX_JOURNAL_BYTES - machine.payload_bytes
        self._results = self._bytes = 0
        self._first: Command | None = None

    def errors_after(self, child: Future[Any]) -> list[Exception]:
        """Count the result of a child. Return an error if the mean so far is too large for the remaining ones."""
        assert isinstance(child, Command)
        self._results, self._bytes = self._results + 1, self._bytes + child.result_bytes
        if self._first is None or child.number < self._first.number:
            self._first = child
        is_sample = self._results >= SAMPLE_RESULTS or self._bytes >= SAMPLE_BYTES
        needed_bytes = self._count * (self._bytes // self._results + CHILD_BYTES)
        if not is_sample or needed_bytes <= self._free_bytes:
            return []
        error = Reject(
            f"the {self._count:,} results of flow.map would not fit into the journal's {MAX_JOURNAL_BYTES >> 20} MiB:"
            " return references to large results, or map batches of items in child workflows"
        )
        return [self._machine.blame(self._first, error)]
