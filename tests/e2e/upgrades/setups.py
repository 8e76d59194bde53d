"""The deployments that are upgraded, each with the faults that apply to it."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

from tests.chaos.faults import membership, network, process
from tests.chaos.faults.context import FaultContext, random_duration_s
from tests.chaos.faults.schedule import Injector
from tests.chaos.networks.proxy_network import ProxyNetwork
from tests.e2e.upgrades.cluster import (
    GrownCluster,
    MixedCluster,
    MixedPostgresCluster,
    until_solved,
)
from tests.e2e.upgrades.versions import Version
from tests.support.in_process.shard_pair import SECRET
from tests.support.postgres.cutting_proxy import CuttingProxy
from tests.support.postgres.server import PostgresServer
from tests.support.processes.node import run_raftqd

LOAD_PREFIX: Final = "load"  # with shards, the second one owns it
_PARTITIONS: Final = (network.isolate_leader, network.split, network.one_way, network.flapping)
_KILLS: Final = (process.kill, process.kill_minority, network.half_open, process.restart_all)


@dataclass
class Site:
    """What a deployment is built from. ``stack`` closes it, and ``report`` receives violations."""

    folder: Path
    stack: AsyncExitStack
    report: Callable[[str], None]
    earlier: Version
    later: Version

    async def network(self, hosts: Sequence[str]) -> ProxyNetwork:
        proxies = ProxyNetwork(hosts)
        self.stack.push_async_callback(proxies.close)
        await proxies.open()
        return proxies


@dataclass
class Setup:
    """Clusters whose nodes have not started yet.

    While the versions are mixed, the faults are alternately of ``partitions`` and of ``kills``. Each of ``changes`` is
    made once on the way from one version to the other.
    """

    clusters: Sequence[MixedCluster]
    partitions: Sequence[Injector] = _PARTITIONS
    kills: Sequence[Injector] = _KILLS
    changes: Sequence[Injector] = ()
    # The manual's step before the first node is upgraded.
    prepare: Callable[[], Awaitable[None]] | None = None
    dsn: str = ""  # the database, if applications can insert by SQL


async def _standalone(site: Site) -> Setup:
    proxies = await site.network(["n1"])
    cluster = MixedCluster(site.folder, proxies, ["n1"], 1, site.report, site.earlier)
    return Setup([cluster], [network.lose_clients], [process.kill])


async def _raft(count: int, site: Site) -> Setup:
    hosts = [f"n{number + 1}" for number in range(count + 1)]  # one is for a node that joins
    proxies = await site.network(hosts)
    cluster = MixedCluster(site.folder, proxies, hosts, count, site.report, site.earlier)
    return Setup([cluster], changes=[membership.replace])


async def _grown(site: Site) -> Setup:
    """No node is replaced, so that the one that was standalone goes through each change of version."""
    hosts = ["n1", "n2", "n3"]
    proxies = await site.network(hosts)
    cluster = GrownCluster(site.folder, proxies, hosts, len(hosts), site.report, site.earlier)

    async def add_join_wait() -> None:
        cluster.founder.process.add_flags("--join", "wait")

    return Setup([cluster], prepare=add_join_wait)


async def _shards(site: Site) -> Setup:
    shards = {name: [f"{name}{number}" for number in (1, 2, 3)] for name in ("main", "other")}
    proxies = await site.network([host for hosts in shards.values() for host in hosts])
    sections = "".join(
        f"[{name}]\nnodes = {[proxies.peer_address(host) for host in hosts]}\n"
        for name, hosts in shards.items()
    )
    file = site.folder / "shards.toml"
    file.touch(0o600)
    file.write_text(f'secret = "{SECRET}"\n{sections}prefixes = ["{LOAD_PREFIX}"]\n')
    shard_of = {host: name for name, hosts in shards.items() for host in hosts}

    def flags(id_: str) -> Sequence[str]:
        return "--shards", str(file), "--shard", shard_of[id_]

    clusters = [
        MixedCluster(site.folder, proxies, hosts, len(hosts), site.report, site.earlier, flags)
        for hosts in shards.values()
    ]
    prefixes = iter(["shop", "calls-0", "calls-1"])

    async def move_prefix(context: FaultContext, rng: Random) -> None:
        """Move the application's next prefix out of the default shard."""
        prefix = next(prefixes)
        id_ = rng.choice(list(context.cluster.nodes))
        async with clusters[shard_of[id_] != "main"].client(id_) as client:

            async def problem() -> str:
                move = await client.cluster.move_prefix(prefix, "other", "status")
                return "" if (move.state, move.owner) == ("settled", "other") else str(move)

            await client.cluster.move_prefix(prefix, "other")
            await until_solved(problem)

    return Setup(clusters, changes=[move_prefix])


async def _postgres(site: Site) -> Setup:
    server = PostgresServer()
    site.stack.callback(server.remove)
    server.start()  # in this thread, because the server ends with the thread that has started it
    hosts = ["n1", "n2", "n3"]
    routes = {it: await site.stack.enter_async_context(CuttingProxy(server.port)) for it in hosts}

    def flags(id_: str) -> Sequence[str]:
        return "--postgres-dsn", server.dsn.replace(str(server.port), str(routes[id_].port))

    async def change_schema(command: str, version: Version) -> None:
        words = ("pg", command, "--postgres-dsn", server.dsn)
        ran = await asyncio.to_thread(run_raftqd, *words, cwd=site.folder, env=version.env)
        assert ran.returncode == 0, ran.stderr

    async def lose_database(context: FaultContext, rng: Random) -> None:
        """Partition a node from the database."""
        async with context.victim(rng) as node:
            route = routes[node.id]
            route.ignores = True
            route.fall_silent()
            await context.hold(random_duration_s(rng))
            route.ignores = False
            route.hang_up()

    async def crash_database(_context: FaultContext, _rng: Random) -> None:
        await asyncio.to_thread(server.crash)
        server.start()

    await change_schema("init", site.earlier)
    cluster = MixedPostgresCluster(
        site.folder, await site.network(hosts), hosts, len(hosts), site.report, site.earlier, flags
    )
    return Setup(
        [cluster],
        partitions=[lose_database, network.lose_clients],
        kills=[process.kill, crash_database, process.restart_all],
        prepare=partial(change_schema, "upgrade", site.later),
        dsn=server.dsn,
    )


SETUPS: Final[dict[str, Callable[[Site], Awaitable[Setup]]]] = {
    "standalone": _standalone,
    "three": partial(_raft, 3),
    "five": partial(_raft, 5),
    "grown": _grown,
    "shards": _shards,
    "postgres": _postgres,
}
