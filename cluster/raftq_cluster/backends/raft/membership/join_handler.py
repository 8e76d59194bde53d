"""Answer nodes that are not members: tell them which cluster this is, and whether they can join.

This is the server side of the requests that ``bootstrap`` sends.
"""

from raftq_cluster.backends.raft.consensus import configuration
from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.engine.rpc import RpcError
from raftq_cluster.backends.raft.log_entries import Member, encode_members
from raftq_cluster.backends.raft.membership.changes import MembershipChanges
from raftq_cluster.backends.raft.membership.join_messages import (
    AdmitNotice,
    FormedNode,
    IdentifyRequest,
    JoinAccepted,
    JoinRefused,
    JoinRequest,
    LearnerRequest,
    RedirectToLeader,
    Response,
    RetryLater,
    decode_request,
    encode,
)
from raftq_cluster.backends.raft.storage import data_dir
from raftq_cluster.backends.raft.transport.api import PeerIdentity


class JoinHandler:
    """Answers ``IdentifyRequest`` and ``JoinRequest`` messages. It runs on a node that is already a member."""

    def __init__(
        self, identity: data_dir.NodeIdentity, engine: Engine, membership: MembershipChanges
    ) -> None:
        self._identity = identity
        self._engine = engine
        self._membership = membership

    async def handle_request(self, requester: PeerIdentity, data: bytes) -> bytes:
        """Return the encoded reply to another node's request. Raises ``PeerError`` if the request is malformed."""
        request = decode_request(data)
        if isinstance(request, IdentifyRequest):
            return encode(self._describe_node())
        if isinstance(request, JoinRequest):
            return encode(await self._join(requester, request))
        # An ``AdmitNotice`` tells a node that it was added to a cluster. Refuse it: this node already has a cluster.
        assert isinstance(request, AdmitNotice)
        return encode(
            JoinRefused(
                why=f"node {self._identity.node_id} is a member of {self._identity.cluster_id}"
            )
        )

    def _describe_node(self) -> FormedNode:
        identity = self._identity
        engine = self._engine
        current_members = encode_members(engine.members)
        return FormedNode(
            cluster_id=identity.cluster_id,
            node_id=identity.node_id,
            data_dir_id=identity.data_dir_id,
            members=current_members,
            index=engine.config_index,
            is_committed=engine.config_index <= engine.raft.commit_index,
            first_members=identity.first_members or current_members,
            first_index=identity.first_index,
        )

    async def _join(self, requester: PeerIdentity, request: JoinRequest) -> Response:
        engine = self._engine
        if not engine.is_established_leader:
            leader = configuration.find(engine.members, engine.consensus.leader)
            if leader is None or leader.id == self._identity.node_id or not leader.peer:
                return RetryLater(why="no leader is known")
            return RedirectToLeader(leader=leader.peer)
        if requester.cluster_id and requester.cluster_id != self._identity.cluster_id:
            return JoinRefused(
                why=f"node {requester.node_id} belongs to cluster {requester.cluster_id} already"
            )
        member = Member(
            requester.node_id,
            request.peer,
            voter=False,
            data_dir_id=requester.data_dir_id,
            is_joining=not isinstance(request, LearnerRequest),
        )
        try:
            await self._membership.add(member, max_format=requester.max_log_format)
        except RpcError as error:
            return self._response_for_error(error)
        return JoinAccepted(
            cluster_id=self._identity.cluster_id,
            members=encode_members(engine.members),
            index=engine.config_index,
        )

    def _response_for_error(self, error: RpcError) -> Response:
        if error.is_retryable or error.code in ("unavailable", "outcome_unknown", "too_busy"):
            return RetryLater(why=error.detail)
        return JoinRefused(why=error.detail)
