"""``raftqd force-new-cluster``: make a new cluster from a surviving node of a cluster that has lost its majority.

The command refuses if another member still runs. Otherwise it explains what may be lost, and asks for confirmation.
``membership.forced_recovery`` writes the new directory.
"""

import socket
import sys
from pathlib import Path
from random import SystemRandom
from typing import Final

import click

from raftq_cluster.backends.raft.log_entries import Members
from raftq_cluster.backends.raft.membership.forced_recovery import (
    Survivor,
    read_survivor,
    write_new_cluster,
)
from raftq_cluster.backends.raft.storage.files import DiskFiles
from raftq_cluster.commands.history import carry_over
from raftq_cluster.config import EXIT_USAGE, StartError
from raftq_cluster.config.settings import Address, Settings
from raftq_cluster.history.recovery import ReplayedHistory

CONNECT_TIMEOUT_S: Final = 2.0

_WARNING: Final = """\
Node {node} has {tasks} tasks. Its log ends with entry {index} of term {term}.
Nothing listens at the addresses of the other members: {others}.

The new cluster can lack acknowledged writes:
- Tasks that this node had not received yet are lost.
- Tasks run again if this node had not received their completion.
If other members can still start, stop here and start them: a majority loses nothing.
If several nodes are left, use the one with the highest term; if terms are equal, the one with the highest entry.
"""

NEXT_STEPS: Final = """\
Node {node} is the only member of the new cluster {cluster}. Start it on the new directory, without
--initial-cluster and --join. If all your nodes start with both of these flags, you can keep them.

    raftqd --data-dir {directory} ...

Never start a node on a directory of the old cluster again, {old} included. Give new nodes
an empty directory and --join.
"""


def force(settings: Settings, new_dir: Path, *, assume_yes: bool) -> None:
    """Write ``new_dir``, the data directory of a new single-node cluster, from the data directory in ``settings``.

    Raises:
        StartError: another member still runs, this node is the only member or lacks values, or a directory is unusable.
    """
    files, old_dir = DiskFiles(), Path(settings.data_dir)
    events = ReplayedHistory()
    survivor = read_survivor(files, old_dir, listener=events)
    _check_cluster_is_lost(survivor)
    node_id = survivor.identity.node_id
    click.echo(
        _WARNING.format(
            node=node_id,
            tasks=len(survivor.state.machine.tasks),
            index=survivor.state.index,
            term=survivor.term,
            others=", ".join(f"{member.id} ({member.peer})" for member in survivor.others),
        )
    )
    _confirm(assume_yes=assume_yes)
    identity = write_new_cluster(files, new_dir, survivor, SystemRandom())
    carry_over(survivor, events, old_dir, new_dir, identity.cluster_id)
    click.echo(
        NEXT_STEPS.format(node=node_id, cluster=identity.cluster_id, directory=new_dir, old=old_dir)
    )


def _check_cluster_is_lost(survivor: Survivor) -> None:
    if not survivor.others:
        raise StartError(
            f"node {survivor.identity.node_id} is the only member of its cluster already: start it"
        )
    if alive := reachable_members(survivor.others):
        raise StartError(
            f"{alive[0].id} is not lost: something listens at {alive[0].peer}. Start this node again if a"
            " majority of the members can run; else stop that one first"
        )


def reachable_members(members: Members) -> Members:
    """Return the members at whose address something listens. Takes up to 2 s for each."""
    return tuple(member for member in members if _is_listening(member.peer))


def _is_listening(address: str) -> bool:
    try:
        socket.create_connection(Address.parse(address), timeout=CONNECT_TIMEOUT_S).close()
    except (OSError, ValueError):
        return False
    return True


def _confirm(*, assume_yes: bool) -> None:
    question = "Are the other members permanently lost?"
    if assume_yes:
        return
    if not sys.stdin.isatty():
        raise StartError(f"{question} stdin is not a terminal; pass --yes", exit_code=EXIT_USAGE)
    click.confirm(question, abort=True)
