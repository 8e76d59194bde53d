"""Warn if the nodes' tokens differ.

Each node checks requests against its own file, and a client that is refused tries the next node. So a revoked token
keeps working for as long as one node has the old file. Each node therefore publishes a digest of its tokens.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from raftq_cluster.backends.status import MemberStatus

# Copying a file to all nodes takes time. Kubernetes needs up to two minutes to update a Secret in all pods.
TOLERATED_S: Final = 300.0


class TokenComparison:
    """Compares the digests of the running members. The backend calls :meth:`warnings` about once a second."""

    def __init__(
        self,
        members: Callable[[], Sequence[MemberStatus]],
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._members = members
        self._monotonic = monotonic
        self._differ_since_s: float | None = None

    def warnings(self) -> Iterator[str]:
        """Yield a warning if the digests have differed at each call for ``TOLERATED_S``."""
        nodes_with: dict[str, list[str]] = {}
        # Sort them, so that all nodes give the same warning, which is then reported once.
        for member in sorted(self._members(), key=lambda member: member.id):
            if member.tokens_digest and (member.role != "lost" or member.is_relayed):
                nodes_with.setdefault(member.tokens_digest, []).append(member.id)
        if len(nodes_with) <= 1:
            self._differ_since_s = None
            return
        if self._differ_since_s is None:
            self._differ_since_s = self._monotonic()
        if self._monotonic() - self._differ_since_s >= TOLERATED_S:
            most, *others = map(", ".join, sorted(nodes_with.values(), key=len, reverse=True))
            yield (
                f"the tokens of {', '.join(others)} have differed from those of {most} for five minutes or more:"
                " copy the current tokens file to every node"
            )
