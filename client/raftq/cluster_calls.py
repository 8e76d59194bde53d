"""The methods of :class:`raftq.AsyncClient` that concern the cluster and its members."""

from raftq.calls import Calls
from raftq.wire import membership, verification
from raftq.wire.membership import ClusterReply


class ClusterCalls:
    """A mixin of ``AsyncClient`` that reads the state of the cluster, and changes its members."""

    _calls: Calls  # set by ``AsyncClient``

    async def cluster(self) -> ClusterReply:
        """Return the state of the cluster and its nodes, as the answering node sees them."""
        return await self._calls.reply("cluster", membership.ClusterRequest(), ClusterReply)

    async def add_member(self, peer: str, *, voter: bool = True) -> ClusterReply:
        """Add a node that was started with ``--join wait``. ``peer`` is its ``--peer`` address.

        With ``voter=False``, the node stays a learner. A node that was started with ``--join HOST:PORT`` joins by
        itself. You can repeat this and the other changes of the cluster safely.
        """
        request = membership.AddMemberRequest(peer=peer, voter=voter)
        return await self._calls.reply("add_member", request, ClusterReply)

    async def remove_member(self, id: str) -> ClusterReply:  # noqa: A002 - the field's name
        """Remove a node from the cluster, running or dead.

        Raises:
            NotFound: the cluster has no node with this id.
            ChangeRefused: the remaining nodes would have no majority.
        """
        request = membership.RemoveMemberRequest(id=id)
        return await self._calls.reply("remove_member", request, ClusterReply)

    async def ban_member(self, id: str, *, undo: bool = False) -> ClusterReply:  # noqa: A002 - the field's name
        """Remove a node, and let no node of this name join, for example because its key was stolen.

        Args:
            id: the name of the node. It need not be a member.
            undo: let nodes of this name join again.

        Raises:
            ChangeRefused: the remaining nodes would have no majority.
        """
        request = membership.BanMemberRequest(id=id, undo=undo)
        return await self._calls.reply("ban_member", request, ClusterReply)

    async def promote_member(self, id: str) -> ClusterReply:  # noqa: A002 - the field's name
        """Let a learner vote."""
        request = membership.PromoteMemberRequest(id=id)
        return await self._calls.reply("promote_member", request, ClusterReply)

    async def replace_member(self, id: str, by: str) -> ClusterReply:  # noqa: A002 - the field's name
        """Let the node ``by`` vote in place of the node ``id``, which leaves the cluster.

        ``by`` is a node of the cluster, or the ``--peer`` address of a node that was started with
        ``--join wait``.

        Raises:
            Unavailable: the new node is still copying the tasks. Repeat the call to continue.
        """
        request = membership.ReplaceMemberRequest(id=id, by=by)
        return await self._calls.reply("replace_member", request, ClusterReply)

    async def transfer(self, to: str = "") -> ClusterReply:
        """Make the node ``to`` the leader. Without ``to``, the cluster chooses a node other than the current leader."""
        return await self._calls.reply("transfer", membership.TransferRequest(to=to), ClusterReply)

    async def upgrade_cluster(self) -> ClusterReply:
        """Enable the new features of this version of raftq, after all nodes have been upgraded to it.

        You cannot go back to the old version afterwards.

        Raises:
            ChangeRefused: a node is lost, or runs an older version.
        """
        request = membership.UpgradeClusterRequest()
        return await self._calls.reply("upgrade_cluster", request, ClusterReply)

    async def verify(self, entry: int = 0) -> verification.VerifyReply:
        """Check that all nodes store the same data.

        The first call (``entry=0``) starts the check. While a node in the answer is ``pending``,
        call again with the ``entry`` of the answer: the log index at which the nodes are compared.
        """
        request = verification.VerifyRequest(entry=entry)
        return await self._calls.reply("verify", request, verification.VerifyReply)
