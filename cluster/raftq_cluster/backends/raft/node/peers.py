"""Connect a running node with the parts of ``membership``: whom it dials and admits, and how the members change."""

from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.engine.rpc import PeerRpc
from raftq_cluster.backends.raft.health.member_status import MemberStatuses
from raftq_cluster.backends.raft.log_entries import Member, Members
from raftq_cluster.backends.raft.membership.admin import ClusterAdmin
from raftq_cluster.backends.raft.membership.changes import MembershipChanges
from raftq_cluster.backends.raft.membership.discovery import PeerDiscovery
from raftq_cluster.backends.raft.membership.format_upgrade import FormatUpgrade
from raftq_cluster.backends.raft.membership.join_handler import JoinHandler
from raftq_cluster.backends.raft.membership.peer_check import (
    check_peer,
    known_peers,
    old_version_message,
)
from raftq_cluster.backends.raft.membership.peer_handler import PeerHandler
from raftq_cluster.backends.raft.membership.plans import refusal_to_grow
from raftq_cluster.backends.raft.node.environment import NodeEnvironment
from raftq_cluster.backends.raft.storage.data_dir import NodeIdentity
from raftq_cluster.backends.raft.transport.api import PeerIdentity


class Peers:
    """This node's side of the membership. ``admin`` executes an operator's commands."""

    def __init__(
        self,
        identity: NodeIdentity,
        engine: Engine,
        rpc: PeerRpc,
        statuses: MemberStatuses,
        env: NodeEnvironment,
    ) -> None:
        self._identity = identity
        self._engine = engine
        self._network = env.network
        node_id = identity.node_id
        self.changes = MembershipChanges(
            engine,
            rpc,
            FormatUpgrade(engine, statuses),
            Member(node_id, env.network.address, voter=True, data_dir_id=identity.data_dir_id),
            env.monotonic,
            refusal_to_grow(env.plan, node_id),
        )
        self.admin = ClusterAdmin(identity, engine, self.changes, env.network)
        self._discovery = PeerDiscovery(identity, env.plan, self._ask, engine.fail, self.connect)

    def admit_through(self, handler: PeerHandler) -> None:
        """Let the handler identify this node as a member, admit its peers, and answer nodes that want to join."""
        me = self._identity
        handler.me = PeerIdentity(me.cluster_id, me.node_id, me.data_dir_id)
        handler.check_membership = self._check_membership
        handler.check_version = self._check_version
        handler.handle_request = JoinHandler(me, self._engine, self.changes).handle_request

    def known(self) -> Members:
        """Return the nodes that this node connects to and accepts connections from."""
        in_log = self._engine.consensus.member_lists
        found = self._discovery
        return known_peers(in_log, found.committed_list, found.uncommitted_members)

    def connect(self) -> None:
        """Update the peers to which the network connects."""
        self._network.set_peers(self._discovery.addresses(self.known()))

    def tick(self) -> None:
        """Make the automatic changes of the members, and search for the cluster while there is no leader."""
        engine = self._engine
        self.changes.tick()
        is_leaderless = not engine.consensus.leader and len(engine.members) > 1
        self._discovery.tick(self.known(), engine.config_index, is_leaderless=is_leaderless)

    def close(self) -> None:
        self._discovery.close()
        self.changes.close()

    def _check_membership(self, peer: PeerIdentity) -> str:
        return check_peer(self._identity.cluster_id, self.known(), peer)

    def _check_version(self, peer: PeerIdentity) -> str:
        if peer.max_log_format < self._engine.log_format:
            return old_version_message(peer.node_id, peer.max_log_format, self._engine.log_format)
        return ""

    async def _ask(self, address: str, request: bytes, timeout_s: float) -> bytes:
        return await self._network.ask(address, request, timeout_s=timeout_s)
