"""Search for the cluster when this node has had no leader for some seconds.

A node that was offline has an old member list in its log, and that can keep it from ever hearing the leader. So it asks
the nodes that it knows for their member lists. Three things may have happened:

1. This node was removed. Members do not connect to a removed node, so it learns that only by asking. It then stops.
2. Nodes have joined, and one of them is the leader or needs this node's vote. This node must accept their connections,
   so it keeps the newer lists for ``peer_check.known_peers``.
3. Members have new addresses. So this node also tries *hints*: addresses from ``--initial-cluster``, ``--join`` or a
   newer member list.

Hints can be out of date too. So after each search, the node switches between the hints and the addresses in its log,
until it has a leader. Trying a wrong address is safe, because the handshake checks which node has answered.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from operator import attrgetter
from typing import Final

from raftq_cluster.backends.raft.consensus.configuration import NO_CONFIGURATION, Configuration
from raftq_cluster.backends.raft.log_entries import Members, decode_members
from raftq_cluster.backends.raft.membership.identity import initial_members_of
from raftq_cluster.backends.raft.membership.join_messages import (
    FormedNode,
    IdentifyRequest,
    decode_response,
    encode,
)
from raftq_cluster.backends.raft.membership.peer_check import is_removed, removed_message
from raftq_cluster.backends.raft.membership.plans import InitialCluster, JoinCluster, Plan
from raftq_cluster.backends.raft.storage.data_dir import NodeIdentity
from raftq_cluster.backends.raft.transport.api import PeerError, PeerRequestError
from raftq_cluster.background import start_task
from raftq_cluster.codec.errors import CodecError

# A node that has had no leader for this many seconds searches for its cluster. The search repeats at this interval.
LEADERLESS_S: Final = 3
ASK_S: Final = 2.0  # timeout of one request

Ask = Callable[[str, bytes, float], Awaitable[bytes]]
"""Takes ``(address, request, timeout in seconds)`` and returns the reply; see ``transport.api.Network.ask``."""


class PeerDiscovery:
    """Searches for this node's cluster. Calls ``on_peers_changed`` when the peers or their addresses have changed.

    Calls ``fail`` with an error message if this node has been removed.
    """

    def __init__(
        self,
        identity: NodeIdentity,
        plan: Plan,
        ask: Ask,
        fail: Callable[[str], None],
        on_peers_changed: Callable[[], None],
    ) -> None:
        self._identity = identity
        self._ask = ask
        self._fail = fail
        self._on_peers_changed = on_peers_changed
        self._leaderless_s = 0  # seconds without a leader, since the last search began
        # True if this node had no leader at the last call of ``tick``.
        self._is_leaderless = False
        self._task: asyncio.Task[None] | None = None  # the running search
        # The addresses from ``--join``. Each search asks the nodes at these addresses, as well as the members. Empty if
        # both ``--join`` and ``--initial-cluster`` were given.
        self._join_addresses = plan.addresses if isinstance(plan, JoinCluster) else ()
        # Hints are member addresses from sources other than the log, by node id.
        self._hints = dict(plan.addresses) if isinstance(plan, InitialCluster) else {}
        self._uses_hints = False  # whether hints override the log's addresses
        # The member lists that searches have found. Each is ignored once this node's log has a list at least as new.
        self.committed_list = Configuration(initial_members_of(identity), identity.first_index)
        """The newest committed list that a member has reported; at first, the list with which this node started."""
        self.uncommitted_members = NO_CONFIGURATION
        """All nodes from the uncommitted member lists that peers have reported, with the log index of the newest list.

        This node must accept these nodes as peers, because one of them may be the only node that can win an election.
        The value comes from the last search that found an uncommitted list.
        """

    def addresses(self, members: Members) -> dict[str, str]:
        """Return the address to try for each of these members, by id. This node is left out."""
        by_id = {
            member.id: member.peer for member in members if member.id != self._identity.node_id
        }
        if self._uses_hints:
            by_id |= {id_: address for id_, address in self._hints.items() if id_ in by_id}
        return {id_: address for id_, address in by_id.items() if address}

    def tick(self, members: Members, config_index: int, *, is_leaderless: bool) -> None:
        """Start a search after ``LEADERLESS_S`` seconds without a leader. Called once a second.

        ``config_index`` is the log index of the current member list.
        """
        self._is_leaderless = is_leaderless
        self._leaderless_s = self._leaderless_s + 1 if is_leaderless else 0
        if self._leaderless_s < LEADERLESS_S or self._task is not None:
            return
        self._leaderless_s = 0
        self._task = start_task(self._search(members, config_index), name="raft search")

    async def _search(self, members: Members, config_index: int) -> None:
        """Ask each known address once, and learn from the responses. Stop the node if it has been removed."""
        uncommitted_lists: list[Configuration] = []
        try:
            for address in self._addresses_to_ask(members):
                identified = await self._identify(address)
                if identified is None:
                    continue
                response, listed = identified
                if is_removed(response, self._identity, config_index):
                    self._fail(removed_message(self._identity.node_id, self._identity.cluster_id))
                    return
                if response.index > config_index:
                    self._record_newer_list(listed, is_committed=response.is_committed)
                    if not response.is_committed:
                        uncommitted_lists.append(listed)
                # ``--join`` gives no node ids, so remember which node has answered at this address.
                if address in self._join_addresses:
                    self._hints[response.node_id] = address
            self._merge_uncommitted(uncommitted_lists)
            self._alternate_addresses()
        finally:
            self._task = None

    def _addresses_to_ask(self, members: Members) -> list[str]:
        """Return the addresses of the members and then those of ``--join``, without duplicates."""
        return list(dict.fromkeys([*self.addresses(members).values(), *self._join_addresses]))

    def _alternate_addresses(self) -> None:
        """Toggle between the members' addresses in the log and those learned elsewhere (``_hints``).

        Either set may be out of date, so both are tried in turn until a leader is found.
        """
        if self._hints and self._is_leaderless:
            self._uses_hints = not self._uses_hints
            self._on_peers_changed()

    async def _identify(self, address: str) -> tuple[FormedNode, Configuration] | None:
        """Ask the node at ``address`` to identify itself, and return its response and its member list.

        Return None if there is no valid response, or if the node belongs to another cluster.
        """
        with suppress(PeerRequestError, PeerError, CodecError):
            response = decode_response(await self._ask(address, encode(IdentifyRequest()), ASK_S))
            if (
                isinstance(response, FormedNode)
                and response.cluster_id == self._identity.cluster_id
            ):
                return response, Configuration(decode_members(response.members), response.index)
        return None

    def _record_newer_list(self, listed: Configuration, *, is_committed: bool) -> None:
        """Remember the addresses in ``listed``, a member list that is newer than the one in this node's log.

        If it is the newest committed list seen so far, also store it as ``committed_list``.
        """
        if is_committed and listed.log_index > self.committed_list.log_index:
            self.committed_list = listed
            self._on_peers_changed()
        self._hints |= {member.id: member.peer for member in listed.members if member.peer}

    def _merge_uncommitted(self, uncommitted_lists: list[Configuration]) -> None:
        """Merge the uncommitted member lists that one search has found into ``uncommitted_members``.

        If a member is in several lists, its entry in the newest list is used. Without any list, nothing changes.
        """
        uncommitted_lists = sorted(uncommitted_lists, key=attrgetter("log_index"))
        if not uncommitted_lists:
            return
        by_id = {member.id: member for listed in uncommitted_lists for member in listed.members}
        uncommitted = Configuration(tuple(by_id.values()), uncommitted_lists[-1].log_index)
        if uncommitted != self.uncommitted_members:
            self.uncommitted_members = uncommitted
            self._on_peers_changed()

    def close(self) -> None:
        """Cancel a running search."""
        if self._task is not None:
            self._task.cancel()
