"""Report the problems of nodes: no leader, lost or lagging nodes, bad disks and clocks, and stalled writes.

``diagnostics.problems`` includes these problems in its list.

Each node receives the status reports of all running members, directly or relayed by another member. So all nodes report
the same problems. The exception is an isolated node, which cannot tell whether it is cut off or the whole cluster is
down.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import Final

from raftq.safe_text.command_line import command_line
from raftq.wire.diagnosis import RECONNECT_ADVICE, Problem
from raftq.wire.durations import format_duration
from raftq_cluster.backends.status import MemberStatus, Status
from raftq_cluster.observability.certificate_expiry import EXPIRED_FOR_PEERS
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.damage import DAMAGE_WARNING

# If a disk sync takes longer than this, the problem is reported as critical, because writes can time out.
MAX_SLOW_SYNC_MS: Final = 5_000
# If a node knows no leader, it takes the leader's name from a peer's status report. This is the maximum age of such a
# report. Peers send a report each second.
RECENT_REPORT_MS: Final = 1_500
# Broken connections to a node are reported only after it has run this long. Just after its start, its peers may still
# list it as unreachable.
STARTING_MS: Final = 5_000


def node_problems(status: Status, now_ms: int) -> Iterator[Problem]:
    """Report the problems of all nodes in the cluster, based on the ``status`` that one node has returned."""
    view = _cluster_view(status)
    yield from _leader_problems(view)
    found = [*_member_problems(view, now_ms), *_link_problems(view, has_leader=bool(status.leader))]
    yield from found
    yield from _outage_problems(
        view, {problem.node for problem in found if problem.kind == "node_lost"}
    )
    yield from _disk_and_clock_problems(view, now_ms)
    yield from _warning_problems(view)
    for note in status.notes:
        yield Problem(
            kind="node_warning",
            what="The upgrade is not finalized",
            why=f"These changes are {note}",
            do="when all nodes run the new version, and you will not roll back: raftq cluster upgrade",
            node=status.node,
        )


def _cluster_view(status: Status) -> Status:
    """Return this node's status, completed with what its peers report.

    If this node knows no leader, the result names the leader that a peer follows. A member counts as lost only if no
    node can reach it.
    """
    leaders = (
        member.leader
        for member in status.members
        if member.leader not in {"", status.node} and 0 <= member.last_contact_ms < RECENT_REPORT_MS
    )
    members = tuple(
        member._replace(role="follower") if member.is_relayed else member
        for member in status.members
    )
    if status.leader != status.node:
        # ``outage`` says why a node cannot serve. A follower's own entry in the member list may be out of date, so copy
        # the current ``status.outage`` into that entry.
        members = tuple(
            member._replace(outage=status.outage) if member.id == status.node else member
            for member in members
        )
    return replace(status, leader=status.leader or next(leaders, ""), members=members)


def _link_problems(view: Status, *, has_leader: bool) -> Iterator[Problem]:
    """Report the running nodes that cannot reach each other. ``has_leader``: whether this node knows a leader."""
    running = [member for member in view.members if member.role != "lost"]
    settled = {member.id for member in running if (member.up_ms or 0) > STARTING_MS}
    broken = {
        frozenset((member.id, other))
        for member in running
        for other in member.unreachable
        if {member.id, other} <= settled
    }
    if view.leader and not has_leader:
        broken.add(frozenset((view.node, view.leader)))
    cut_off = {id_ for link in broken if view.leader in link for id_ in link} - {view.leader}
    serving = [
        member._replace(role="lost") if member.id in cut_off else member for member in view.members
    ]
    for id_ in sorted(cut_off):
        yield Problem(
            kind="node_lost",
            what=f"{id_} is cut off from the leader {view.leader}",
            why=f"It is running, but serves no clients. {_fault_tolerance_text(serving)}".strip(),
            do=f"check the network between {id_} and {view.leader}, and the logs of both",
            node=id_,
        )
    for first, second in sorted(sorted(link) for link in broken if view.leader not in link):
        yield Problem(
            kind="node_warning",
            what=f"{first} and {second} cannot reach each other",
            why="They cannot vote for each other in an election.",
            do=f"check the network between {first} and {second}, and the logs of both",
            node=first,
        )


def _warning_problems(view: Status) -> Iterator[Problem]:
    """Report each warning once, with the nodes that have it."""
    nodes_with: dict[str, list[str]] = {}
    for member in sorted(view.members, key=lambda member: member.id):
        if member.role != "lost":
            for warning in view.warnings if member.id == view.node else member.warnings:
                # Skip the warning about an outage that is reported as a separate problem.
                if warning != member.outage or member not in _with_own_outage(view):
                    nodes_with.setdefault(warning, []).append(member.id)
    for warning, nodes in nodes_with.items():
        is_damage = DAMAGE_WARNING.match(warning)
        is_critical = is_damage or warning.endswith(EXPIRED_FOR_PEERS)
        yield Problem(
            kind="values_damaged" if is_damage else "node_warning",
            severity="critical" if is_critical else "warning",
            what=f"{warning[:1].upper()}{warning[1:]}",
            why=f"On {', '.join(nodes)}." if len(view.members) > 1 else "",
            do="",
            node=nodes[0],
        )


def _leader_problems(status: Status) -> Iterator[Problem]:
    if not status.leader and status.backend == "postgres":
        yield Problem(
            kind="no_leader",
            severity="critical",
            what=f"{status.node} cannot serve: {status.outage}",
            why="Requests to this node fail until that is resolved.",
            do=f"check the database and the log of {status.node}",
            node=status.node,
        )
    elif not status.leader:
        voters = [member for member in status.members if member.is_voter]
        lost = [member.id for member in voters if member.role == "lost"]
        refusing = [member for member in voters if member.role == "lost" and member.refusal]
        needed = len(voters) // 2 + 1 - (len(voters) - len(lost))
        nodes = f"{needed} of {', '.join(lost)}" if needed > 1 else " or ".join(lost)
        recover = "if they are permanently lost, run raftqd force-new-cluster (docs/recovery.md)"
        do = f"start {nodes} again; {recover}"
        if not lost:
            do = "check that all nodes run and reach each other"
        elif len(refusing) >= max(1, needed):
            do = RECONNECT_ADVICE
        yield Problem(
            kind="no_leader",
            severity="critical",
            what="The cluster has no leader, so nothing can be claimed or changed",
            why="More than half of its nodes must run and reach each other.",
            do=do,
        )


def _member_problems(status: Status, now_ms: int) -> Iterator[Problem]:
    for member in status.members:
        if member.has_lost_commits:
            yield Problem(
                kind="node_lost",
                severity="critical",
                what=f"Acknowledged writes are lost: {member.id} has committed entries that the leader lacks",
                why=f"The disk of another node has lost synced writes. {member.id} has stopped to keep its copy.",
                do=f"read diverged.txt in the data directory of {member.id}",
                node=member.id,
            )
        elif member.has_diverged:
            yield Problem(
                kind="nodes_diverged",
                severity="critical",
                what=f"The replicas of {' and '.join(sorted((status.node, member.id)))} differ",
                why="They got different results from the same log, so tasks can be lost or delivered twice.",
                do="stop one of them: see 'PostgreSQL nodes have diverged' in docs/recovery.md",
                node=member.id,
            )
        elif member.role == "lost":
            why = f"Its process has exited, its disk is stalled, or it cannot be reached at {member.peer}."
            if member.refusal:
                why = f"The node at {member.peer} is running, but refuses {status.node}: {member.refusal}."
            elif member.disk_stalled:
                why = "It last reported a stalled disk."
            yield Problem(
                kind="node_lost",
                what=f"{member.id} is unreachable",
                why=f"{why} {_fault_tolerance_text(status.members)}".strip(),
                do=_advice_for_lost_node(member, status),
                since=now_ms - member.last_contact_ms if member.last_contact_ms >= 0 else 0,
                node=member.id,
            )


def _with_own_outage(view: Status) -> list[MemberStatus]:
    """Return the members that cannot serve. If the leader is one, return only it, as the others follow from that."""
    members = [member for member in view.members if member.outage]
    return [member for member in members if member.id == view.leader] or members


def _outage_problems(view: Status, explained: Collection[str]) -> Iterator[Problem]:
    """Report the nodes that cannot serve.

    Skip a node if the cause is reported as another problem. That is the case if the cluster has no leader, if the
    node's disk is stalled, or if the node's id is in ``explained``.
    """
    for member in _with_own_outage(view):
        if view.leader and member.id not in explained and not member.disk_stalled:
            entries = "entry" if member.lag == 1 else "entries"
            lag = f"It is {member.lag:,} log {entries} behind. " if member.lag else ""
            yield Problem(
                kind="node_lagging",
                what=f"{member.id} cannot serve: {member.outage}",
                why=f"{lag}Its clients must use other nodes.",
                do=f"check the network, the disk and the CPU of {member.id}",
                node=member.id,
            )


def _disk_and_clock_problems(status: Status, now_ms: int) -> Iterator[Problem]:
    reachable = [member for member in status.members if member.role != "lost"]
    for member in reachable:
        id_ = member.id
        offset_ms = member.clock_offset_ms
        since = 0 if member.disk_ms is None else now_ms - member.disk_ms
        if member.disk_stalled:
            yield Problem(
                kind="node_warning",
                what=f"The disk of {id_} is stalled",
                why=_fault_tolerance_text(status.members),
                do=f"look for disk errors on the machine of {id_} (dmesg), or restart it",
                since=since,
                node=id_,
            )
        if member.clock == "off" and offset_ms is not None:
            direction = "fast" if offset_ms > 0 else "slow"
            yield Problem(
                kind="node_warning",
                what=f"The clock of {id_} is {format_duration(abs(offset_ms))} {direction}",
                why=f"{id_} does not become the leader while another node can.",
                do=f"set the clock on the machine of {id_}",
                node=id_,
            )
    if any(member.clock == "split" for member in reachable):
        yield Problem(
            kind="node_warning",
            what="No majority of the nodes agrees on the time",
            why="Delayed tasks can start too early or too late.",
            do="set the clocks on the machines of all nodes",
            node=status.leader,
        )


def _advice_for_lost_node(member: MemberStatus, status: Status) -> str:
    if not status.leader:
        # Give no advice here, because the separate ``no_leader`` problem says what to do.
        return ""
    replace = command_line("raftq cluster replace", member.id, "HOST:PORT")
    return (
        f"if {member.id} is running, check the network;"
        f" otherwise see the log of {member.id} and start it again, or replace it: {replace}"
    )


def _fault_tolerance_text(members: Sequence[MemberStatus]) -> str:
    """Return a sentence that says how many more nodes can fail before the majority is lost."""
    voters = [member for member in members if member.is_voter]
    lost = sum(member.role == "lost" or member.disk_stalled for member in voters)
    spare = (len(voters) - 1) // 2 - lost
    if spare < 0:
        # The majority is already lost, which is reported as a separate problem.
        return ""
    return (
        f"The cluster tolerates {spare} more node failure{'s' * (spare > 1)}."
        if spare
        else "If one more node fails, work stops."
    )


def _has_working_majority(status: Status) -> bool:
    """Return whether the leader and a majority of the voters are reachable and have no stalled disk."""
    voters = [member for member in status.members if member.is_voter]
    working = {member.id for member in voters if member.role != "lost" and not member.disk_stalled}
    return status.leader in working and 2 * len(working) > len(voters)


def _slow_writes(status: Status) -> Problem:
    return Problem(
        kind="node_warning",
        severity="critical" if status.slow_sync_ms > MAX_SLOW_SYNC_MS else "warning",
        what="Writes are slow because the disks are slow",
        why=f"A disk sync takes {status.slow_sync_ms} ms, and a write needs up to four.",
        do="check whether the nodes' storage is overloaded or throttled (iostat -x)",
        node=status.leader,
    )


async def commit_problems(service: ServiceApi, status: Status) -> list[Problem]:
    """Make a test write, and report a problem if writes are slow, or if the cluster has a leader but cannot commit."""
    stalled = {member.id for member in status.members if member.disk_stalled}
    if (status.outage or status.node in stalled) and status.leader != status.node:
        # Skip the test write, because it cannot complete on a follower that has an outage or a stalled disk.
        # ``node_problems`` reports both conditions.
        return []
    is_committed = not status.leader or await service.can_commit()
    if status.slow_sync_ms and (is_committed or _has_working_majority(status)):
        return [_slow_writes(status)]
    if is_committed:
        return []
    leader = status.leader
    if status.backend == "postgres":
        why = "PostgreSQL does not finish a commit. Its disk may be stalled, or it waits for a standby."
        do = "check the database"
    elif leader in stalled:
        why = f"The disk of the leader {leader} is stalled."
        do = ""  # the separate problem for the disk says what to do
    else:
        why = f"The leader {leader} cannot commit. Other nodes may be down, or its disk may be stalled."
        do = f"check the nodes (raftq cluster) and the disk of {leader}"
    what = "The cluster cannot commit writes"
    return [
        Problem(kind="cannot_commit", severity="critical", what=what, why=why, do=do, node=leader)
    ]
