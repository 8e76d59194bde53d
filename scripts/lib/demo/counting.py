"""Count identifiers and merge the counts. This is the demo's actual work, and uses no queue."""

import keyword
import os
import sysconfig
import tokenize
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

# Folders to skip: third-party packages, and the standard library's tests, which are half of its size and contain
# files that are broken on purpose.
LEFT_OUT = frozenset({"site-packages", "dist-packages", "test", "tests", "__pycache__"})


def standard_library() -> list[Path]:
    """The source files of this Python's standard library."""
    return sources(Path(sysconfig.get_path("stdlib")))


def sources(root: Path) -> list[Path]:
    """The source files below a folder, sorted; nothing in folders that are left out."""
    found = []
    for folder, folders, names in os.walk(root):
        folders[:] = [name for name in folders if name not in LEFT_OUT]
        found += [Path(folder, name) for name in names if name.endswith(".py")]
    return sorted(found)


def identifiers(path: Path) -> Counter[str]:
    """How often each identifier occurs in a source file; keywords are not counted.

    Raises:
        SyntaxError, UnicodeDecodeError, tokenize.TokenError, OSError: it cannot be read as Python.
    """
    with tokenize.open(path) as source:  # unlike tokenize.tokenize(), this rejects invalid bytes
        return Counter(
            token.string
            for token in tokenize.generate_tokens(source.readline)
            if token.type == tokenize.NAME and not keyword.iskeyword(token.string)
        )


@dataclass(frozen=True, kw_only=True, slots=True)
class Partial:
    """The counts of some of the files: the value of a task in ``/demo/partials``.

    All of the library (CPython 3.11 to 3.13) has 22,000 to 26,000 identifiers: 0.40 to 0.43 MB of
    JSON. A value may have 1 MiB, so the final result fits into one task.
    """

    files: int = 0
    merges: int = 0
    lost_leases: int = 0  # claims of these files by workers that never finished them
    counts: dict[str, int] = field(default_factory=dict)


def merge(partials: Iterable[Partial]) -> Partial:
    """Merge partial results into one. Their order does not matter."""
    files = 0
    merges = 1
    lost_leases = 0
    counts = Counter[str]()
    for partial in partials:
        files += partial.files
        merges += partial.merges
        lost_leases += partial.lost_leases
        counts.update(partial.counts)
    return Partial(files=files, merges=merges, lost_leases=lost_leases, counts=counts)


def count_here(paths: Iterable[Path]) -> dict[str, int]:
    """The plain single-process count that the queue's result is checked against."""
    counts = Counter[str]()
    for path in paths:
        counts.update(identifiers(path))
    return counts


def top(counts: dict[str, int], number: int) -> list[tuple[str, int]]:
    """The most frequent identifiers, with ties in alphabetical order."""
    return sorted(counts.items(), key=lambda item: (-item[1], item[0]))[:number]
