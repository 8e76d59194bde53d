"""Give a node its identity: read it from the data directory, or form or join a cluster (``bootstrap``) and store it.

Ids are saved before they are used, so that a crash cannot lose them. The id of the data directory is saved before it is
sent to another node. The cluster id is saved before this node takes part in the cluster.
"""

import logging
from random import Random
from typing import Final

from raftq_cluster.backends.raft.log_entries import Member, decode_members, encode_members
from raftq_cluster.backends.raft.membership.bootstrap import Bootstrap, NewNode
from raftq_cluster.backends.raft.membership.peer_handler import PeerHandler
from raftq_cluster.backends.raft.membership.plans import Plan, choose_node_id
from raftq_cluster.backends.raft.storage.data_dir import DataDir, NodeIdentity
from raftq_cluster.backends.raft.storage.runners import InThread
from raftq_cluster.backends.raft.transport.api import Network, PeerIdentity

_log: Final = logging.getLogger(__name__)

_NODE_ID_BITS: Final = 32  # random bits in a generated node id: eight hexadecimal digits
_DATA_DIR_ID_BITS: Final = 64
_CLUSTER_ID_BITS: Final = 64


class IdentitySetup:
    """Determines a node's identity at its start. If ``configured_id`` is "", the id is loaded or generated."""

    def __init__(
        self,
        data_dir: DataDir,
        plan: Plan,
        configured_id: str,
        network: Network,
        peer_handler: PeerHandler,
        random: Random,
        in_thread: InThread,
    ) -> None:
        self._data_dir = data_dir
        self._plan = plan
        self._configured_id = configured_id
        self._network = network
        self._peer_handler = peer_handler
        self._random = random
        self._in_thread = in_thread

    async def settle(self) -> NodeIdentity:
        """Load or create the identity, and return it once it is on disk. Waits for other nodes without a timeout.

        For a new node, this also sets up ``peer_handler`` to answer other nodes while the node looks for its cluster.

        Raises:
            StartError: the node was refused, or its flags conflict with those of the other nodes.
            StorageError: the directory belongs to another node, or the disk has failed.
        """
        identity = await self._load_or_create()
        if identity.is_formed:
            return identity
        new_node = NewNode(
            identity.node_id,
            identity.data_dir_id,
            self._network.address,
            self._peer_handler.max_format,
        )
        self._peer_handler.me = PeerIdentity("", identity.node_id, identity.data_dir_id)
        forming = Bootstrap(
            self._plan, new_node, self._network, lambda: self._random_hex(_CLUSTER_ID_BITS)
        )
        self._peer_handler.handle_request = forming.handle_request
        result = await forming.settle()
        return await self._save_identity(
            NodeIdentity(
                cluster_id=result.cluster_id,
                node_id=identity.node_id,
                data_dir_id=identity.data_dir_id,
                first_members=encode_members(result.members),
                first_index=result.first_index,
            )
        )

    async def _load_or_create(self) -> NodeIdentity:
        """Return the directory's identity. For a new directory, create and save a node id and a data_dir_id."""
        stored = self._data_dir.identity
        if stored is None:
            # Tell the operator, because an unexpectedly new directory (a mistyped path, a missing volume) looks as if
            # all tasks were lost.
            _log.info("the data directory %s is new: it holds no tasks", self._data_dir.path)
            # The name is random, so that a new directory never reuses the name of an earlier member.
            generated_id = f"n{self._random_hex(_NODE_ID_BITS)}"
            node_id = choose_node_id(
                self._plan, self._configured_id, self._network.address, generated_id
            )
            return await self._save_identity(
                NodeIdentity(
                    cluster_id="", node_id=node_id, data_dir_id=self._random_hex(_DATA_DIR_ID_BITS)
                )
            )
        # Saving is also a check: it raises ``WrongOwnerError`` if the configured id is not the stored one.
        return await self._save_identity(
            NodeIdentity(
                cluster_id=stored.cluster_id,
                node_id=self._configured_id or stored.node_id,
                data_dir_id=stored.data_dir_id or self._random_hex(_DATA_DIR_ID_BITS),
                first_members=stored.first_members,
                first_index=stored.first_index,
            )
        )

    async def _save_identity(self, identity: NodeIdentity) -> NodeIdentity:
        await self._in_thread(lambda: self._data_dir.save_identity(identity))
        return identity

    def _random_hex(self, bits: int) -> str:
        return f"{self._random.getrandbits(bits):0{bits // 4}x}"


def initial_members_of(identity: NodeIdentity) -> tuple[Member, ...]:
    """Return the member list with which the node started. If none is stored, the node is the only member."""
    if identity.first_members:
        return decode_members(identity.first_members)
    return (Member(identity.node_id, "", voter=True, data_dir_id=identity.data_dir_id),)
