"""``raftqd force-new-cluster``: make a new cluster from a surviving node of a cluster that has lost its majority.

The command refuses if another member still runs. Otherwise it explains what may be lost, and asks for confirmation.
``membership.forced_recovery`` writes the new files, and ``directory_swap`` can put them in the place of the old ones.
"""

import os
import shlex
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime
from itertools import compress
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
from raftq_cluster.backends.raft.storage.data_dir import (
    LOCK_NAME,
    STAGING_NAME,
    DataDir,
    NodeIdentity,
    is_half_replaced,
)
from raftq_cluster.backends.raft.storage.errors import StorageError
from raftq_cluster.backends.raft.storage.files import DiskFiles, Files
from raftq_cluster.commands import directory_swap
from raftq_cluster.commands.history import carry_over
from raftq_cluster.config import EXIT_USAGE, StartError
from raftq_cluster.config.settings import Address, Settings
from raftq_cluster.history.recovery import ReplayedHistory

CONNECT_TIMEOUT_S: Final = 2.0

_WARNING: Final = """\
Node {node} has {tasks} tasks. Its log ends with entry {index} of term {term}{when}.
Nothing listens at the addresses of the other members: {others}.

The new cluster can lack acknowledged writes:
- Tasks that this node had not received yet are lost.
- Tasks run again if this node had not received their completion.
The other members stop permanently when they reach the new cluster, even if they are still serving.
If they can still start, stop here and start them: a majority loses nothing.
If several nodes are left, use the one with the highest term; if terms are equal, the one with the highest entry.
"""

_NEXT_STEPS: Final = """\
Node {node} is the only member of the new cluster {cluster}.
Start it with its usual settings. If they have neither --join nor --initial-cluster, add --join wait.

    raftqd --data-dir {directory} ...

Give each other node an empty data directory and --join with this node's peer address.

The old files are in {old}. Never start a node on them. Delete them once you have checked the result.
"""


def force(settings: Settings, new_dir: Path | None, *, assume_yes: bool) -> None:
    """Make a new single-node cluster from the data directory in ``settings``: in ``new_dir``, or else in place.

    Raises:
        StartError: another member still runs, this node is the only member or lacks values, or a directory is unusable.
    """
    files, directory = DiskFiles(), Path(settings.data_dir)
    try:
        if new_dir is None:
            _check_owner(files, directory)
        if new_dir is None and is_half_replaced(files, directory):
            identity = _resume(files, directory)
        else:
            identity = _recover(files, directory, new_dir, assume_yes=assume_yes)
    except StorageError as error:
        raise StartError(str(error)) from error
    old_files = directory if new_dir else directory_swap.old_files_of(directory, identity)
    print_next_steps(identity, new_dir or directory, old_files)


def print_next_steps(identity: NodeIdentity, directory: Path, old_files: Path) -> None:
    """Tell the operator how to go on with the recovered data directory."""
    click.echo(
        _NEXT_STEPS.format(
            node=identity.node_id,
            cluster=identity.cluster_id,
            directory=shlex.quote(str(directory)),
            old=old_files,
        )
    )


def written_at(now_ms: int) -> str:
    """Return the clause that says when a log entry with this log time was written; "" if the log has no time yet."""
    return f", written at {datetime.fromtimestamp(now_ms / 1000, UTC):%F %T} UTC" if now_ms else ""


def _recover(
    files: Files, directory: Path, new_dir: Path | None, *, assume_yes: bool
) -> NodeIdentity:
    events = ReplayedHistory()
    survivor = read_survivor(files, directory, listener=events)
    # Lock the directory again, so that no supervisor starts the node while the operator decides.
    with closing(DataDir.open(files, directory)):
        _check_cluster_is_lost(survivor)
        _warn(survivor)
        _confirm(assume_yes=assume_yes)
        directory_swap.discard_staged(directory)
        target = new_dir or directory / STAGING_NAME
        try:
            identity = write_new_cluster(files, target, survivor, SystemRandom())
        except StartError as error:
            directory_swap.discard_staged(directory)  # it may have filled the disk
            raise StartError(
                f"{error.sentence}. The old files are intact. The command needs space for a copy of"
                " them, in the data directory or in an empty NEW_DIR"
            ) from error
        carry_over(survivor, events, directory, target, identity.cluster_id)
        return identity if new_dir else directory_swap.swap(files, directory)


def _resume(files: Files, directory: Path) -> NodeIdentity:
    lock = files.lock(directory / LOCK_NAME)
    try:
        click.echo("Finishing the interrupted recovery.")
        return directory_swap.swap(files, directory)
    finally:
        lock.release()


def _check_owner(files: Files, directory: Path) -> None:
    """Refuse to replace the files of another user, whose node could not open the new ones."""
    if LOCK_NAME in files.names(directory):
        owner = (directory / LOCK_NAME).stat().st_uid
        if owner != os.geteuid():
            raise StartError(
                f"{directory} belongs to user {owner}: run this command as that user, as with sudo -u '#{owner}'"
            )


def _warn(survivor: Survivor) -> None:
    machine = survivor.state.machine
    click.echo(
        _WARNING.format(
            node=survivor.identity.node_id,
            tasks=len(machine.tasks),
            index=survivor.state.index,
            term=survivor.term,
            when=written_at(machine.now_ms),
            others=", ".join(f"{member.id} ({member.peer})" for member in survivor.others),
        )
    )


def _check_cluster_is_lost(survivor: Survivor) -> None:
    node_id = survivor.identity.node_id
    if survivor.state.index < survivor.identity.first_index:
        raise StartError(
            f"node {node_id} has never caught up with its cluster: use another node, or restore a backup"
        )
    if not survivor.others:
        raise StartError(f"node {node_id} is the only member of its cluster already: start it")
    if alive := reachable_members(survivor.others):
        raise StartError(
            f"{alive[0].id} is not lost: something listens at {alive[0].peer}. If a majority of the voters"
            f" can run, start {node_id} again instead. Otherwise stop {alive[0].id} first"
        )


def reachable_members(members: Members) -> Members:
    """Return the members at whose address something listens. Probes all at once, because a failover waits for this."""
    with ThreadPoolExecutor(max(1, len(members))) as pool:
        return tuple(
            compress(members, pool.map(_is_listening, [member.peer for member in members]))
        )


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
