"""Report the problems of nodes: no leader, lost or lagging nodes, bad disks and clocks, and writes that hang.

Each problem is a ``Need`` in the list that ``diagnostics.problems`` makes for operators.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from raftq.wire.command_line import command_line
from raftq.wire.diagnosis import Need
from raftq.wire.durations import format_duration
from raftq_cluster.backends.api import MemberStatus, Status
from raftq_cluster.service.api import ServiceApi

BEHIND_ENTRIES: Final = 10_000  # a node that lags by more log entries is reported


def node_needs(status: Status, now_ms: int) -> Iterator[Need]:
    """Report the problems that the cluster's status shows."""
    yield from _leader_needs(status)
    yield from _member_needs(status, now_ms)
    yield from _disk_and_clock_needs(status, now_ms)
    for warning in status.warnings:
        what = f"{warning[:1].upper()}{warning[1:]}"
        yield Need(kind="warning", what=what, why="", do="", node=status.node)


def _leader_needs(status: Status) -> Iterator[Need]:
    if not status.leader and status.backend == "postgres":
        yield Need(
            kind="leader",
            severity="critical",
            what=f"PostgreSQL does not answer {status.node}",
            why="Until it does, nothing can be changed at this node.",
            do=f"look at the database, and at the log of {status.node}",
            node=status.node,
        )
    elif not status.leader:
        voters = [member for member in status.members if member.is_voter]
        lost = " or ".join(member.id for member in voters if member.role == "lost")
        yield Need(
            kind="leader",
            severity="critical",
            what="The cluster has no leader, so nothing can be claimed or changed",
            why="More than half of its nodes must run and reach each other. No task is lost.",
            do=f"start {lost} again" if lost else "check that all nodes run and reach each other",
        )


def _member_needs(status: Status, now_ms: int) -> Iterator[Need]:
    for member in status.members:
        if member.role == "lost":
            why = (
                f"Its process has exited, its disk hangs, or it cannot be reached at {member.peer}."
            )
            if member.disk_hangs:
                why = "Its last report was that its disk does not finish writing."
            yield Need(
                kind="lost",
                what=f"{member.id} is lost",
                why=f"{why} {_fault_tolerance_text(status.members)}".strip(),
                do=_advice_for_lost_node(member, status),
                since=now_ms - member.last_contact_ms if member.last_contact_ms >= 0 else 0,
                node=member.id,
            )
        elif member.lag > BEHIND_ENTRIES:
            yield Need(
                kind="behind",
                what=f"{member.id} falls behind",
                why=f"It still has {member.lag} changes to apply.",
                do=f"check whether the disk, the network or the CPU of {member.id} is slow",
                node=member.id,
            )


def _disk_and_clock_needs(status: Status, now_ms: int) -> Iterator[Need]:
    reachable = [member for member in status.members if member.role != "lost"]
    has_room = any(member.is_voter and not member.is_full for member in reachable)
    meanwhile = "other nodes lead and take the new tasks" if has_room else "new tasks are refused"
    for member in reachable:
        id_, offset_ms = member.id, member.clock_offset_ms
        since = 0 if member.disk_ms is None else now_ms - member.disk_ms
        if member.is_full:
            yield Need(
                kind="warning",
                what=f"The disk of {id_} is nearly full",
                why=f"Until it has room again, {meanwhile}.",
                do=f"free some space on the machine of {id_} (df shows its disks)",
                since=since,
                node=id_,
            )
        if member.disk_hangs:
            yield Need(
                kind="warning",
                what=f"The disk of {id_} does not finish writing",
                why=_fault_tolerance_text(status.members),
                do=f"look for disk errors on the machine of {id_} (dmesg), or restart it",
                since=since,
                node=id_,
            )
        if member.clock == "off" and offset_ms is not None:
            direction = "fast" if offset_ms > 0 else "slow"
            yield Need(
                kind="warning",
                what=f"The clock of {id_} is {format_duration(abs(offset_ms))} {direction}",
                why=f"{id_} does not lead while others can.",
                do=f"set the clock on the machine of {id_}",
                node=id_,
            )
    if any(member.clock == "split" for member in reachable):
        yield Need(
            kind="warning",
            what="No majority of the nodes agrees on the time",
            why="Delayed tasks can start too early or too late.",
            do="set the clocks on the machines of all nodes",
            node=status.leader,
        )


def _advice_for_lost_node(member: MemberStatus, status: Status) -> str:
    if not status.leader:
        return ""  # the need about the missing leader covers this
    replace = command_line("raftq cluster replace", member.id, "HOST:PORT")
    return f"see the log of {member.id} and start it again, or put another node in its place: {replace}"


def _fault_tolerance_text(members: Sequence[MemberStatus]) -> str:
    """Return a sentence that says how many more nodes can fail before the majority is lost."""
    voters = [member for member in members if member.is_voter]
    lost = sum(member.role == "lost" or member.disk_hangs for member in voters)
    spare = (len(voters) - 1) // 2 - lost
    if spare < 0:
        return ""  # the need about the missing leader covers this
    return (
        f"Work goes on even if {spare} more of the nodes should fail."
        if spare
        else "If one more node fails, work stops."
    )


async def commit_needs(service: ServiceApi, status: Status) -> list[Need]:
    """Make a test write, and report it if the cluster has a leader but cannot commit."""
    hanging = {member.id for member in status.members if member.disk_hangs}
    if status.node in hanging and status.leader != status.node:
        return []  # with its own disk hanging, this follower cannot see a write complete
    if not status.leader or await service.can_commit():
        return []
    leader = status.leader
    if status.backend == "postgres":
        why = "PostgreSQL does not finish a commit. Its disk may hang, or it waits for a standby."
        do = "look at the database"
    elif leader in hanging:
        why = f"{leader} leads, and its disk hangs."
        do = ""  # the separate need for the disk says what to do
    else:
        why = f"{leader} leads, but cannot commit a change. Other nodes may be down, or its disk may hang."
        do = f"look at the nodes (raftq cluster), and at the disk of {leader}"
    what = "Nothing can be changed"
    return [Need(kind="writes", severity="critical", what=what, why=why, do=do, node=leader)]
