"""Report memory and disks that are filling up: how full they are, what takes the space, and how to free it.

A resource is reported as a warning once it is ``WARNING_PERCENT`` full. It is reported as critical while new tasks are
refused for lack of it. For a disk, 100 % is not the size of the whole disk. It is the space that the node uses, plus
the space that is still free for tasks.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftq.safe_text.command_line import command_line, quoted
from raftq.wire.diagnosis import Problem
from raftq.wire.names import is_done_queue
from raftq_cluster.apis.diagnostics.local_reads import read
from raftq_cluster.backends.status import MemberStatus, Status
from raftq_cluster.core import permissions
from raftq_cluster.core.outcomes import SpaceUse
from raftq_cluster.core.queries import AllSettings, LargestUses
from raftq_cluster.core.tables import settings
from raftq_cluster.service.api import ServiceApi

WARNING_PERCENT: Final = 80
MAX_NAMED: Final = 3  # the most queues and namespaces that one problem names
_UNITS: Final = ("bytes", "KiB", "MiB", "GiB", "TiB")


class _Limit(NamedTuple):
    """A node's limit on the total size of all stored tasks, and how much of it is used."""

    resource: str  # "memory" or "database"
    flag: str
    used_bytes: int
    max_bytes: int
    node: str

    @property
    def percent(self) -> int:
        return 100 * self.used_bytes // max(1, self.max_bytes)


async def capacity_problems(service: ServiceApi, status: Status, now_ms: int) -> list[Problem]:
    """Report what is nearly full. Only the queues and namespaces that the client may read are named."""
    problems = [*_key_problems(status), *await _settings_problems(service, status)]
    capacity = status.capacity
    max_memory, node = capacity.max_memory.size_bytes, capacity.max_memory.node
    for limit in (
        _Limit("memory", "--max-stored-bytes", capacity.memory_bytes, max_memory, node),
        _Limit("database", "--max-database-bytes", capacity.database_bytes, capacity.max_database_bytes, status.node),
    ):  # fmt: skip
        if limit.percent >= WARNING_PERCENT:
            uses = await read(service, LargestUses(limit.resource == "database", MAX_NAMED))
            problems.append(_limit_problem(status, limit, uses))
    if status.capacity.lacks == "disk" or _filling_disks(status):
        problems += disk_problems(status, await read(service, LargestUses(True, MAX_NAMED)), now_ms)
    return problems


async def _settings_problems(service: ServiceApi, status: Status) -> list[Problem]:
    """Report that no more patterns can get settings. Count all of them, whichever the client may read."""
    reader = service.with_permissions(permissions.READ, permissions.EVERYWHERE)
    patterns = [row.pattern for row in await read(reader, AllSettings())]
    sqs_count = sum(map(settings.is_sqs_queue, patterns))
    if len(patterns) >= settings.max_patterns(status.log_format):
        what = f"{len(patterns):,} patterns have queue settings, so no more can get any"
        why = "Other queues cannot be paused, and new functions with limits do not run."
        do = "remove unused ones: raftq queues settings, and then raftq queues set PATTERN --clear"
    elif sqs_count >= settings.MAX_SQS_QUEUES:
        what = f"There are {sqs_count:,} SQS queues, so no more can be created"
        why, do = "", "delete unused SQS queues"
    else:
        return []
    return [Problem(kind="node_warning", what=what, why=why, do=do, node=status.node)]


def _limit_problem(status: Status, limit: _Limit, uses: Sequence[SpaceUse]) -> Problem:
    is_refusing = status.capacity.lacks == limit.resource
    node = limit.node
    problem = Problem(
        kind="node_warning",
        what=f"Tasks take {limit.percent} % of the {limit.resource} limit of {node} ({_size(limit.max_bytes)})",
        why=f"{_named(uses)}{'' if is_refusing else 'At 100 %, new tasks are refused.'}".strip(),
        do=_advice(f"raise {limit.flag} on {node}", uses),
        node=node,
    )
    return _refusing(problem) if is_refusing else problem


def _refusing(warning: Problem) -> Problem:
    what = f"New tasks are refused: {warning.what[0].lower()}{warning.what[1:]}"
    return replace(warning, severity="critical", what=what)


def _key_problems(status: Status) -> Iterator[Problem]:
    capacity = status.capacity
    percent = 100 * capacity.key_bytes // capacity.max_key_bytes
    if percent >= WARNING_PERCENT:
        problem = Problem(
            kind="node_warning",
            what=f"Idempotency keys take {percent} % of their limit ({_size(capacity.max_key_bytes)})",
            why="Each write keeps one for five minutes.",
            do="send fewer and larger requests, or raise --max-stored-bytes",
            node=status.node,
        )
        yield _refusing(problem) if capacity.lacks == "keys" else problem


def _disk_percent(member: MemberStatus) -> int:
    used_bytes = member.disk_used_bytes or 0
    room_bytes = member.disk_room_bytes or 0
    return 100 if member.is_full else 100 * used_bytes // max(1, used_bytes + room_bytes)


def _filling_disks(status: Status) -> list[MemberStatus]:
    running = [member for member in status.members if member.role != "lost" or member.is_relayed]
    return [member for member in running if _disk_percent(member) >= WARNING_PERCENT]


def disk_problems(status: Status, uses: Sequence[SpaceUse], now_ms: int) -> Iterator[Problem]:
    """Report each disk that is filling up. If new tasks are already refused, report one combined problem instead."""
    filling = _filling_disks(status)
    if status.capacity.lacks == "disk":
        full = [member for member in filling if member.is_full]
        # Tasks can be refused before any disk is full, because the tasks in flight will use the remaining space.
        # In that case, name the node whose disk has caused the refusals.
        names = " and ".join(member.id for member in full) or status.capacity.disk_node
        disks = f"disks of {names} are" if len(full) > 1 else f"disk of {names} is"
        problem = Problem(
            kind="node_warning",
            what=f"The {disks} nearly full",
            why=f"{_named(uses)}Workers can still finish tasks, unless their results are large.",
            do=_advice(f"free disk space on {names}", uses),
            since=min([_since(member, now_ms) for member in full], default=0),
            node=status.capacity.disk_node,
        )
        yield _refusing(problem)
        return
    for member in filling:
        how_full = f"{_disk_percent(member)} %"
        effect = "At 100 %, it has no room for new tasks."
        if member.is_full:
            how_full = "nearly"
            effect = f"{member.id} falls behind until it has space again."
        yield Problem(
            kind="node_warning",
            what=f"The disk of {member.id} is {how_full} full",
            why=f"{_named(uses)}{effect}",
            do=_advice(f"free disk space on {member.id}", uses),
            since=_since(member, now_ms),
            node=member.id,
        )


def _since(member: MemberStatus, now_ms: int) -> int:
    return now_ms - member.disk_ms if member.is_full and member.disk_ms is not None else 0


def _named(uses: Sequence[SpaceUse]) -> str:
    """Return a sentence that lists the largest queues and namespaces, with a trailing space; "" without ``uses``."""
    named = [
        f"{use.name} ({_size(use.size_bytes)} in {use.items} {'doc' if use.has_docs else 'task'}"
        f"{'s' * (use.items != 1)})"
        for use in uses
    ]
    return f"The largest: {', '.join(named)}. " if named else ""


def _advice(more_space: str, uses: Sequence[SpaceUse]) -> str:
    """Return advice on freeing space, with a command that deletes from the largest queue or namespace."""
    if not uses:
        return more_space
    name = uses[0].name
    if not uses[0].has_docs:
        command = f"raftq rm --queue={quoted(name)}"
        drain = f"finish the tasks of {name}"
        if is_done_queue(name):
            drain = f"wait until the finished tasks of {name} expire"
        return f"{more_space}, {drain}, or delete them: {command}"
    return f"{more_space}, or delete docs: {command_line('raftq doc rm', name, 'ID')}"


def _size(size_bytes: int) -> str:
    exponent = min(max(0, size_bytes.bit_length() - 1) // 10, len(_UNITS) - 1)
    return f"{size_bytes / 1_024**exponent:.4g} {_UNITS[exponent]}"
