"""Check at every start that the installed PySyncObj is exactly the release for which raftq was written.

``pysyncobj_overrides`` overrides private methods of the library. On another version, or on patched sources, an override
could silently have no effect, and the node could lose acknowledged writes. So the node refuses to start there.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from raftq_cluster.config import StartError

VERSION: Final = "0.3.17"
# The expected SHA-256 of the source of each PySyncObj module that a node uses.
DIGESTS: Final[Mapping[str, str]] = {
    "pysyncobj.syncobj": "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4",
    "pysyncobj.journal": "9cf1eaf6acc704581a4cf7d3de330a404403913107adc91c929778b7e3f35edf",
    "pysyncobj.transport": "0c9d89f9c4781ec9772df8011d7975a1a4a1a5f541357e12eae85a813e92b50b",
    "pysyncobj.node": "e4a3f027cd8291f558334bb9c977e952f6b6989e7e1fa1588d3005ef0b990e2c",
    "pysyncobj.config": "fbbc7ff9f18e4d15a7fd563376e42f5bd192956879d4b810b056d5248b955698",
    "pysyncobj.poller": "f69ac749fb410670282fd9520c5805ffc684c8a5f762a927127753d9be8551e6",
}


class LibraryFingerprint(NamedTuple):
    """Describes the installed library: its version, and the digests of its files."""

    version: str
    digests: Mapping[str, str]


def verify_library(library: LibraryFingerprint) -> None:
    """Raise ``StartError`` unless the installed library is the pinned release."""
    if library.version != VERSION:
        raise _refusal(f"its version is {library.version}")
    for module, digest in DIGESTS.items():
        if library.digests.get(module) != digest:
            raise _refusal(f"the source of {module} has been changed")


def _refusal(why: str) -> StartError:
    return StartError(
        f"the Raft library is not the pysyncobj {VERSION} that this node was built for: {why};"
        f" reinstall it with: pip install --force-reinstall pysyncobj=={VERSION}"
    )
