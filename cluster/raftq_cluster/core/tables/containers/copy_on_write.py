"""Copy on write for snapshots: keep the old version of a task, queue, set of docs or block of keys when it changes.

Snapshots are numbered by epoch. Each item also has an epoch. When an item changes, only snapshots with a higher epoch
than the item's need a copy. The other snapshots have already read the item, have a copy of it, or began before it
existed.

For example, snapshots 4 and 5 are in progress, and a task has epoch 3. Before the task changes, both snapshots get a
copy, and its epoch becomes 5. Further changes of the task cost nothing.
"""

from typing import Any, Protocol, TypeVar

Saved_co = TypeVar("Saved_co", covariant=True)


class Saveable(Protocol[Saved_co]):
    """An item that snapshots read."""

    epoch: int

    def saved(self) -> Saved_co:
        """Return a copy of the data that a snapshot stores."""
        ...


class CopyOnWrite:
    """Holds old versions of items for one snapshot in progress, whose number is ``epoch``.

    If an item changes before the snapshot has read it, a copy of the old version is kept here, in memory.

    ``older`` is the ``CopyOnWrite`` of the next older snapshot that is still in progress.
    """

    __slots__ = ("_saved", "epoch", "older")

    def __init__(self, epoch: int, older: "CopyOnWrite | None") -> None:
        self.epoch = epoch
        self.older = older
        # Maps each item to its saved copy. The dict is never iterated, so its order need not be deterministic.
        self._saved: dict[Any, Any] = {}

    def save(self, item: Any) -> None:
        """Keep a copy of an item's current version until the snapshot reads it with ``take``."""
        self._saved[item] = item.saved()

    def take(self, item: Saveable[Saved_co]) -> Saved_co:
        """Return an item's data as of the snapshot's start. Call this once per item, for items that existed then."""
        if item.epoch >= self.epoch:
            saved: Saved_co = self._saved.pop(item)
            return saved
        # First make a copy for each older snapshot that still needs the item. Once the item's epoch is raised below,
        # all older snapshots assume that they have a copy.
        if self.older is not None:
            save_before_change(self.older, item)
        item.epoch = self.epoch
        return item.saved()

    def removed_from(self, newest: "CopyOnWrite | None") -> "CopyOnWrite | None":
        """Remove this store from the linked list that begins at ``newest``, if it is there. Return the list's start."""
        if newest is self:
            return self.older
        newer = newest
        while newer is not None and newer.older is not self:
            newer = newer.older
        if newer is not None:
            newer.older = self.older
        return newest


def save_before_change(newest: CopyOnWrite | None, item: Saveable[Any]) -> None:
    """Keep a copy of an item for each snapshot in progress that has not read it yet."""
    epoch = item.epoch
    if newest is None or epoch >= newest.epoch:
        return
    item.epoch = newest.epoch
    copies: CopyOnWrite | None = newest
    while copies is not None and epoch < copies.epoch:
        copies.save(item)
        copies = copies.older
