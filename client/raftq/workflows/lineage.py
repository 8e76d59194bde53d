"""The id and the random numbers that a workflow's body sees. Both change where a fork leaves the original's journal."""

from random import Random

from raftq.wire.journal.entries import JournalEntry, Start


class Lineage:
    """Which workflow the body runs as, at the current entry of its journal."""

    def __init__(self, id_: str) -> None:
        self.id = id_  # in a fork: the original workflow's id, until ``become_fork``
        self.predecessors: list[str] = []  # the ids of the workflows from which this one was forked
        self.seed = ""
        self._random: Random | None = None

    @property
    def random(self) -> Random:
        if self._random is None:
            self._random = Random(self.seed)  # noqa: S311 - it has to be repeatable
        return self._random

    def on_start(self, start: Start) -> None:
        # A fork that reuses no steps has already set its own random seed and id, so do not overwrite them.
        if not self.seed:
            self.seed = start.seed
            self.id = start.id or self.id

    def become_fork(self, entry: JournalEntry) -> None:
        self.seed = entry.fork
        self.id = entry.fork_id
        if self._random is not None:  # reseed in place, because the body may hold a reference
            self._random.seed(self.seed)
