"""Decide which nodes of other shards may connect to this node, and keep checking the open connections.

A check at the handshake is not enough, because a connection between shards has all permissions and can last for months.
A connection is closed when its peer is banned, or when the secret or the certificates are replaced.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from raftq_cluster.backends.raft.transport.trust import Trust

RECHECK_S: Final = 0.5


class ShardGate:
    """Admits nodes of other shards. They forward requests and are not cluster members.

    Args:
        trust: how those nodes must authenticate. Connections between shards have a separate secret.
        serve: creates the protocol that takes over an accepted connection after the handshake.
        is_banned: whether any shard has banned a node id.
        credentials: returns a value that changes when the secret or the certificates do.
    """

    def __init__(
        self,
        trust: Trust,
        serve: Callable[[], asyncio.Protocol],
        is_banned: Callable[[str], bool],
        credentials: Callable[[], object],
    ) -> None:
        self.trust = trust
        self.serve = serve
        self.credentials = credentials
        self._is_banned = is_banned

    def refusal(self, node_id: str) -> str:
        """Return why a node must not be connected, or ""."""
        return f"node {node_id} is banned" if self._is_banned(node_id) else ""

    def watch(self, transport: asyncio.Transport, node_id: str, credentials: object) -> None:
        """Check a connection periodically, and close it if the peer is banned or the credentials change.

        ``credentials`` is the result of ``self.credentials()`` from before the connection's handshake.
        """
        if self._is_banned(node_id) or credentials != self.credentials():
            transport.abort()
        elif not transport.is_closing():
            asyncio.get_running_loop().call_later(
                RECHECK_S, self.watch, transport, node_id, credentials
            )
