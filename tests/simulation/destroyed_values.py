"""A record of which stored values a machine is allowed to lack, and what they were.

A value may be unreadable only if a fault has changed its own bytes and the node has not written them again, or if the
node has cleared its file. The record keeps the original bytes, so that digests can be compared despite the damage.
"""

from pathlib import Path

from tests.support.virtual.disk import VirtualDisk


def _overlap(first: range, second: range) -> bool:
    return max(first.start, second.start) < min(first.stop, second.stop)


class DestroyedValues:
    """The destroyed parts of one disk's value files. Byte ranges are half-open."""

    def __init__(self) -> None:
        self._originals: dict[Path, bytes] = {}
        self._damaged: dict[Path, list[range]] = {}
        self.cleared: set[Path] = set()  # a power cut may have undone the clearing

    def flip(self, disk: VirtualDisk, path: Path, bit: int) -> None:
        """Flip one bit of a value file."""
        self._note_damage(disk, path, range(bit // 8, bit // 8 + 1))
        disk.flip(path, bit)

    def truncate(self, disk: VirtualDisk, path: Path, size: int) -> None:
        """Cut a value file to ``size`` bytes."""
        data = disk.content(path)
        self._note_damage(disk, path, range(size, len(data)))
        disk.replace(path, data[:size])

    def _note_damage(self, disk: VirtualDisk, path: Path, span: range) -> None:
        self._originals.setdefault(path, disk.content(path))
        self._damaged.setdefault(path, []).append(span)

    def note_clearing(self, disk: VirtualDisk, path: Path) -> None:
        """Record that the node is about to clear a file."""
        self._originals.setdefault(path, disk.content(path))
        self.cleared.add(path)

    def note_repair(self, path: Path, span: range) -> None:
        """Record that the node has durably written these bytes again."""
        self._damaged[path] = [
            rest
            for old in self._damaged.get(path, ())
            for rest in (
                range(old.start, min(old.stop, span.start)),
                range(max(old.start, span.stop), old.stop),
            )
            if rest
        ]

    def note_new_file(self, path: Path) -> None:
        """Forget an earlier file of this name. After a restart, a node may reuse the numbers of deleted files."""
        self._originals.pop(path, None)
        self._damaged.pop(path, None)
        self.cleared.discard(path)

    def original(self, disk: VirtualDisk, path: Path, span: range) -> bytes | None:
        """Return the original bytes of a destroyed value, or None if the node must have this value."""
        is_cleared = path in self.cleared and path in disk.paths() and not disk.content(path)
        if is_cleared or any(_overlap(span, old) for old in self._damaged.get(path, ())):
            return self._originals[path][span.start : span.stop]
        return None

    def damaged_files(self, disk: VirtualDisk) -> list[Path]:
        """Return the existing files in which a fault has destroyed bytes that were not written again."""
        return [path for path in disk.paths() if self._damaged.get(path)]
