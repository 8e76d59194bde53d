"""A cluster, or one shard, in which each node runs its own version of raftq."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import raftq
from raftq_cluster.commands.dev.proxies import CLIENTS
from tests.chaos.cluster import ChaosCluster, Node
from tests.chaos.networks.api import TEXT, Network
from tests.chaos.raftqd import POSTGRES_LOG_BYTES
from tests.e2e.upgrades.versions import Version
from tests.support.processes.cluster import WAIT_S
from tests.support.processes.node import NodeFailedError

# So small that each version often reads the snapshots of the other.
_SNAPSHOT_BYTES: Final = 1 << 18
_RECENT_MS: Final = 2_000
_PAUSE_S: Final = 0.2


async def until_solved(problem: Callable[[], Awaitable[str]]) -> None:
    """Poll until ``problem`` returns "". Raises ``AssertionError`` with the last problem after a timeout."""
    deadline_s = time.monotonic() + WAIT_S
    while found := await problem():
        assert time.monotonic() < deadline_s, f"no progress: {found}"
        await asyncio.sleep(_PAUSE_S)


class MixedCluster(ChaosCluster):
    """``count`` nodes on Raft, which begin with ``version``. One node is standalone.

    ``flags`` returns the additional flags of the node with an id.
    """

    def __init__(
        self,
        folder: Path,
        network: Network,
        hosts: Sequence[str],
        count: int,
        report: Callable[[str], None],
        version: Version,
        flags: Callable[[str], Sequence[str]] = lambda _id: (),
    ) -> None:
        self.joining_version = version  # that of the nodes that are created from now on
        self._versions: dict[str, Version] = {}
        self._flags = flags
        super().__init__(
            folder, network, hosts, count, report, has_disks=False, snapshot_bytes=_SNAPSHOT_BYTES
        )

    def _create_initial_nodes(self, suffix: str) -> None:
        if self.count == 1:
            self._create_node(self._spare_hosts[0])
        else:
            super()._create_initial_nodes(suffix)

    def _create_node(self, id_: str, *flags: str) -> Node:
        node = super()._create_node(id_, *flags, *self._flags(id_))
        self.install(id_, self.joining_version)
        return node

    def install(self, id_: str, version: Version) -> None:
        """Make a node run ``version`` from its next start on."""
        self._versions[id_] = version
        self.nodes[id_].process.run_with(version.env | {POSTGRES_LOG_BYTES: str(_SNAPSHOT_BYTES)})

    def versions(self) -> dict[str, Version]:
        """Return the version of each node."""
        return {id_: self._versions[id_] for id_ in self.nodes}

    def client(self, id_: str) -> raftq.AsyncClient:
        """Return a client of one node."""
        return raftq.AsyncClient(f"raftq://{self.address(id_, TEXT)}", timeout=WAIT_S)

    async def settle(self, log_format: int) -> None:
        """Wait until each node has a leader and ``log_format``, and sees that all nodes run their versions."""
        expected = {id_: version.number for id_, version in self.versions().items()}

        async def problem() -> str:
            statuses = await self.statuses()
            for id_ in self.nodes:
                status = statuses.get(id_, {})
                seen = {
                    member["id"]: member["version"]
                    for member in status.get("members", ())
                    if 0 <= member["last_contact_ms"] < _RECENT_MS
                }
                if seen != expected or not status["leader"] or status["log_format"] != log_format:
                    return f"expected {expected} in format {log_format}, but {id_} reports {status}"
            return ""

        await until_solved(problem)

    async def compare_digests(self) -> None:
        """Check that all nodes have the same digest of their whole state, at one log entry."""

        async def problem() -> str:
            digests = await self._digests()
            if digests.keys() != self.nodes.keys() or not all(digests.values()):
                return f"not all nodes have a digest for one entry: {digests}"
            assert len(set(digests.values())) == 1, f"replicas differ: {digests}"
            return ""

        await until_solved(problem)

    async def _digests(self) -> dict[str, str]:
        async with self.client(next(iter(self.nodes))) as client:
            reply = await client.cluster.verify()
            while any(member.state == "pending" for member in reply.members):
                reply = await client.cluster.verify(reply.entry)
        return {member.id: member.digest for member in reply.members}

    async def refusal_of(self, id_: str) -> str:
        """Start a node that must fail, and return the last line of its log."""
        process = self.nodes[id_].process
        with suppress(NodeFailedError):
            await asyncio.to_thread(process.start)
            await asyncio.to_thread(process.wait, WAIT_S)
        return process.logs().splitlines()[-1]


class GrownCluster(MixedCluster):
    """Begins as a standalone node, which the others join at the first start."""

    def _create_initial_nodes(self, suffix: str) -> None:
        self.founder = self._create_node(self._spare_hosts[0] + suffix)

    async def start_all(self) -> None:
        await super().start_all()
        while len(self.nodes) < self.count:
            await self.start(self.add().id)
            await until_solved(self._without_vote)

    async def _without_vote(self) -> str:
        roles = {id_: await self.role(id_) for id_ in self.nodes}
        return "" if set(roles.values()) == {"leader", "follower"} else f"the roles are {roles}"


class MixedPostgresCluster(MixedCluster):
    """Nodes that share a database, which ``flags`` must name."""

    def _create_initial_nodes(self, suffix: str) -> None:
        for host in self._spare_hosts[: self.count]:
            self._create_node(host + suffix, "--backend", "postgres")

    async def compare_digests(self) -> None:
        """Hold back the clients meanwhile, because each node has a digest only for the last entry that it has read."""
        await self.network.set_cuts([(CLIENTS, node.host) for node in self.nodes.values()])
        try:
            await super().compare_digests()
        finally:
            await self.network.set_cuts(())

    async def _digests(self) -> dict[str, str]:
        replies = await asyncio.gather(*map(self._own_digest, self.nodes.values()))
        members = [member for reply in replies for member in reply.members]
        assert all(it.state != "different" for it in members), f"replicas differ: {members}"
        is_comparable = len({reply.entry for reply in replies}) == 1
        return {member.id: member.digest for member in members} if is_comparable else {}

    async def _own_digest(self, node: Node) -> Any:
        async with raftq.AsyncClient(node.process.text_url, timeout=WAIT_S) as client:
            reply = await client.cluster.verify()
            while reply.members[0].state == "pending":
                reply = await client.cluster.verify(reply.entry)
        return reply
