"""Track the choices that a replay must repeat, although the code has changed: patches, and the concurrency of maps."""

from collections import Counter
from collections.abc import Collection
from typing import Any

from raftq.wire.journal.entries import JournalEntry
from raftq.workflows.compatibility import Mismatch
from raftq.workflows.fork_point import ForkPoint


class Patches:
    """The results of one workflow's calls of ``flow.patched``. It is True for the names in ``inferred``."""

    def __init__(
        self, fork_point: ForkPoint[Any], mismatch: Mismatch, inferred: Collection[str] = ()
    ) -> None:
        # The names for which ``flow.patched`` returns True in the entry that is being replayed. None means all names.
        self.recorded: list[str] | None = None
        self._patches: dict[str, bool] = {}
        self._retired: set[str] = set()
        self._new_patches: list[str] = []  # those that the next journal entry lists
        self._fork_point = fork_point
        self._mismatch = mismatch
        self._inferred = inferred

    def patched(self, name: str) -> bool:
        if name not in self._patches:
            if self._fork_point.is_passed:
                self._patches[name] = self._fork_point.patched(name)
            else:
                recorded = self.recorded
                self._patches[name] = recorded is None or name in recorded
            self._patches[name] |= name in self._inferred
            self._new_patches += [name] if self._patches[name] else []
        return self._patches[name]

    def retire(self, name: str) -> None:
        self._retired.add(name)
        if not self.patched(name):
            reason = f"the workflow has not used the patch {name!r}, which the code has retired"
            self._mismatch.note(reason)

    def declined(self) -> list[str]:
        """Return the names for which ``flow.patched`` has returned False, in the order of the calls."""
        return [
            name for name, is_new in self._patches.items() if not (is_new or name in self._retired)
        ]

    def describe_in(self, entry: JournalEntry) -> None:
        entry.patches = self._new_patches
        if self._retired:
            entry.retired = [name for name in entry.patches if name in self._retired]

    def begin_entry(self) -> None:
        self._new_patches = []


class MapConcurrency:
    """The concurrency of each ``flow.map`` of one workflow."""

    def __init__(self) -> None:
        self._begun = Counter[str]()
        self._recorded: dict[str, int] = {}
        self._new: dict[str, int] = {}

    def begin(self, name: str, asked: int) -> int:
        """Return the concurrency for a ``flow.map`` that begins now.

        If the journal has a value for this map, it replaces ``asked``, so that a replay starts the same children.
        """
        self._begun[name] += 1
        which = f"{self._begun[name]} {name}"
        if which not in self._recorded:
            self._new[which] = asked
        return self._recorded.get(which, asked)

    def preview(self, entry: JournalEntry) -> None:
        """Learn the values in an entry, before the replay begins."""
        self._recorded |= entry.maps

    def describe_in(self, entry: JournalEntry) -> None:
        """Record the concurrency of each map, unless the journal has it already.

        This includes maps that began during replay, because the previous worker may not have reached them.
        """
        entry.maps = {k: v for k, v in self._new.items() if k not in self._recorded}

    def note_stored(self) -> None:
        self._new = {}
