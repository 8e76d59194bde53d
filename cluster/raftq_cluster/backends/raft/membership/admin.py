"""Execute an operator's commands that change the members, the leader or the log format.

To add a node, this node contacts the new node at its address, asks the leader to add it, and then notifies the new
node. An operator can repeat an interrupted command. If an interrupted ``replace`` command has already removed the old
node, repeating it fails with ``member_not_found``.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, Literal

from raftq_cluster.backends.member_changes import (
    AddMember,
    BanMember,
    MemberChange,
    PromoteMember,
    RaiseFormat,
    RemoveMember,
    ReplaceMember,
    TransferLeadership,
)
from raftq_cluster.backends.raft.consensus import configuration
from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.engine.rpc import RpcError
from raftq_cluster.backends.raft.log_entries import Member, encode_members
from raftq_cluster.backends.raft.membership.changes import MembershipChanges
from raftq_cluster.backends.raft.membership.join_messages import (
    AdmitAccepted,
    AdmitNotice,
    FormedNode,
    IdentifyRequest,
    Request,
    Response,
    UnformedNode,
    decode_response,
    encode,
)
from raftq_cluster.backends.raft.membership.peer_check import is_removed
from raftq_cluster.backends.raft.storage.data_dir import NodeIdentity
from raftq_cluster.backends.raft.transport.api import Network, PeerError, PeerRequestError
from raftq_cluster.config import StartError

ASK_S: Final = 3.0  # timeout of one request to another node
# How long one replace command waits for the new node to catch up. It is less than the client's timeout of ten seconds;
# the client can then repeat the command.
REPLACE_S: Final = 7.0
_POLL_S: Final = 0.05
# How often a node that removes itself asks whether the removal is done.
_REMOVAL_POLL_S: Final = 0.2


class ClusterAdmin:
    """Executes the membership commands that this node receives, whichever node is the leader."""

    def __init__(
        self,
        identity: NodeIdentity,
        engine: Engine,
        membership: MembershipChanges,
        network: Network,
    ) -> None:
        self._identity = identity
        self._engine = engine
        self._membership = membership
        self._network = network
        self._handlers: dict[type[Any], Callable[[Any], Awaitable[None]]] = {
            AddMember: self._add,
            RemoveMember: lambda change: self._remove(change.id, "remove"),
            BanMember: self._ban,
            PromoteMember: lambda change: membership.request_change("promote", change.id),
            ReplaceMember: self._replace,
            TransferLeadership: lambda change: membership.request_change("transfer", change.to),
            RaiseFormat: lambda _: membership.raise_format(),
        }

    async def change(self, change: MemberChange) -> None:
        """Execute a change, and return when it is committed.

        Raises:
            RpcError: the change was refused, is not possible now, or has an unknown outcome.
        """
        await self._handlers[type(change)](change)

    async def _ban(self, change: BanMember) -> None:
        if change.undo:
            await self._membership.request_change("unban", change.id)
        else:
            await self._remove(change.id, "ban")

    async def _remove(self, node_id: str, action: Literal["remove", "ban"]) -> None:
        """Remove or ban a node.

        If that is this node, the leader's reply may never arrive, because members disconnect from a removed node. So
        this node also polls the other members to learn of its removal.
        """
        if node_id != self._identity.node_id:
            await self._membership.request_change(action, node_id)
            return
        removing = asyncio.ensure_future(self._membership.request_change(action, node_id))
        removed = asyncio.ensure_future(self._wait_until_removed())
        try:
            await asyncio.wait([removing, removed], return_when=asyncio.FIRST_COMPLETED)
            (removed if removed.done() else removing).result()  # raises the error, if any
        finally:
            removing.cancel()
            removed.cancel()

    async def _wait_until_removed(self) -> None:
        """Poll the other members until one of them reports that this node has been removed."""
        engine = self._engine
        others = [item.peer for item in engine.members if item.id != self._identity.node_id]
        while True:
            await asyncio.sleep(_REMOVAL_POLL_S)
            for peer in others:
                # Skip a peer that does not respond, or whose member list cannot be read.
                with suppress(RpcError, StartError):
                    response = await self._request(peer, IdentifyRequest())
                    if is_removed(response, self._identity, engine.config_index):
                        return

    async def _add(self, change: AddMember) -> None:
        # Every node begins as a learner. If ``is_joining`` is true, the leader makes it a voter once it has caught up.
        await self._admit(change.peer, is_joining=change.voter)

    async def _admit(self, peer: str, *, is_joining: bool) -> str:
        """Add the node at address ``peer`` to the cluster, notify it, and return its id."""
        response = await self._request(peer, IdentifyRequest())
        if isinstance(response, FormedNode):
            self._check_same_cluster(peer, response)
            if not await self._wait_until_listed(response.node_id):
                raise RpcError(
                    "change_refused",
                    f"node {response.node_id} is not in the member list:"
                    " if it was removed, it needs a new data directory",
                )
            return response.node_id
        # The new node must be waiting to join. Refuse a node that was started with ``--initial-cluster``
        # (``response.initial``), because that node is forming a cluster of its own.
        if not isinstance(response, UnformedNode) or response.initial:
            raise RpcError("change_refused", f"the node at {peer} was not started with --join")
        learner = Member(
            response.node_id,
            peer,
            voter=False,
            data_dir_id=response.data_dir_id,
            is_joining=is_joining,
        )
        await self._membership.add(learner, response.reads)
        # Wait until the local member list includes the new node, because the ``AdmitNotice`` below carries that list.
        # If the wait times out, the new node does not find itself in the list, and so refuses the notice.
        await self._wait_until_listed(learner.id)
        engine = self._engine
        notice = AdmitNotice(
            cluster_id=self._identity.cluster_id,
            members=encode_members(engine.members),
            index=engine.config_index,
        )
        response = await self._request(peer, notice)
        # The new node refuses the notice if it has meanwhile joined a cluster by itself. That is fine, as long as it
        # has joined this cluster.
        if not isinstance(response, AdmitAccepted):
            self._check_same_cluster(peer, await self._request(peer, IdentifyRequest()))
        return learner.id

    async def _wait_until_listed(self, node_id: str) -> bool:
        """Wait up to ``ASK_S`` for ``node_id`` to appear in the local member list. Return whether it did."""
        return await self._wait_until(
            lambda: configuration.find(self._engine.members, node_id) is not None, ASK_S
        )

    def _check_same_cluster(self, peer: str, response: Response) -> None:
        if not isinstance(response, FormedNode):
            raise RpcError("unavailable", f"the node at {peer} did not join")
        if response.cluster_id != self._identity.cluster_id:
            detail = f"node {response.node_id} at {peer} belongs to cluster {response.cluster_id}"
            raise RpcError("change_refused", detail)

    async def _request(self, peer: str, request: Request) -> Response:
        try:
            return decode_response(await self._network.ask(peer, encode(request), timeout_s=ASK_S))
        except (PeerRequestError, PeerError) as error:
            raise RpcError("unavailable", f"the node does not respond: {error}") from error

    async def _replace(self, change: ReplaceMember) -> None:
        """Add the new node, make it a voter unless the old one is a learner, and then remove the old one."""
        old = self._member(change.id)
        needs_vote = old.voter or old.is_joining
        replacement = change.by
        if needs_vote:
            self._check_voter_limit(replacement, old.id)
        if ":" in replacement:  # an address, not a node id
            replacement = await self._admit(replacement, is_joining=needs_vote)
        if replacement == old.id:
            raise RpcError("change_refused", f"node {replacement} cannot replace itself")
        new = self._member(replacement)
        if needs_vote:
            await self._make_voter(new, old.id)
        elif new.voter or new.is_joining:
            raise RpcError(
                "change_refused",
                f"node {old.id} is a learner, but {new.id} has joined as a voter: remove {new.id} and start"
                f" the new node with --learner, or keep the voter and remove {old.id}",
            )
        await self._remove(old.id, "remove")

    def _member(self, node_id: str) -> Member:
        member = configuration.find(self._engine.members, node_id)
        if member is None:
            raise RpcError("member_not_found", f"node {node_id} is not a member of this cluster")
        return member

    async def _make_voter(self, new: Member, old_id: str) -> None:
        """Wait until the node that replaces ``old_id`` is a voter."""
        if not (new.voter or new.is_joining):
            await self._membership.request_change("promote", new.id)
        if not await self._wait_until(lambda: self._is_voter(new.id), REPLACE_S):
            # If the cluster has reached its voter limit meanwhile, report that, because a retry would not help.
            self._check_voter_limit(new.id, old_id)
            raise RpcError(
                "unavailable",
                f"node {new.id} is a member and still catching up, so node {old_id} was not removed yet:"
                " repeat the command to continue",
            )

    def _check_voter_limit(self, replacement: str, node_id: str) -> None:
        """Raise ``RpcError`` if promoting ``replacement`` would exceed the voter limit.

        The old node, ``node_id``, still counts, because it is removed only after the promotion.
        """
        members = self._engine.members
        member = next((item for item in members if replacement in {item.id, item.peer}), None)
        if (member is None or not member.voter) and not configuration.can_add_voter(members):
            raise RpcError(
                "change_refused",
                f"a cluster has at most {configuration.MAX_VOTERS} voters, and node {replacement} would be one"
                f" more: remove node {node_id} first, then add or promote {replacement}",
            )

    def _is_voter(self, node_id: str) -> bool:
        engine = self._engine
        member = configuration.find(engine.members, node_id)
        is_committed = engine.config_index <= engine.raft.commit_index
        return member is not None and member.voter and is_committed

    async def _wait_until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Poll ``condition`` for up to ``seconds``, and return whether it became true."""
        for _ in range(round(seconds / _POLL_S)):
            if condition():
                return True
            await asyncio.sleep(_POLL_S)
        return condition()
