"""Detect a member that returns with an older copy of its data directory.

Such a copy has the right name and id, but lacks log entries and votes that other members rely on. Only the other
members can notice that. Once a second, each node reports its term, and the last index on its disk that is known to
match the leader's log. Within that term, its log can never become shorter than this index. When the node reconnects,
its peers compare its term and log with that report:

- If its term is lower, the node is refused. It has forgotten a term, and perhaps a vote.
- If its term is the same and its log is shorter, the node is refused. It has lost entries that it had reported.
- Otherwise the node is accepted. Either nothing is missing, or a later leader has replaced the entries.

Members are identified by the id of their data directory, not by name. This module does no I/O.
"""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from raftq_cluster.backends.raft.messages import Unsigned

_REPORT: Final = """\
raftq: {why}.

Other members have counted log entries or votes that this copy lacks, so the copy must never take part in the cluster
again. Do not delete this file. Remove the node from the cluster, or replace it with a new one:

    raftq cluster replace NODE HOST:PORT

If you have restored all nodes from backups of different times, see docs/recovery.md, "Never restore a data directory".
"""


class LogPosition(NamedTuple):
    """A node's term and an index of its log. Positions compare by term first."""

    term: Unsigned
    last: Unsigned  # a log index


class PeerPositions:
    """Tracks the highest log position that each member has reported, by the id of the member's data directory.

    The argument ``known`` holds the positions that were loaded from disk.
    """

    def __init__(self, known: Mapping[str, LogPosition]) -> None:
        self.known = dict(known)  # by data_dir_id
        self.changes = 0  # counts the changes, so that the caller knows when to save ``known``

    def note(self, data_dir_id: str, position: LogPosition) -> None:
        """Record a member's log position if it is higher than the stored one. Ignore an empty directory id."""
        known_position = self.known.get(data_dir_id)
        if data_dir_id and (known_position is None or position > known_position):
            self.known[data_dir_id] = position
            self.changes += 1

    def forget_others(self, data_dir_ids: Iterable[str]) -> None:
        """Forget the positions of all data directories except these."""
        kept = set(data_dir_ids)
        for data_dir_id in [data_dir_id for data_dir_id in self.known if data_dir_id not in kept]:
            del self.known[data_dir_id]
            self.changes += 1

    def check_rollback(self, node_id: str, data_dir_id: str, end: LogPosition | None) -> str:
        """Return an error message if ``end`` is behind the position that this directory once reported, otherwise "".

        ``end`` is the node's current term and last log index. It is None if the node did not send them; the check then
        passes.
        """
        reported = self.known.get(data_dir_id)
        if reported is None or end is None or end >= reported:
            return ""
        return (
            f"the data directory of node {node_id} is an older copy of itself: it held entry {reported.last} in"
            f" term {reported.term}, and its log ends with entry {end.last} in term {end.term}; remove the"
            " node from the cluster, and join it as a new one with an empty directory"
        )


def rollback_report(why: str) -> str:
    """Return the text of the report that is left in an outdated data directory for the operator."""
    return _REPORT.format(why=why)
