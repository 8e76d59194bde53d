"""Lock the data directory, determine the node's identity, and load its state, before the engine starts."""

import asyncio
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from typing import NamedTuple

from raftq_cluster.backends.raft.membership.identity import IdentitySetup, initial_members_of
from raftq_cluster.backends.raft.membership.peer_handler import PeerHandler
from raftq_cluster.backends.raft.membership.plans import check_plan
from raftq_cluster.backends.raft.node.environment import NodeEnvironment
from raftq_cluster.backends.raft.snapshots.recovery import RecoveredState, recover
from raftq_cluster.backends.raft.storage.data_dir import (
    DataDir,
    NodeIdentity,
)
from raftq_cluster.backends.raft.storage.peer_positions import PeerPositionsFile
from raftq_cluster.backends.raft.storage.store import Store
from raftq_cluster.backends.start_progress import StartProgress
from raftq_cluster.core.transitions import stored_values


class NodeFiles(NamedTuple):
    """The open files of a node."""

    data_dir: DataDir
    identity: NodeIdentity
    store: Store
    recovered: RecoveredState
    peer_positions: PeerPositionsFile
    progress: StartProgress

    @property
    def lacks_values(self) -> bool:
        """Whether the node has cleared value files, and has not installed a snapshot since."""
        return bool(self.store.inventory.cleared)


async def open_files(
    directory: Path, node_id: str, env: NodeEnvironment, peer_handler: PeerHandler
) -> NodeFiles:
    """Start ``env.network``, determine the node's identity, and load its files.

    An error closes everything again. After success, the caller must close the files and stop the network.
    """
    async with AsyncExitStack() as opened:
        data_dir = await env.in_thread(lambda: DataDir.open(env.files, directory))
        opened.callback(data_dir.close)
        # Bind the ports first. If a port is in use, the start then fails before it writes a node identity to disk.
        await env.network.start(peer_handler)
        opened.push_async_callback(env.network.stop)
        await env.try_ports()
        identity_setup = IdentitySetup(
            data_dir, env.plan, node_id, env.network, peer_handler, env.random, env.in_thread
        )
        identity = await identity_setup.settle()
        store_cleanup = opened.enter_context(ExitStack())
        loading = asyncio.ensure_future(
            env.in_thread(lambda: _load(data_dir, identity, env, store_cleanup))
        )
        # If the start fails or is cancelled, wait for the loading thread before closing the files it uses.
        opened.push_async_callback(asyncio.wait, [loading])
        # Shield the loading, because its thread cannot be cancelled, and the cleanup must be able to wait for it.
        files: NodeFiles = await asyncio.shield(loading)
        opened.pop_all()
    return files


def _load(
    data_dir: DataDir, identity: NodeIdentity, env: NodeEnvironment, store_cleanup: ExitStack
) -> NodeFiles:
    """Open the node's ``Store`` (its vote, log, snapshots and value files), and load the state from it.

    This function blocks. It registers ``store.close`` with ``store_cleanup``.
    """
    progress = StartProgress(env.monotonic)
    store = Store.open(
        env.files,
        data_dir.path,
        identity.seed,
        segment_bytes=env.segment_bytes,
        paging=env.paging_limits,
    )
    store_cleanup.callback(store.close)
    recovered = recover(store, initial_members_of(identity), env.formats, progress)
    stored_values.offer_values_from(recovered.applier.machine, env.spill_limits.min_value_bytes)
    is_founded_alone = identity.first_index == 0 and len(initial_members_of(identity)) == 1
    check_plan(env.plan, identity.node_id, recovered.members, is_founded_alone=is_founded_alone)
    peer_positions = PeerPositionsFile.open(env.files, data_dir.path)
    return NodeFiles(data_dir, identity, store, recovered, peer_positions, progress)
