"""Find out to which cluster the node at each address belongs, and which node leads it.

An idempotency key protects a call only within one cluster. If a URL names nodes of two clusters by mistake, the client
must not retry a call of one cluster in the other, otherwise both apply it.

A follower forwards each call to the leader, which doubles the round trips between nodes. So a client that stays in use
looks for the leader among its addresses. It does so at random times, so that a new leader gets its clients gradually.
"""

import asyncio
import logging
import math
import random
from collections.abc import Sequence
from typing import Final, NamedTuple

from raftq.errors import ConnectionLost, RaftqError, Unavailable
from raftq.system.real_clock import monotonic
from raftq.transport.api import Channel
from raftq.transport.event_loop import enter_loop
from raftq.wire.formats import MalformedError, decode
from raftq.wire.membership import ClusterReply

# The timeout for the cluster id. It is as short as the connect timeout, because the node need not ask other nodes.
TIMEOUT_S: Final = 3.0
# If a node has not told its id after this time, the others are asked too, and the call goes to one that responds.
HEAD_START_S: Final = 0.5
# The mean time until a client that has begun at a follower looks for the leader, and the mean time
# between later searches.
FIRST_SEARCH_S: Final = 0.2
SEARCH_S: Final = 30.0

_log: Final = logging.getLogger("raftq.client")


class OtherCluster(Unavailable):
    """A call was sent to a node of one cluster, and this node belongs to another one."""


class Node(NamedTuple):
    """A node as a client knows it."""

    address: str
    cluster_id: str  # "" if unknown


class ClusterIds:
    """Asks each node for the id of its cluster, once for each connection.

    The id is cached in ``Channel.cluster_id``. None means "not asked on this connection"; the channel itself goes back
    to None when it loses its connection. "" means that the node was asked, but could not tell.
    """

    def __init__(self, channels: Sequence[Channel]) -> None:
        self._channels = channels
        self._nodes = [Node(channel.name, "") for channel in channels]  # outlive a lost connection
        self._requests: dict[int, asyncio.Task[ConnectionLost | None]] = {}
        self._has_warned = False
        self._views: dict[int, ClusterReply] = {}  # the last response of each node
        self.search_at = math.inf  # when ``find_leader`` is due

    def last_known(self, index: int) -> Node:
        """Return the address and the last known cluster id of the channel with this index."""
        return self._nodes[index]

    async def check(self, index: int, first: Node | None, timeout_s: float) -> None:
        """Check that a call may be sent to a node, asking for the node's cluster id if necessary.

        The id is needed before the call is sent, because a node that stalls afterwards can no longer be asked.

        Args:
            index: the index of the node's channel.
            first: the first node that got the call, or None if no node has.
            timeout_s: the longest time to wait for the cluster id.

        Raises:
            OtherCluster: the node belongs to another cluster than ``first``.
            ConnectionLost: the node does not respond.
        """
        if self._channels[index].cluster_id is None:
            deadline = monotonic() + timeout_s
            await self._fetch_shared(index, min(timeout_s, TIMEOUT_S))
            if monotonic() >= deadline:  # the process was paused, so the key may have expired
                raise self._timeout_error(index) from TimeoutError()
        node = self._nodes[index]
        if first is not None and _in_different_clusters(first, node):
            raise OtherCluster(
                f"The call was not retried at {node.address}, "
                f"because that node belongs to cluster {node.cluster_id}, and"
                f" {first.address} to cluster {first.cluster_id}: name the nodes of one cluster in the URL"
            )

    async def find_leader(self, current: int) -> int:
        """Return the index of the node that leads according to both itself and the ``current`` one.

        Return ``current`` if there is none, or if its connections are needed for clients that have no choice.
        """
        self._schedule_search(SEARCH_S)
        view = await self._ask(current)
        if view is None or view.leader in ("", view.node):
            return current
        for index in range(len(self._channels)):
            other = None if index == current else await self._ask(index)
            if (
                other
                and other.cluster_id == view.cluster_id
                and other.node == other.leader == view.leader
            ):
                return current if other.is_crowded else index
        return current

    async def _ask(self, index: int) -> ClusterReply | None:
        self._views.pop(index, None)
        await asyncio.shield(self._request(index))
        return self._views.get(index)

    def _schedule_search(self, mean_s: float) -> None:
        self.search_at = monotonic() + mean_s * random.uniform(0.5, 1.5)  # noqa: S311 - jitter

    async def close(self) -> None:
        """Wait for the pending requests. Close the channels first, because that ends the requests."""
        if self._requests:
            await asyncio.wait(self._requests.values())

    async def _fetch_shared(self, index: int, timeout_s: float) -> None:
        """Request a node's cluster id. Give up early if another node responds. Concurrent calls share requests."""
        # ``Bridge.call`` starts a coroutine without a loop, but a task needs one.
        await enter_loop()
        deadline, request = monotonic() + timeout_s, self._request(index)
        await asyncio.wait({request}, timeout=min(HEAD_START_S, timeout_s / 2))
        # A slow node's request continues in the background, so a later attempt finds it connected.
        waiting = set() if request.done() else set(map(self._request, self._unconnected()))
        while not request.done() and len(self._unconnected()) == len(self._channels):
            done, waiting = await asyncio.wait(
                waiting, timeout=deadline - monotonic(), return_when=asyncio.FIRST_COMPLETED
            )
            if not done:
                break
        if not request.done():
            # ``failed_attempts.py`` recognizes a timeout by this cause.
            raise self._timeout_error(index) from TimeoutError()
        if (lost := request.result()) is not None:
            raise lost

    def _timeout_error(self, index: int) -> ConnectionLost:
        return ConnectionLost(f"{self._nodes[index].address}: no response in time")

    def _unconnected(self) -> list[int]:
        return [index for index, channel in enumerate(self._channels) if channel.cluster_id is None]

    def _request(self, index: int) -> asyncio.Task[ConnectionLost | None]:
        request = self._requests.get(index)
        if request is None:
            request = self._requests[index] = asyncio.create_task(self._fetch(index))
            request.add_done_callback(lambda _: self._requests.pop(index))
        return request

    async def _fetch(self, index: int) -> ConnectionLost | None:
        """Request and record a node's cluster id. Return the error if the node cannot be reached.

        The error is not raised, because all callers may have stopped waiting, and asyncio would then log it.
        """
        channel = self._channels[index]
        try:
            _, answer = await channel.send("cluster", b"{}", TIMEOUT_S)
            view = self._views[index] = decode(answer, ClusterReply)
            cluster_id = view.cluster_id
            if view.backend == "raft" and self.search_at == math.inf:
                self._schedule_search(SEARCH_S if view.leader == view.node else FIRST_SEARCH_S)
        except ConnectionLost as error:
            error.maybe_applied = False  # the caller's own request was not sent yet
            return error
        except (RaftqError, MalformedError):
            cluster_id = channel.cluster_id or ""  # the caller's request reports a lasting problem
        channel.cluster_id = cluster_id
        self._nodes[index] = node = Node(channel.name, cluster_id)
        self._warn_if_mixed(node)
        return None

    def _warn_if_mixed(self, node: Node) -> None:
        others = [
            other
            for other, channel in zip(self._nodes, self._channels, strict=True)
            if _in_different_clusters(node, other)
            # The id of a recovered cluster ends with that of the old one, whose addresses it may have taken over.
            and not (
                channel.cluster_id is None and node.cluster_id.endswith(f".{other.cluster_id}")
            )
        ]
        if others and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "%s belongs to cluster %s, and %s to cluster %s: name the nodes of one cluster in the URL",
                *others[0],
                *node,
            )


def _in_different_clusters(node: Node, other: Node) -> bool:
    return bool(node.cluster_id and other.cluster_id) and node.cluster_id != other.cluster_id
