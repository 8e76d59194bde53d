"""Log the changes that an operator must know about: a new leader, lost and returned members, a full disk."""

import logging
from collections.abc import Callable, Iterable
from typing import Final

from raftq_cluster.backends.status import MemberStatus

# Warn after this long without a leader. It is longer than an election, so a normal change of leader gives no warning.
LEADERLESS_S: Final = 3.0
# Members report once a second. A silent one becomes "lost" only after the warning above, so its role does not tell.
REACHED_MS: Final = 2_000

_log = logging.getLogger(__name__)


class StatusLog:
    """Compares the cluster's status with the previous one and logs one line for each difference."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._leader = ""
        self._leader_seen_s = monotonic()  # when a leader was last known
        self._reached: int | None = None  # the count in the last warning, until there is a leader
        self._lost: set[str] = set()
        self._is_full = False

    def tick(
        self,
        leader: str,
        term: int,
        members: Iterable[MemberStatus],
        free_bytes: int,
        min_free_bytes: int,
    ) -> None:
        """Log the changes. The disk is full if ``free_bytes`` (space for new tasks) is below ``min_free_bytes``."""
        members = tuple(members)
        self._log_leader_change(leader, term, members)
        self._log_lost_members(members)
        self._log_disk_space(free_bytes, is_full=free_bytes < min_free_bytes)

    def _log_lost_members(self, members: tuple[MemberStatus, ...]) -> None:
        lost = {member.id for member in members if member.role == "lost"}
        for id_ in sorted(lost - self._lost):
            _log.warning("%s is lost: it has exited, is stalled, or is unreachable", id_)
        for id_ in sorted(self._lost - lost):
            if any(member.id == id_ for member in members):
                _log.info("%s is back", id_)
        self._lost = lost

    def _log_disk_space(self, free_bytes: int, *, is_full: bool) -> None:
        if is_full and not self._is_full:
            _log.warning(
                "the disk of this node is nearly full: %d MiB are left for new tasks; see df and df -i",
                max(0, free_bytes) >> 20,
            )
        elif self._is_full and not is_full:
            _log.info("the disk of this node has free space again: %d MiB", free_bytes >> 20)
        self._is_full = is_full

    def _log_leader_change(self, leader: str, term: int, members: tuple[MemberStatus, ...]) -> None:
        now_s = self._monotonic()
        if leader:
            if leader != self._leader or self._reached is not None:
                _log.info("%s is the leader in term %d", leader, term)
            self._leader = leader
            self._leader_seen_s = now_s
            self._reached = None
        elif now_s - self._leader_seen_s >= LEADERLESS_S:
            voters = [member for member in members if member.is_voter]
            reached = sum(
                member.role != "lost" and 0 <= member.last_contact_ms < REACHED_MS
                for member in voters
            )
            if reached != self._reached:
                _log.warning(
                    "no leader: this node reaches %d of %d voters, itself included",
                    reached,
                    len(voters),
                )
            self._reached = reached
