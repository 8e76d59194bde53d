"""Decide which node has diverged when members report different hashes or digests for the same log entry. Pure.

If a majority of the voters reports the same value, that value is right. Without such a majority, the cluster still
needs one state to continue from, so the leader's value is taken as right. The leader is the best choice, because its
log decided the latest outcomes, and new members get their state from it.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from raftq_cluster.backends.raft.consensus.configuration import majority_of

AGREES: Final = "agrees"
DIVERGED: Final = "diverged"
UNDECIDED: Final = "undecided"


class Divergence(NamedTuple):
    """The evidence that this node's state has diverged: what each member has reported for one log entry.

    ``is_by_majority`` is True if this node differs from a majority, and False if it was compared with the leader.
    """

    what: str  # what was compared: the applied hash or the state digest
    entry: int
    reported: dict[str, str]  # node id -> its hash or digest, in hexadecimal
    voters: tuple[str, ...]
    leader: str
    is_by_majority: bool


class DivergenceVerdict(NamedTuple):
    """Whether a node has diverged. ``is_by_majority`` is True if a majority's value decided that, not the leader's."""

    verdict: str  # AGREES, DIVERGED or UNDECIDED
    is_by_majority: bool


def check_divergence(
    me: str, reported: Mapping[str, object], voters: Collection[str], leader: str, *, is_final: bool
) -> DivergenceVerdict:
    """Decide whether node ``me`` has diverged.

    Args:
        me: the node to check; it must be in ``reported``.
        reported: the value that each node has reported so far.
        voters: the nodes that count towards a majority.
        leader: the leader's id; "" if none is known.
        is_final: whether to decide now, without waiting for the voters that have not reported.
    """
    counts = Counter(reported[voter] for voter in voters if voter in reported)
    value, count = counts.most_common(1)[0] if counts else (None, 0)
    if count >= majority_of(len(voters)):
        return DivergenceVerdict(AGREES if reported[me] == value else DIVERGED, is_by_majority=True)
    awaits_voters = not is_final and any(voter not in reported for voter in voters)
    if awaits_voters or leader not in reported:
        return DivergenceVerdict(UNDECIDED, is_by_majority=False)
    return DivergenceVerdict(
        AGREES if reported[me] == reported[leader] else DIVERGED, is_by_majority=False
    )


def divergence_message(me: str, divergence: Divergence, report_path: str) -> str:
    """Return the error message with which a diverged node stops."""
    others = "a majority" if divergence.is_by_majority else f"the leader {divergence.leader}"
    return (
        f"the state of node {me} differs from that of {others} at entry {divergence.entry}:"
        f" the node stops, so that it serves no wrong data; {report_path} says what to do"
    )


_ADVICE: Final = """
What to do
  1. Replace this node, or remove it and let a new node join under a new name:
       raftq cluster replace {me} HOST:PORT      (a node that was started with --join wait)
       raftq cluster remove {me}
  2. Keep this directory if you want to find the cause and report it. Otherwise delete it.
  The node does not start on this directory while this file exists. If you remove the file, the node
  replays its last snapshot and its log, and stops again if its state still differs.
"""
_NO_MAJORITY_NOTE: Final = """
No majority of the voters agrees, so it is unknown which state is right. The cluster continues with the leader's
state. Compare the two states before you delete this directory.
"""


def divergence_report(me: str, cluster: str, divergence: Divergence) -> str:
    """Return the text of the report that a diverged node leaves in its data directory for the operator."""
    lines = [
        f"raftq: node {me} of cluster {cluster} has stopped itself, because its state differs from",
        "that of the other nodes, although all have applied the same log.",
        "",
        f"compared = {divergence.what}",
        f"entry    = {divergence.entry}",
        f"leader   = {divergence.leader or 'not known'}",
        "",
    ]
    for node in sorted(divergence.reported):
        kind = "voter" if node in divergence.voters else "learner"
        marker = "   <- this node" if node == me else ""
        lines.append(f"  {node}  {divergence.reported[node]}  {kind}{marker}")
    silent = [voter for voter in divergence.voters if voter not in divergence.reported]
    lines += [f"  {node}  did not respond" for node in sorted(silent)]
    text = "\n".join(lines) + "\n"
    if not divergence.is_by_majority:
        text += _NO_MAJORITY_NOTE
    return text + _ADVICE.format(me=me)


def lost_commits_report(me: str, evidence: str) -> str:
    """Return the report of a node that has committed entries which the leader lacks."""
    return f"""raftq: node {me} has stopped itself, because {evidence}.

Another node has lost writes that its disk had reported as synced, or was restored from a backup.
This directory may have the only copy of acknowledged writes. If you remove this file and start the
node, the leader overwrites them. See "Acknowledged writes are lost" in docs/recovery.md.
"""
