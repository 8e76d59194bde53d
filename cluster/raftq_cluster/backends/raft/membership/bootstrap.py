"""Find or form the cluster of a node whose data directory is new.

The command-line flags select one of four cases:

- No flags: the node at once forms a cluster of one.
- ``--initial-cluster`` lists this node: the listed nodes exchange the ids of their data directories (``data_dir_id``),
  and each builds the same member list. The nodes of ``--join`` must answer too, because they may still have the cluster
  after all listed nodes have lost their disks.
- ``--join``: the node keeps asking members of an existing cluster until the leader has added it.
- ``--initial-cluster`` omits this node: the node joins if it also has ``--join``, and otherwise refuses to start.

In an initial cluster no leader is needed. A node makes the member list only when all nodes have responded, and each
node stores its data_dir_id on disk before it responds. So all lists are the same, also after a crash. If a node that
responds already has a cluster, the new node adopts that member list.

The node's ``plans.Plan`` says which case applies. Nodes that already have a cluster respond in ``join_handler``.
"""

import asyncio
import hashlib
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple, Protocol, TypeAlias

from raftq_cluster.backends.raft.consensus import configuration
from raftq_cluster.backends.raft.log_entries import Member, Members, encode_members
from raftq_cluster.backends.raft.membership.join_messages import (
    AdmitAccepted,
    AdmitNotice,
    FormedNode,
    IdentifyRequest,
    JoinAccepted,
    JoinRefused,
    JoinRequest,
    LearnerRequest,
    RedirectToLeader,
    Request,
    Response,
    RetryLater,
    UnformedNode,
    decode_member_list,
    decode_request,
    decode_response,
    encode,
)
from raftq_cluster.backends.raft.membership.peer_check import removed_message, replaced_data_message
from raftq_cluster.backends.raft.membership.plans import (
    InitialCluster,
    JoinCluster,
    Plan,
    Standalone,
    may_join,
)
from raftq_cluster.backends.raft.transport.api import PeerError, PeerIdentity, PeerRequestError
from raftq_cluster.config import StartError
from raftq_cluster.core.rules import FIRST

_log: Final = logging.getLogger(__name__)

ASK_TIMEOUT_S: Final = 3.0  # timeout of an ``IdentifyRequest``
JOIN_TIMEOUT_S: Final = 10.0  # timeout of a ``JoinRequest``, which the leader has to commit
RETRY_S: Final = 0.3  # delay between two rounds of requests
# How long a node waits for other nodes before it logs a warning. The warning is repeated each time the wait has
# doubled. A short wait is normal, because the nodes of a cluster seldom start in the same second.
WARN_AFTER_S: Final = 3.0
_CLUSTER_ID_DIGITS: Final = 16


class NewNode(NamedTuple):
    """A node whose data directory is new. Its ids are already on disk."""

    node_id: str
    data_dir_id: str
    peer: str  # HOST:PORT for the other nodes; "" if this node has no peer port
    max_format: int = FIRST  # the highest log format that the node can read


class BootstrapResult(NamedTuple):
    """The cluster that the node found or formed, and the member list with which the node starts."""

    cluster_id: str
    members: Members
    # The log index of ``members``; 0 if these are the cluster's founding members.
    first_index: int


class NodeClient(Protocol):
    """The part of ``transport.api.Network`` that a new node needs."""

    async def ask(self, address: str, request: bytes, *, timeout_s: float) -> bytes:
        """Send a request to the node at ``address`` and return its reply. Raises ``PeerRequestError``."""
        ...


Sleep: TypeAlias = Callable[[float], Awaitable[None]]


class Bootstrap:
    """Finds or forms the cluster of a new node. ``random_id`` generates the cluster id for a standalone node."""

    def __init__(
        self,
        plan: Plan,
        new_node: NewNode,
        network: NodeClient,
        random_id: Callable[[], str],
        sleep: Sleep = asyncio.sleep,
    ) -> None:
        self._plan = plan
        self._new_node = new_node
        self._network = network
        self._random_id = random_id
        self._sleep = sleep
        self._warn_after_s = WARN_AFTER_S
        self._started_s = asyncio.get_running_loop().time()
        self._failures: dict[str, str] = {}  # address -> why the last request to it failed
        # Completes when a member announces that it has added this node (``AdmitNotice``, after ``raftq cluster add``).
        self._admitted: asyncio.Future[BootstrapResult] = asyncio.get_running_loop().create_future()

    async def settle(self) -> BootstrapResult:
        """Find or form this node's cluster. Waits for the other nodes without a timeout.

        Raises:
            StartError: the node was refused, or its flags conflict with those of the other nodes.
        """
        if isinstance(self._plan, Standalone):
            member = Member(
                self._new_node.node_id,
                self._new_node.peer,
                voter=True,
                data_dir_id=self._new_node.data_dir_id,
            )
            return BootstrapResult(self._random_id(), (member,), 0)
        if isinstance(self._plan, JoinCluster):
            return await self._join(self._plan.addresses)
        if self._new_node.node_id in self._plan.addresses:
            return await self._form(self._plan)
        return await self._join(self._plan.join)

    # --- requests -------------------------------------------------------------------------------

    async def _form(self, plan: InitialCluster) -> BootstrapResult:
        """Ask all nodes of the plan until they have responded, or it turns out that the cluster exists."""
        addresses = plan.addresses
        # ``--initial-cluster`` may list this node under an address other than the one it advertises. If so, query the
        # listed address too, to check that the other nodes can reach this node there.
        has_listed_address = addresses[self._new_node.node_id] == self._new_node.peer
        # If the addresses match, this node need not query itself. Fill in its answer: node id -> data directory id.
        known = {self._new_node.node_id: self._new_node.data_dir_id} if has_listed_address else {}
        to_ask = {name: address for name, address in addresses.items() if name not in known}
        # ``--join`` gives no ids, so its other nodes go by their addresses.
        to_ask |= {address: address for address in plan.join if address not in addresses.values()}
        while True:
            responses = await self._ask_all(to_ask)
            if self._admitted.done():
                return self._admitted.result()
            formed = [
                response for response in responses.values() if isinstance(response, FormedNode)
            ]
            if formed:
                return await self._enter_existing(formed, plan)
            data_dir_ids = dict(known)
            missing = []
            for name, response in sorted(responses.items()):
                if not isinstance(response, UnformedNode):
                    missing.append(f"{name} ({self._failures.get(to_ask[name], to_ask[name])})")
                elif name in addresses:
                    self._check_same_plan(name, addresses, response)
                    data_dir_ids[name] = response.data_dir_id
            if not missing:
                return _form_cluster(addresses, data_dir_ids)
            await self._pause_and_warn(
                f"for {', '.join(missing)} to form the cluster;"
                " if it exists elsewhere, add a member's address to --join"
            )

    async def _ask_all(self, addresses: Mapping[str, str]) -> dict[str, Response | None]:
        requests = [self._ask(address, IdentifyRequest()) for address in addresses.values()]
        return dict(zip(addresses, await asyncio.gather(*requests), strict=True))

    async def _ask(self, address: str, request: Request) -> Response | None:
        """Send a request and return the reply; None if the request fails."""
        timeout_s = JOIN_TIMEOUT_S if isinstance(request, JoinRequest) else ASK_TIMEOUT_S
        try:
            data = await self._network.ask(address, encode(request), timeout_s=timeout_s)
            return decode_response(data)
        except (PeerRequestError, PeerError) as error:
            self._failures[address] = str(error)
            return None

    async def _enter_existing(
        self, responses: list[FormedNode], plan: InitialCluster
    ) -> BootstrapResult:
        """Adopt the member list of a cluster that has formed already, or join the cluster if it lacks this node."""
        # Check every response, because a reason to refuse this node may be known to just one of the responders.
        for response in responses:
            self._check_may_enter(response)
        return self._list_with_this_node(responses[0]) or await self._join(plan.join)

    def _check_may_enter(self, response: FormedNode) -> None:
        """Raise ``StartError`` if this node was removed, has lost its data, or is not a member and cannot join."""
        node_id = self._new_node.node_id
        cluster = response.cluster_id
        is_member = configuration.find(decode_member_list(response.members), node_id) is not None
        if self._list_with_this_node(response) is not None:
            # If this node is in the responder's initial member list but not in the current list, it was removed.
            if not is_member:
                raise StartError(removed_message(node_id, cluster))
        elif is_member:
            # The cluster knows this node's id, but with another data directory. So this node has lost its data.
            raise StartError(replaced_data_message(node_id, cluster))
        elif not may_join(self._plan):
            raise StartError(
                f"--initial-cluster: cluster {cluster} has formed without node {node_id};"
                " start it with --join instead"
            )

    def _list_with_this_node(self, response: FormedNode) -> BootstrapResult | None:
        """Return the member list in ``response`` that includes this node and its data directory, or None.

        The response has two lists: the responder's initial members, and its current members. Prefer the initial list.
        Then all founding nodes start with the same list, even if one is so slow that the members have already changed.
        """
        lists = ((response.first_members, response.first_index), (response.members, response.index))
        for encoded, index in lists:
            members = decode_member_list(encoded)
            member = configuration.find(members, self._new_node.node_id)
            if member is not None and member.data_dir_id == self._new_node.data_dir_id:
                return BootstrapResult(response.cluster_id, members, index)
        return None

    def _check_same_plan(
        self, name: str, addresses: Mapping[str, str], response: UnformedNode
    ) -> None:
        address = addresses[name]
        if response.node_id != name:
            raise StartError(f"--initial-cluster: {address} is node {response.node_id}, not {name}")
        if response.initial != dict(addresses):
            their_list = ",".join(
                f"{key}={value}" for key, value in sorted(response.initial.items())
            )
            raise StartError(
                "--initial-cluster must be the same on all nodes, and node"
                f" {name} was given {their_list or 'none'}"
            )

    async def _join(self, addresses: tuple[str, ...]) -> BootstrapResult:
        """Ask the members at ``addresses`` to add this node, until one does or an operator has added the node."""
        if not addresses:
            _log.info("waiting to be added to a cluster: raftq cluster add %s", self._new_node.peer)
            return await self._admitted
        joining = asyncio.ensure_future(self._request_until_joined(addresses))
        try:
            await asyncio.wait([joining, self._admitted], return_when=asyncio.FIRST_COMPLETED)
            return self._admitted.result() if self._admitted.done() else joining.result()
        finally:
            joining.cancel()
            with suppress(asyncio.CancelledError, StartError):
                await joining

    async def _request_until_joined(self, addresses: tuple[str, ...]) -> BootstrapResult:
        is_learner = isinstance(self._plan, JoinCluster) and self._plan.is_learner
        request = (LearnerRequest if is_learner else JoinRequest)(peer=self._new_node.peer)
        # An older node closes the connection without a reason.
        goal = (
            "to join a cluster" + " as a learner, which needs a leader of 0.3 or later" * is_learner
        )
        while True:
            reasons = []
            self._failures.clear()
            for address in addresses:
                response = await self._ask(address, request)
                if isinstance(response, RedirectToLeader):
                    response = await self._ask(response.leader, request)
                if isinstance(response, JoinAccepted):
                    return self._result_of_join(response)
                if isinstance(response, JoinRefused):
                    raise StartError(f"--join: {response.why}")
                if reason := _retry_reason(response):
                    reasons.append(reason)
            distinct = dict.fromkeys([*reasons, *self._failures.values()])
            await self._pause_and_warn(f"{goal}: {'; '.join(distinct)}")

    def _result_of_join(self, response: JoinAccepted | AdmitNotice) -> BootstrapResult:
        members = decode_member_list(response.members)
        member = configuration.find(members, self._new_node.node_id)
        if member is None or member.data_dir_id != self._new_node.data_dir_id:
            raise StartError(
                f"--join: the member list of cluster {response.cluster_id} does not include this node"
            )
        return BootstrapResult(response.cluster_id, members, response.index)

    async def _pause_and_warn(self, what: str) -> None:
        """Sleep until the next round of requests, and occasionally log ``what`` the node is waiting for."""
        waited_s = asyncio.get_running_loop().time() - self._started_s
        if waited_s >= self._warn_after_s:
            self._warn_after_s = 2 * waited_s
            _log.warning("waiting %s", what)
        await self._sleep(RETRY_S)

    # --- responses ------------------------------------------------------------------------------

    async def handle_request(self, peer: PeerIdentity, data: bytes) -> bytes:
        """Answer another node's request while this node has no cluster. Raises ``PeerError`` if it is malformed."""
        request = decode_request(data)
        if isinstance(request, IdentifyRequest):
            initial = dict(self._plan.addresses) if isinstance(self._plan, InitialCluster) else {}
            return encode(
                UnformedNode(
                    node_id=self._new_node.node_id,
                    data_dir_id=self._new_node.data_dir_id,
                    initial=initial,
                    reads=self._new_node.max_format,
                )
            )
        if isinstance(request, JoinRequest):
            return encode(RetryLater(why=f"node {self._new_node.node_id} has no cluster yet"))
        return encode(self._on_admit_notice(peer, request))

    def _on_admit_notice(self, peer: PeerIdentity, notice: AdmitNotice) -> Response:
        if not may_join(self._plan):
            return JoinRefused(why=f"node {self._new_node.node_id} was not started with --join")
        if peer.cluster_id != notice.cluster_id:
            return JoinRefused(why="only a member of a cluster can add nodes to it")
        try:
            result = self._result_of_join(notice)
        except StartError as error:
            return JoinRefused(why=error.sentence)
        if not self._admitted.done():
            self._admitted.set_result(result)
        return AdmitAccepted()


def _form_cluster(addresses: Mapping[str, str], data_dir_ids: Mapping[str, str]) -> BootstrapResult:
    rows = [(name, address, data_dir_ids[name]) for name, address in addresses.items()]
    members = configuration.initial_members(rows)
    digest = hashlib.sha256(encode_members(members)).hexdigest()
    return BootstrapResult(digest[:_CLUSTER_ID_DIGITS], members, 0)


def _retry_reason(response: Response | None) -> str:
    if isinstance(response, RetryLater):
        return response.why
    if isinstance(response, RedirectToLeader):  # the supposed leader has redirected again
        return "its members name different leaders"
    return ""
